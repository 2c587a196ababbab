"""Steps and waits: how a job resumes. `resumable.py` tracks one run, so start there.

A job can stop, and later continue without repeating finished work. Each *run* calls the task's
function from the top, so one attempt can consist of several runs. The task skips finished work by
looking up named *records* (`JobStep`) in the database. A record holds one of these:

- The result of a *step*, a function call that should not be repeated.
- A *checkpoint*, a value that the task saves and may overwrite.
- The state of a *wait*. A task can sleep, wait for a *signal* (a named value sent to the job from
  outside), or *gather* child jobs (wait for them to end).
- A signal that the job has received.

`engine/jobs/checkpoints.py` writes the records, and `engine/jobs/job_history.py` reads them.

During a wait, the job is *parked*: the exception `Parked` ends the run, which frees the worker.

Code that needs the database is a generator. It yields a request, and its caller executes it and
sends back the result. Sync and async tasks can therefore share that code.
"""
