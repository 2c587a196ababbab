"""For schemathesis, which runs in a process of its own: values that JSON Schema cannot describe, and
something to find at the paths."""

from __future__ import annotations

from typing import Any

import requests
import schemathesis
from hypothesis import strategies as st

NAMES = ["orders", "billing", "50% off: now"]
DURATIONS = ["30s", "0.5m", "30000ms"]  # equally long: no delay may be longer than `max_delay`

# Few, so that what is asked for often is there.
schemathesis.openapi.format("name", st.sampled_from(NAMES))
schemathesis.openapi.format("go-duration", st.sampled_from(DURATIONS))
schemathesis.openapi.format("cursor", st.just(""))
schemathesis.openapi.format("cron", st.just("0 0 1 1 *"))
schemathesis.openapi.format("timezone", st.sampled_from(["UTC", "Europe/Berlin"]))


@schemathesis.hook
def map_body(context: Any, body: Any) -> Any:
    """To JSON Schema 1.0 is an integer, to the contract it is none."""
    if isinstance(body, list):
        return [map_body(context, each) for each in body]
    if isinstance(body, dict):
        return {name: map_body(context, each) for name, each in body.items()}
    return int(body) if isinstance(body, float) and body.is_integer() else body


@schemathesis.hook
def before_call(context: Any, case: Any, kwargs: dict[str, Any]) -> None:
    """A claim finds a message, and does not wait for long. Of what excludes each other one is
    left."""
    items = case.body if isinstance(case.body, list) else [case.body]
    bodies = [each for each in items if isinstance(each, dict)]
    durations = [(case.query or {}).get("lease"), *(each.get("delay") for each in bodies)]
    if any(isinstance(each, str) and each not in ("", *DURATIONS) for each in durations):
        # Wrong on purpose. After a change it would be judged anew, without our formats, as right.
        return
    if case.path.endswith("/claim"):
        if (case.query or {}).get("timeout") in (None, "", *DURATIONS):
            case.query = {**(case.query or {}), "timeout": "5ms"}
        topic = f"{case.operation.base_url}/topics/{case.path_parameters['topic']}"
        requests.post(f"{topic}/messages?wait_for=commit", json={"message": "x"}, timeout=60)
    for each in bodies:
        if each.get("delay") in DURATIONS and each.get("schedule_at"):
            del each["delay"]


@schemathesis.hook
def after_call(context: Any, case: Any, response: Any) -> None:
    """What is deleted is there again."""
    if case.method == "DELETE":
        topics = f"{case.operation.base_url}/topics"
        wanted = [{"name": name} for name in NAMES]
        requests.post(topics, json={"name": NAMES[0], "subscribers": wanted}, timeout=60)
        for each in wanted:
            requests.post(f"{topics}/{NAMES[0]}/subscribers", json=[each], timeout=60)
