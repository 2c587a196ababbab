"""A queue whose dead letters fail again as soon as they are redriven."""

import json
from urllib.error import HTTPError
from urllib.request import urlopen

from mqlite.types.messages import OutMessage


def fail_all(mq, queue):
    """Rejects every active message, and returns their sequence numbers."""
    numbers = []
    while messages := mq.receive(queue, max_messages=250):
        for message in messages:
            numbers.append(message.seq_number)
            message.reject("still broken")
    return numbers


def add_dead_letters(mq, queue, count, body=b"x"):
    for _ in range(count):
        mq.send_batch(queue, [OutMessage(body=body)])
    return fail_all(mq, queue)


class FailingAgain:
    """Forwards requests to a broker. After each redrive it fails what was moved, and records that in
    `delivered`.

    With `stop_after`, a redrive stops early after so many messages, as it does when its time is up.
    `before_redrive` runs just before each one.
    """

    def __init__(self, mq, url, queue, stop_after=None):
        self.mq, self.url, self.queue, self.stop_after = mq, url, queue, stop_after
        self.delivered = []
        self.before_redrive = lambda: None

    def __call__(self, method, body):
        if method != "Redrive" or body.get("dry_run"):
            service = "AdminService" if method in ("Redrive", "CheckName") else "QueueService"
            return self._post(f"{service}/{method}", body)
        self.before_redrive()
        wanted = body.get("max") or float("inf")
        is_cut = self.stop_after and self.stop_after < wanted
        status, response = self._post(
            "AdminService/Redrive", body | ({"max": self.stop_after} if is_cut else {})
        )
        if is_cut and response.get("moved") == self.stop_after:
            response["complete"] = False
        self.delivered += fail_all(self.mq, self.queue)
        return status, response

    def _post(self, path, body):
        try:
            with urlopen(f"{self.url}/mqlite.v1.{path}", json.dumps(body).encode()) as response:
                return response.status, json.load(response)
        except HTTPError as error:
            with error:
                return error.code, json.load(error)
