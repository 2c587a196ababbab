"""BlockQueue's HTTP API, `/v1`, served from the same queue as mqlite's own."""
