"""The public endpoints: the discovery card and the health check."""

from __future__ import annotations

import mqlite
from broker.support import Api, Reply
from mqlite.wire.contract import RPC_BY_PATH

ENDPOINTS = [
    *(
        f"/mqlite.v1.QueueService/{name}"
        for name in [
            "Send",
            "Receive",
            "Complete",
            "CompleteBatch",
            "RenewBatch",
            "Abandon",
            "Reject",
            "Defer",
            "ReceiveDeferred",
            "Renew",
            "Schedule",
            "Cancel",
            "Peek",
            "Stats",
        ]
    ),
    *(
        f"/mqlite.v1.AdminService/{name}"
        for name in [
            "CreateQueue",
            "Subscribe",
            "ListQueues",
            "ListSubscriptions",
            "TestFilter",
            "Redrive",
            "Purge",
            "Status",
            "DeleteQueue",
            "Unsubscribe",
            "PauseQueue",
            "ResumeQueue",
        ]
    ),
    "/mqlite.v1.QueueService/Release",
    "/mqlite.v1.QueueService/ReleaseBatch",
    "/mqlite.v1.QueueService/SettleBatch",
    "/mqlite.v1.QueueService/CancelReceive",
    "/mqlite.v1.AdminService/Observe",
    "/mqlite.v1.AdminService/History",
    "/mqlite.v1.AdminService/ListStats",
    *(f"/mqlite.v1.QueueService/{name}" for name in ["Publish", "GetMessage", "Failures"]),
    *(
        f"/mqlite.v1.AdminService/{name}"
        for name in [
            "DeliverNow",
            "ForceCancel",
            "CancelMessage",
            "CreateTopic",
            "DeleteTopic",
            "PauseTopic",
            "ResumeTopic",
            "ListTopics",
            "CreateSchedule",
            "StoreDeclarations",
            "CompareDeclarations",
            "GetSchedule",
            "UpdateSchedule",
            "DeleteSchedule",
            "PauseSchedule",
            "ResumeSchedule",
            "RunSchedule",
            "ScheduleRuns",
            "NextRuns",
            "ListSchedules",
            "PageSchedules",
        ]
    ),
    *(
        f"/mqlite.v1.QueueService/{name}"
        for name in ["Enqueue", "GetJob", "ListJobs", "CancelJob", "CanceledJobs", "ReportProgress"]
    ),
    "/mqlite.v1.QueueService/WaitForMessages",
    *(
        f"/mqlite.v1.QueueService/{name}"
        for name in ["SetValue", "GetValues", "DeleteValues", "AppendItem", "ListItems"]
    ),
    *(
        f"/mqlite.v1.QueueService/{name}"
        for name in ["FindJobs", "Heartbeat", "ListAttempts", "ListFailureGroups"]
    ),
    *(
        f"/mqlite.v1.AdminService/{name}"
        for name in ["ListWorkers", "ListTaskStats", "DrainWorker"]
    ),
    *(
        f"/mqlite.v1.AdminService/{name}"
        for name in ["RetryJob", "BulkStep", "ObserveRecent", "ListRecentStats"]
    ),
    "/mqlite.v1.QueueService/GetResultLimit",
    *(
        f"/mqlite.v1.QueueService/{name}"
        for name in [
            "SaveCheckpoint",
            "Park",
            "Gather",
            "SignalJob",
            "ListSteps",
            "ListChildren",
            "ReadHistory",
            "SaveStepErrors",
            "ConfirmSteps",
            "GiveBackFailures",
        ]
    ),
    *(
        f"/mqlite.v1.QueueService/{name}"
        for name in ["RequestStack", "GetStack", "SaveSnapshot", "HasWork"]
    ),
    *(
        f"/mqlite.v1.AdminService/{name}"
        for name in [
            "PauseTask",
            "ResumeTask",
            "ListPausedTasks",
            "SetLimit",
            "ResetLimit",
            "UpdateJob",
            "UpdateMessage",
        ]
    ),
    *(f"/mqlite.v1.QueueService/{name}" for name in ["ListLimits", "PauseOwnLimit", "ReportCost"]),
    "/mqlite.v1.AdminService/CheckName",
    "/mqlite.v1.AdminService/UpdateQueue",
    "/mqlite.v1.AdminService/DeclareSubscription",
    "/mqlite.v1.QueueService/CheckSubscription",
    "/mqlite.v1.QueueService/HasSuccessors",
    "/mqlite.v1.AdminService/Replay",
    "/mqlite.v1.AdminService/ContinueReplay",
    "/mqlite.v1.AdminService/CancelReplay",
    *(
        f"/mqlite.v1.AdminService/{name}"
        for name in ["RerunJob", "PauseProperty", "ResumeProperty"]
    ),
    *(
        f"/mqlite.v1.QueueService/{name}"
        for name in ["ListPausedProperties", "SaveEvents", "ReadEvents", "GetTimeline"]
    ),
    *(
        f"/mqlite.v1.AdminService/{name}"
        for name in ["PreviewRerun", "GetRerunCalls", "ListRerunSteps"]
    ),
    *(f"/mqlite.v1.QueueService/{name}" for name in ["SendBroadcast", "ReadBroadcasts"]),
    *(
        f"/mqlite.v1.AdminService/{name}"
        for name in ["DeleteSubscription", "ListSubscriptionsPage"]
    ),
    *(f"/mqlite.v1.AuthService/{name}" for name in ["CreateKey", "ListKeys", "RevokeKey"]),
]


def card(url: str) -> Reply:
    return Api(url, None).request("GET", "/")


def test_the_discovery_card_has_the_documented_fields(shared_url: str) -> None:
    reply = card(shared_url)
    assert reply.status == 200
    assert reply.headers["content-type"] == "application/json"
    assert reply.raw.endswith(b"}\n")
    found = reply.json
    assert list(found) == [
        "name",
        "description",
        "version",
        "status",
        "auth",
        "docs",
        "endpoints",
        "health",
        "ui",
    ]
    assert found["description"].count("\n") == 0
    del found["description"]
    assert found == {
        "name": "mqlite",
        "version": mqlite.__version__,
        "status": "ok",
        "auth": "bearer",
        "docs": "/mqlite.v1/openapi.json",
        "ui": "/ui",
        "endpoints": ENDPOINTS,
        "health": "/healthz",
    }


def test_the_card_lists_exactly_what_is_served() -> None:
    assert list(RPC_BY_PATH) == ENDPOINTS


def test_healthz_returns_ok_without_a_token(shared_url: str) -> None:
    reply = Api(shared_url, None).request("GET", "/healthz")
    assert (reply.status, reply.raw) == (200, b"ok")
    assert reply.headers["content-type"].startswith("text/plain")


def test_a_head_response_has_no_body(shared_url: str) -> None:
    reply = Api(shared_url, None).request("HEAD", "/")
    assert (reply.status, reply.raw) == (200, b"")
    assert int(reply.headers["content-length"]) == len(card(shared_url).raw)


def test_the_response_has_no_server_header(shared_url: str) -> None:
    assert "server" not in card(shared_url).headers


def test_without_the_console_the_card_has_no_ui() -> None:
    with mqlite.open(":memory:") as mq, mq.serving(tokens=["secret"], ui=False) as url:
        assert "ui" not in card(url).json
        for path in "/ui", "/ui/", "/ui/main.js":
            reply = Api(url, None).request("GET", path)
            assert (reply.status, reply.code) == (404, "not_found")
