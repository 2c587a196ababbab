"""The public names of mqlite, for type checkers, for editors, and for `__init__.py`, which loads each
from its place when it is first used."""

from .broker.serve import asgi as asgi
from .client.asynchronous import AsyncClient as AsyncClient, connect_async as connect_async
from .client.sync import Client as Client, connect as connect
from .clock import ManualClock as ManualClock
from .embedded import (
    AsyncEmbedded as AsyncEmbedded,
    AsyncJoined as AsyncJoined,
    AsyncOutbox as AsyncOutbox,
    AsyncTransaction as AsyncTransaction,
    Embedded as Embedded,
    Joined as Joined,
    Outbox as Outbox,
    Transaction as Transaction,
    configure as configure,
    open as open,
    open_async as open_async,
    outbox as outbox,
)
from .errors import (
    CallFailed as CallFailed,
    Canceled as Canceled,
    Closed as Closed,
    DatabaseLocked as DatabaseLocked,
    DedupConflict as DedupConflict,
    Finished as Finished,
    GroupRequired as GroupRequired,
    InTransaction as InTransaction,
    InvalidArgument as InvalidArgument,
    JobFailed as JobFailed,
    KeyConflict as KeyConflict,
    LockLost as LockLost,
    MessageTooLarge as MessageTooLarge,
    MqliteError as MqliteError,
    NameConflict as NameConflict,
    NoSubscription as NoSubscription,
    NotFound as NotFound,
    OutcomeUnknown as OutcomeUnknown,
    Paused as Paused,
    PermissionDenied as PermissionDenied,
    QueueChanged as QueueChanged,
    QueueNotEmpty as QueueNotEmpty,
    SchemaMismatch as SchemaMismatch,
    TransactionClosed as TransactionClosed,
    TransactionConflict as TransactionConflict,
    TransactionNotWritable as TransactionNotWritable,
    Unauthenticated as Unauthenticated,
    Unavailable as Unavailable,
    Unsupported as Unsupported,
    VersionConflict as VersionConflict,
    WrongProcess as WrongProcess,
)
from .jobs import Job as Job, Limit as Limit, OutJob as OutJob
from .keys import (
    AccessKey as AccessKey,
    CreatedKey as CreatedKey,
    KeyPage as KeyPage,
    generate_key_id as generate_key_id,
)
from .messages import AsyncMessage as AsyncMessage, Message as Message
from .model import (
    DeliveryStatus as DeliveryStatus,
    Failure as Failure,
    FilterTest as FilterTest,
    MessageData as MessageData,
    MessageStatus as MessageStatus,
    MoveResult as MoveResult,
    OutMessage as OutMessage,
    Publication as Publication,
    Published as Published,
    QueueConfig as QueueConfig,
    QueueInfo as QueueInfo,
    QueueStats as QueueStats,
    RenewResult as RenewResult,
    SettleResult as SettleResult,
    StoreStatus as StoreStatus,
    SubscriptionInfo as SubscriptionInfo,
    TopicInfo as TopicInfo,
)
from .observation.schema import Observation as Observation
from .queue import MQ as MQ, AsyncMQ as AsyncMQ
from .receiver.claims import AsyncDelivery as AsyncDelivery, Delivery as Delivery
from .receiver.outcomes import (
    Abandon as Abandon,
    Complete as Complete,
    Defer as Defer,
    Outcome as Outcome,
    Reject as Reject,
    Snooze as Snooze,
)
from .receiver.receivers import AsyncReceiver as AsyncReceiver, Receiver as Receiver
from .receiver.reports import Counts as Counts
from .receiver.workers import Worker as Worker, Workers as Workers
from .requests.jobs import chain as chain, job as job, limit as limit
from .requests.publishing import publication as publication
from .requests.sending import message as message
from .schedules import Schedule as Schedule, ScheduleRun as ScheduleRun

__version__: str
