"""A price list whose changes reach every web process and browser. See docs/broadcasts.md."""
