"""The mqlite.v1 contract, an operation a line: what brokers serve and clients call."""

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
from mqlite.wire.responses import holding

PREFIX: Final = "/mqlite.v1."
Right = Literal[
    "send", "listen", "send or listen", "manage", "observe", "listen or observe", "keys"
]
"""What a caller must have."""


class Safety(Enum):
    """What a second delivery of the same request would do."""

    READ = auto()
    """Nothing: it changes nothing."""
    REPEATABLE = auto()
    """Nothing beyond the first: receipts, attempt ids and generations see to that, or it
    says what shall be so."""
    ONCE = auto()
    """It might be done twice."""


READ, REPEATABLE, ONCE = Safety


class Rpc(msgspec.Struct, frozen=True, dict=True):
    """An operation. `settles` may use the part of a broker's budget that is kept for settlements.
    The broker may work on one for `work_ms`. Where a repeat is refused with one of `done_if`, the
    first attempt has done it."""

    name: str
    request: type[Request[Any]]
    answer: type[msgspec.Struct]
    right: Right
    safety: Safety
    settles: bool = False
    work_ms: int = 0
    done_if: tuple[type[MqliteError], ...] = ()

    @cached_property
    def path(self) -> str:
        return PREFIX + self.name

    def told(self, result: Any) -> msgspec.Struct:
        """The answer, where the queue answers this."""
        told: msgspec.Struct = (
            self.answer.of(result) if issubclass(self.answer, responses.Answer) else result
        )
        return told

    @cached_property
    def takes_fields(self) -> bool:
        """Whether there is anything to ask for; otherwise nobody looks at the request's body."""
        return bool(self.request.__struct_fields__)

    @cached_property
    def requests(self) -> msgspec.json.Decoder[Request[Any]]:
        return msgspec.json.Decoder(self.request)

    @cached_property
    def answers(self) -> msgspec.json.Decoder[Any]:
        return msgspec.json.Decoder(self.answer)


def _rpc(
    service: str,
    request: type[Request[Any]],
    answer: type[msgspec.Struct],
    safety: Safety,
    right: Right,
    method: str = "",
    **more: Any,
) -> Rpc:
    """Mostly called as its request is."""
    name = f"{service}/{method or request.__name__}"
    return Rpc(name, request, answer, right, safety, **more)


_queue = partial(_rpc, "QueueService", right="listen")
_values = partial(_rpc, "QueueService", right="send or listen")
_admin = partial(_rpc, "AdminService", right="manage")
_keys = partial(_rpc, "AuthService", right="keys")


def _settle(request: type[Request[Any]], answer: type[msgspec.Struct] = responses.Settled) -> Rpc:
    return _queue(request, answer, REPEATABLE, settles=True)


_GONE: Final = (NotFound, QueueChanged)

