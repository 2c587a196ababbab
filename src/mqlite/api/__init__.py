"""The operation methods of handles and of received messages, generated from `mqlite.requests`."""
