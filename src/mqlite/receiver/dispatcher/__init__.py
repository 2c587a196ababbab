"""The dispatcher: claims, renews and settles messages, on three threads. `run_loop` assembles it."""
