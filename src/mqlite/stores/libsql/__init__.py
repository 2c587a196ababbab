"""The store on a remote libSQL database, hosted by Turso or on the user's own server."""
