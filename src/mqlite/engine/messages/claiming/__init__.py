"""The parts of `receive.claim`, which takes messages from a queue for a receiver."""
