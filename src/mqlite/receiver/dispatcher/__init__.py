"""The dispatcher, which claims, renews and settles messages. Start reading in `run_loop`."""
