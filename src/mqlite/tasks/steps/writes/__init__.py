"""Keeps a retry from skipping a step whose writes were rolled back.

A step without `on=` is stored when it returns, but it may have written in a transaction that the task
commits only later. Its record then gets a *mark*, until that transaction commits. A later run that
would skip a marked step fails its job.

`watching` finds such writes, with `sqlalchemy_sessions` and `django_blocks`, and `marks` removes the
marks. They only observe the application's transactions.
"""
