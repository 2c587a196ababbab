pytest_plugins = ["mqlite.testing.fixtures"]
