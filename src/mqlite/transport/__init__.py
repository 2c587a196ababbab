"""The HTTP transport that the clients and the libSQL store share."""
