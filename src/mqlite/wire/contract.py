"""The table of operations in mqlite's HTTP API, `mqlite.v1`, which brokers serve and clients
call."""

from __future__ import annotations

from enum import Enum, auto
from functools import cached_property, partial
from typing import Any, Final, Literal

import msgspec

from mqlite.errors import MqliteError, NotFound, QueueChanged
from mqlite.observation.schema import Observation, Samples
from mqlite.requests import (
    activity,
    bulk,
    deadletters,
    jobs,
    keys,
    publishing,
    queues,
    receiving,
    reports,
    resumable,
    schedules,
    sending,
    settling,
    topics,
    values,
)
from mqlite.requests.base import Request
from mqlite.types.activity import (
    BulkProgress,
    FailureGroup,
    HeartbeatReply,
    JobAttempt,
    TaskStats,
    WorkerInfo,
)
from mqlite.types.job_steps import ChildPage, StepPage
from mqlite.types.jobs import Job, JobPage
from mqlite.types.keys import CreatedKey, KeyPage
from mqlite.types.messages import DeliveryStatus, Failure, MessageStatus, Published, SettleResult
from mqlite.types.queues import FilterTest, QueueOverview, QueueStats, SubscriptionInfo, TopicInfo
from mqlite.types.schedules import Schedule, ScheduleRun
from mqlite.types.values import StoredValue
from mqlite.wire import responses
from mqlite.wire.responses import single_field_response_type

PREFIX: Final = "/mqlite.v1."
RequiredPermission = Literal[
    "send", "listen", "send or listen", "manage", "observe", "listen or observe", "keys"
]
"""The permission that a client needs for an operation. "keys" is the permission to manage access
keys."""


class RetrySafety(Enum):
    """Whether a client may retry a request whose response was lost."""

    READ = auto()
    """Safe to retry: the request changes nothing."""
    REPEATABLE = auto()
    """Safe to retry: the request is idempotent. Either it sets a state, or the broker recognizes
    the repetition by a stored record of the first try, by an id, or by the queue's generation (a
    value that changes when the queue is recreated)."""
    ONCE = auto()
    """Not safe to retry: the request might take effect twice."""


READ, REPEATABLE, ONCE = RetrySafety


class Rpc(msgspec.Struct, frozen=True, dict=True):
    """One operation of the API.

    - `settles`: it is a settlement, an operation on a leased message. A broker limits the requests
      in progress, and reserves part of that capacity for settlements.
    - `work_ms`: how long the broker may work on it before responding.
    - `done_if`: errors that a client takes as success when it gets them on a retry, because they
      show that the first try has already done the work.
    """

    name: str
    request: type[Request[Any]]
    response_type: type[msgspec.Struct]
    permission: RequiredPermission
    safety: RetrySafety
    settles: bool = False
    work_ms: int = 0
    done_if: tuple[type[MqliteError], ...] = ()

    @cached_property
    def path(self) -> str:
        return PREFIX + self.name

    def build_response(self, result: Any) -> msgspec.Struct:
        """Builds the response body from the result of executing the request."""
        body: msgspec.Struct = (
            self.response_type.from_result(result)
            if issubclass(self.response_type, responses.ResponseBody)
            else result
        )
        return body

    @cached_property
    def takes_fields(self) -> bool:
        """Whether the request has any fields. If not, the broker ignores its body."""
        return bool(self.request.__struct_fields__)

    @cached_property
    def request_decoder(self) -> msgspec.json.Decoder[Request[Any]]:
        """The decoder for request bodies."""
        return msgspec.json.Decoder(self.request)

    @cached_property
    def response_decoder(self) -> msgspec.json.Decoder[Any]:
        return msgspec.json.Decoder(self.response_type)


def _rpc(
    service: str,
    request: type[Request[Any]],
    response_type: type[msgspec.Struct],
    safety: RetrySafety,
    permission: RequiredPermission,
    method: str = "",
    **options: Any,
) -> Rpc:
    """Builds an operation. Its `method` defaults to the name of the request's class."""
    name = f"{service}/{method or request.__name__}"
    return Rpc(name, request, response_type, permission, safety, **options)


# Shorthands for the table, each with a service and its default permission.
_queue = partial(_rpc, "QueueService", permission="listen")
_values = partial(_rpc, "QueueService", permission="send or listen")
_admin = partial(_rpc, "AdminService", permission="manage")
_keys = partial(_rpc, "AuthService", permission="keys")


