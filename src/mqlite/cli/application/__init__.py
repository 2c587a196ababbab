"""Imports the user's application, and finds out which database or broker it uses."""
