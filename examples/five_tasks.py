"""Run `mqlite worker examples.five_tasks:app`, and then `python -m examples.five_tasks`."""

import mqlite

app = mqlite.App("jobs.db")


@app.task(retries=3)
def send_mail(to: str) -> None:
    print(f"mail to {to}")


@app.task(timeout="5m")
def resize(path: str, width: int = 100) -> None:
    print(f"{path} is {width} wide")


@app.task
def add(a: int, b: int) -> int:
    return a + b


@app.task
def remind(user: int) -> None:
    print(f"reminder for {user}")


@app.task(cron="0 3 * * *")
def nightly() -> None:
    print("nightly report")


if __name__ == "__main__":
    remind.using(delay="1h").enqueue(7)
    print(add.enqueue(2, 3).result(timeout="30s"))
