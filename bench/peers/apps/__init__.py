"""The same task for each queue. Every module has these functions, plain or async:

- `prepare()` creates queues and tables;
- `send(stamp)` enqueues one task, and `send_many(count)` many, in the fastest documented way;
- `unfinished()` counts the tasks that are not acknowledged yet.

The task returns a number, which each queue keeps if it can.
"""

import os

URL = os.environ.get("BENCH_URL", "")
PAD = "x" * 100