def _settle(
    request: type[Request[Any]], response_type: type[msgspec.Struct] = responses.Settled
) -> Rpc:
    """Builds a settlement, which is always safe to retry."""
    return _queue(request, response_type, REPEATABLE, settles=True)


_ALREADY_DELETED: Final = (NotFound, QueueChanged)

# The reasons for the retry rules in the table:
#
# - A send is never retried, because it might be stored twice. An application that wants to retry
#   must set a `message_id` on the message, and a dedup window on the queue.
# - A publish is not retried either, even with an idempotency key. The broker remembers the key only
#   while a delivery of the message is stored, and the first try's deliveries may already be gone.
# - Creating, pausing and subscribing set a state, and deleting a queue checks its generation, so
#   these can be retried.
# - A broker remembers a settlement for 30 minutes, and gives a retry the same response. A renewal
#   never shortens a lease.
RPCS: Final = (
    _queue(sending.Send, responses.Sent, ONCE, permission="send"),
    _queue(receiving.Receive, responses.Claimed, REPEATABLE),
    _settle(settling.Complete),
    _settle(settling.CompleteBatch, single_field_response_type("results", list[SettleResult])),
    _settle(settling.RenewBatch, responses.Renewed),
    _settle(settling.Abandon, responses.Abandoned),
    _settle(settling.Reject),
    _settle(settling.Defer),
    _queue(receiving.ReceiveDeferred, responses.Undeferred, ONCE),
    _settle(settling.Renew),
    _queue(sending.ScheduleMessage, responses.Sent, ONCE, permission="send", method="Schedule"),
    _queue(sending.Cancel, responses.Settled, ONCE, permission="send"),
    _queue(receiving.Peek, responses.Peeked, READ),
    _queue(receiving.Stats, QueueStats, READ),
    _admin(queues.CreateQueue, responses.Done, REPEATABLE),
    _admin(topics.Subscribe, responses.Done, REPEATABLE),
    _admin(queues.ListQueues, responses.Queues, READ),
    _admin(
        topics.ListSubscriptions,
        single_field_response_type("subscriptions", list[SubscriptionInfo]),
        READ,
    ),
    _admin(topics.TestFilter, FilterTest, READ),
    _admin(
        deadletters.Redrive, responses.Redriven, ONCE, work_ms=responses.REDRIVE_PURGE_TIME_LIMIT_MS
    ),
    _admin(
        deadletters.Purge, responses.Purged, ONCE, work_ms=responses.REDRIVE_PURGE_TIME_LIMIT_MS
    ),
    _admin(reports.Status, responses.BrokerStatus, READ),
    _admin(queues.DeleteQueue, responses.Deleted, REPEATABLE, done_if=_ALREADY_DELETED),
    _admin(topics.Unsubscribe, responses.Deleted, REPEATABLE, done_if=_ALREADY_DELETED),
    _admin(queues.PauseQueue, responses.Done, REPEATABLE),
    _admin(queues.ResumeQueue, responses.Done, REPEATABLE),
    _settle(settling.Release),
    _settle(settling.ReleaseBatch, single_field_response_type("results", list[SettleResult])),
    _settle(receiving.CancelReceive),
    _admin(reports.Observe, Observation, READ, permission="observe"),
    _admin(reports.History, Samples, READ, permission="observe"),
    _admin(
        reports.ListStats,
        single_field_response_type("queues", list[QueueOverview]),
        READ,
        permission="observe",
    ),
    _queue(
        publishing.Publish,
        single_field_response_type("published", list[Published]),
        ONCE,
        permission="send",
    ),
    _queue(publishing.GetMessage, MessageStatus, READ),
    _queue(receiving.Failures, single_field_response_type("failures", list[Failure]), READ),
    _admin(sending.DeliverNow, single_field_response_type("moved", int), REPEATABLE),
    _admin(sending.ForceCancel, responses.Settled, ONCE),
    _admin(
        publishing.CancelMessage,
        single_field_response_type("deliveries", list[DeliveryStatus]),
        ONCE,
    ),
    _admin(topics.CreateTopic, responses.Done, REPEATABLE),
    _admin(topics.DeleteTopic, responses.Deleted, ONCE),
    _admin(topics.PauseTopic, responses.Done, REPEATABLE),
    _admin(topics.ResumeTopic, responses.Done, REPEATABLE),
    _admin(topics.ListTopics, single_field_response_type("topics", list[TopicInfo]), READ),
    _admin(schedules.CreateSchedule, Schedule, ONCE),
    _admin(schedules.UpdateSchedule, Schedule, ONCE),
    _admin(schedules.DeleteSchedule, responses.Done, ONCE),
    _admin(schedules.PauseSchedule, responses.Done, REPEATABLE),
    _admin(schedules.ResumeSchedule, responses.Done, REPEATABLE),
    _admin(schedules.RunSchedule, ScheduleRun, ONCE),
    _admin(schedules.ScheduleRuns, single_field_response_type("runs", list[ScheduleRun]), READ),
    _admin(schedules.NextRuns, single_field_response_type("at_ms", list[int]), READ),
    _admin(schedules.ListSchedules, single_field_response_type("schedules", list[Schedule]), READ),
    _admin(schedules.PageSchedules, single_field_response_type("schedules", list[Schedule]), READ),
    # Our clients give every job an id, so a retry cannot enqueue it twice.
    _queue(
        jobs.Enqueue, single_field_response_type("jobs", list[Job]), REPEATABLE, permission="send"
    ),
    _queue(jobs.GetJob, Job, READ, permission="send or listen"),
    _queue(jobs.ListJobs, single_field_response_type("jobs", list[Job]), READ),
    _queue(jobs.CancelJob, Job, REPEATABLE, permission="send"),
    _queue(jobs.CanceledJobs, single_field_response_type("ids", list[str]), READ),
    _settle(jobs.ReportProgress),
    _queue(receiving.WaitForMessages, receiving.Readiness, READ),
    _values(values.SetValue, single_field_response_type("version", int), ONCE),
    _values(values.GetValues, single_field_response_type("values", list[StoredValue]), READ),
    _values(values.DeleteValues, responses.Done, REPEATABLE),
    _values(values.AppendItem, single_field_response_type("position", int), REPEATABLE),
    _values(values.ListItems, single_field_response_type("items", list[bytes]), READ),
    _queue(jobs.FindJobs, JobPage, READ),
    _queue(activity.Heartbeat, HeartbeatReply, REPEATABLE),
    _queue(activity.ListAttempts, single_field_response_type("attempts", list[JobAttempt]), READ),
    _queue(
        activity.ListFailureGroups, single_field_response_type("groups", list[FailureGroup]), READ
    ),
    _admin(
        activity.ListWorkers,
        single_field_response_type("workers", list[WorkerInfo]),
        READ,
        permission="listen or observe",
    ),
    _admin(
        activity.ListTaskStats,
        single_field_response_type("tasks", list[TaskStats]),
        READ,
        permission="listen or observe",
    ),
    _admin(activity.DrainWorker, responses.Done, REPEATABLE),
    _admin(jobs.RetryJob, Job, ONCE),
    _admin(bulk.BulkStep, BulkProgress, ONCE),
    _admin(reports.ObserveRecent, Observation, READ, permission="observe"),
    _admin(
        reports.ListRecentStats,
        single_field_response_type("queues", list[QueueOverview]),
        READ,
        permission="observe",
    ),
    _queue(reports.GetResultLimit, single_field_response_type("max_result_bytes", int), READ),
    _settle(resumable.SaveCheckpoint, single_field_response_type("stored", bool)),
    _settle(resumable.Park),
    # Gather enqueues jobs, so it needs "send". "listen" is not checked, because the request's lock
    # token proves that the client has received the message.
    _queue(resumable.Gather, responses.Settled, REPEATABLE, permission="send"),
    _queue(resumable.SignalJob, Job, REPEATABLE, permission="send"),
    _queue(resumable.ListSteps, StepPage, READ),
    _queue(resumable.ListChildren, ChildPage, READ),
    # CreateKey is not retried: the retry would fail with a conflict instead of returning the token.
    _keys(keys.CreateKey, CreatedKey, ONCE),
    _keys(keys.ListKeys, KeyPage, READ),
    _keys(keys.RevokeKey, responses.Settled, REPEATABLE),
)
"""The operations, in the order in which `GET /` lists them: first those of Go mqlite, the original
implementation of this API, and then ours."""

RPC_BY_REQUEST_TYPE: Final = {rpc.request: rpc for rpc in RPCS}
RPC_BY_PATH: Final = {rpc.path: rpc for rpc in RPCS}
