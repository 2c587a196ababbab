"""Stores and reads the events that running jobs emit."""
