"""Tasks: functions that run as background jobs."""
