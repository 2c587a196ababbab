"""The comparison with other Python job queues: `python -m bench.peers --help`."""
