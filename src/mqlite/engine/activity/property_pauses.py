"""Pauses and resumes the jobs that have a property."""
