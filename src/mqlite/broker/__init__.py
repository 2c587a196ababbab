"""The broker, which serves a queue over HTTP. `mqlite.broker.serve` has the ways to start it."""
