"""Tasks: functions that run as background jobs.

`app.py` holds a program's tasks, `task.py` enqueues their calls, and `execution.py` runs them in a
worker. `steps/` lets a job stop and continue later, and defines *run*, *record* and *parked*.
"""
