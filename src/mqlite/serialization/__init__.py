"""Converts users' values to JSON and back."""
