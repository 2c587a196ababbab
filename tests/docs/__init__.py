"""Checks the documentation against the product."""