# Sends are never repeated: one might be stored twice. Whoever wants to repeat one gives it a
# `message_id` and the queue a dedup window. Nor is what is published, even under an idempotency key:
# that holds for as long as a delivery is kept, and the first one may be completed and gone.
# Creating, pausing and subscribing say what shall be so, and deletions of queues are fenced by a
# generation, so all of them may be. A broker remembers for 30 minutes what it has settled, and
# answers a repeat alike; a renewal never shortens a lease.
TABLE: Final = (
    _queue(sending.Send, responses.Sent, ONCE, right="send"),
    _queue(receiving.Receive, responses.Claimed, REPEATABLE),
    _settle(settling.Complete),
    _settle(settling.CompleteBatch, holding("results", list[SettleResult])),
    _settle(settling.RenewBatch, responses.Renewed),
    _settle(settling.Abandon, responses.Abandoned),
    _settle(settling.Reject),
    _settle(settling.Defer),
    _queue(receiving.ReceiveDeferred, responses.Undeferred, ONCE),
    _settle(settling.Renew),
    _queue(sending.ScheduleMessage, responses.Sent, ONCE, right="send", method="Schedule"),
    _queue(sending.Cancel, responses.Settled, ONCE, right="send"),
    _queue(receiving.Peek, responses.Peeked, READ),
    _queue(receiving.Stats, QueueStats, READ),
    _admin(queues.CreateQueue, responses.Done, REPEATABLE),
    _admin(topics.Subscribe, responses.Done, REPEATABLE),
    _admin(queues.ListQueues, responses.Queues, READ),
    _admin(topics.ListSubscriptions, holding("subscriptions", list[SubscriptionInfo]), READ),
    _admin(topics.TestFilter, FilterTest, READ),
    _admin(deadletters.Redrive, responses.Redriven, ONCE, work_ms=responses.MOVE_MS),
    _admin(deadletters.Purge, responses.Purged, ONCE, work_ms=responses.MOVE_MS),
    _admin(reports.Status, responses.BrokerStatus, READ),
    _admin(queues.DeleteQueue, responses.Deleted, REPEATABLE, done_if=_GONE),
    _admin(topics.Unsubscribe, responses.Deleted, REPEATABLE, done_if=_GONE),
    _admin(queues.PauseQueue, responses.Done, REPEATABLE),
    _admin(queues.ResumeQueue, responses.Done, REPEATABLE),
    _settle(settling.Release),
    _settle(settling.ReleaseBatch, holding("results", list[SettleResult])),
    _settle(receiving.CancelReceive),
    _admin(reports.Observe, Observation, READ, right="observe"),
    _admin(reports.History, Samples, READ, right="observe"),
    _admin(reports.ListStats, holding("queues", list[QueueOverview]), READ, right="observe"),
    _queue(publishing.Publish, holding("published", list[Published]), ONCE, right="send"),
    _queue(publishing.GetMessage, MessageStatus, READ),
    _queue(receiving.Failures, holding("failures", list[Failure]), READ),
    _admin(sending.DeliverNow, holding("moved", int), REPEATABLE),
    _admin(sending.ForceCancel, responses.Settled, ONCE),
    _admin(publishing.CancelMessage, holding("deliveries", list[DeliveryStatus]), ONCE),
    _admin(topics.CreateTopic, responses.Done, REPEATABLE),
    _admin(topics.DeleteTopic, responses.Deleted, ONCE),
    _admin(topics.PauseTopic, responses.Done, REPEATABLE),
    _admin(topics.ResumeTopic, responses.Done, REPEATABLE),
    _admin(topics.ListTopics, holding("topics", list[TopicInfo]), READ),
    _admin(schedules.CreateSchedule, Schedule, ONCE),
    _admin(schedules.UpdateSchedule, Schedule, ONCE),
    _admin(schedules.DeleteSchedule, responses.Done, ONCE),
    _admin(schedules.PauseSchedule, responses.Done, REPEATABLE),
    _admin(schedules.ResumeSchedule, responses.Done, REPEATABLE),
    _admin(schedules.RunSchedule, ScheduleRun, ONCE),
    _admin(schedules.ScheduleRuns, holding("runs", list[ScheduleRun]), READ),
    _admin(schedules.NextRuns, holding("at_ms", list[int]), READ),
    _admin(schedules.ListSchedules, holding("schedules", list[Schedule]), READ),
    _admin(schedules.PageSchedules, holding("schedules", list[Schedule]), READ),
    # Our clients give every job an id, under which it is enqueued once.
    _queue(jobs.Enqueue, holding("jobs", list[Job]), REPEATABLE, right="send"),
    _queue(jobs.GetJob, Job, READ, right="send or listen"),
    _queue(jobs.ListJobs, holding("jobs", list[Job]), READ),
    _queue(jobs.CancelJob, Job, REPEATABLE, right="send"),
    _queue(jobs.CanceledJobs, holding("ids", list[str]), READ),
    _settle(jobs.ReportProgress),
    _queue(receiving.WaitForMessages, receiving.Readiness, READ),
    _values(values.SetValue, holding("version", int), ONCE),
    _values(values.GetValues, holding("values", list[StoredValue]), READ),
    _values(values.DeleteValues, responses.Done, REPEATABLE),
    _values(values.AppendItem, holding("position", int), REPEATABLE),
    _values(values.ListItems, holding("items", list[bytes]), READ),
    _queue(jobs.FindJobs, JobPage, READ),
    _queue(activity.Heartbeat, HeartbeatReply, REPEATABLE),
    _queue(activity.ListAttempts, holding("attempts", list[JobAttempt]), READ),
    _queue(activity.ListFailureGroups, holding("groups", list[FailureGroup]), READ),
    _admin(
        activity.ListWorkers, holding("workers", list[WorkerInfo]), READ, right="listen or observe"
    ),
    _admin(
        activity.ListTaskStats, holding("tasks", list[TaskStats]), READ, right="listen or observe"
    ),
    _admin(activity.DrainWorker, responses.Done, REPEATABLE),
    _admin(jobs.RetryJob, Job, ONCE),
    _admin(bulk.BulkStep, BulkProgress, ONCE),
    _admin(reports.ObserveRecent, Observation, READ, right="observe"),
    _admin(reports.ListRecentStats, holding("queues", list[QueueOverview]), READ, right="observe"),
    _queue(reports.GetResultLimit, holding("max_result_bytes", int), READ),
    _settle(resumable.SaveCheckpoint, holding("stored", bool)),
    _settle(resumable.Park),
    # Its lock token shows that the caller may also listen.
    _queue(resumable.Gather, responses.Settled, REPEATABLE, right="send"),
    _queue(resumable.SignalJob, Job, REPEATABLE, right="send"),
    _queue(resumable.ListSteps, StepPage, READ),
    _queue(resumable.ListChildren, ChildPage, READ),
    # The answer to a repeated creation would be a conflict, and the token lost.
    _keys(keys.CreateKey, CreatedKey, ONCE),
    _keys(keys.ListKeys, KeyPage, READ),
    _keys(keys.RevokeKey, responses.Settled, REPEATABLE),
)
"""In the order in which the discovery card lists them: upstream's, then the newer ones."""

BY_REQUEST: Final = {rpc.request: rpc for rpc in TABLE}
BY_PATH: Final = {rpc.path: rpc for rpc in TABLE}
