"""The database file itself: checks on opening, migrations, outside changes and disk space."""
