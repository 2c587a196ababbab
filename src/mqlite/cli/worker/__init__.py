"""The command `mqlite worker`. Its child processes start in `mqlite.cli.worker_child`."""
