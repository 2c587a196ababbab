"""Passes a value through each place in which a job stores one."""

from typing import Any

from mqlite import current_task, testing

USES = ("argument", "result", "step", "checkpoint", "signal", "child", "input")


def returning(value, annotation):
    def function():
        return value

    function.__annotations__["return"] = annotation
    return function


def declare(app, use, value, annotation, seen, name="flow"):
    """Returns a function that enqueues a job. That job stores the value, waits for the signal "go",
    and then adds what it reads to `seen`."""
    produce = returning(value, annotation)
    child = app.task(produce, name=f"{name} child", retries=0)

    def flow(argument=None):
        task = current_task()
        read = {
            "argument": lambda: argument,
            "result": lambda: None,
            "step": lambda: task.step("value", produce),
            "checkpoint": lambda: task.restore("value", type=annotation),
            "signal": lambda: task.wait_signal("value", type=annotation),
            "child": lambda: task.gather("value", [child.job()])[0],
            "input": lambda: task.inputs()[0],
        }[use]
        if use == "checkpoint" and not task.restore("is saved"):
            task.checkpoint("value", value)
            task.checkpoint("is saved", True)
        if use in ("step", "child"):
            first = read()
            task.wait_signal("go")
            seen.append(first)
        else:
            task.wait_signal("go")
            seen.append(read())

    flow.__annotations__["argument"] = annotation if use == "argument" else Any
    task = app.task(flow, name=name, retries=0)

    def enqueue():
        if use == "result":
            return child.enqueue()
        caller = task.using(after=child.enqueue()) if use == "input" else task
        job = caller.enqueue(*[value] * (use == "argument"))
        if use == "signal":
            job.signal("value", value)
        return job

    return enqueue


def finish(app, use, job_id, seen):
    job = app.get_job(job_id)
    if use == "result":
        return job.result()
    job.signal("go")
    job.result()
    return seen[-1]


def passed(app, use, value, annotation=Any):
    """Returns what arrives, and the warnings of all jobs."""
    seen, name = [], f"flow {len(app.tasks)}"
    job = declare(app, use, value, annotation, seen, name)()
    testing.work(app)
    arrived = finish(app, use, job.id, seen)
    jobs = (each for each in app.mq.list_jobs() if each.subject in (name, f"{name} child"))
    return arrived, "".join(app.mq.get_job(each).warning for each in jobs)
