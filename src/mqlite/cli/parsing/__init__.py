"""Parses command lines: their syntax, and the options and arguments that commands declare."""
