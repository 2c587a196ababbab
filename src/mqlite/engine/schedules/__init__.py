"""Cron schedules and their runs."""
