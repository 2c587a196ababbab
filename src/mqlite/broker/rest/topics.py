"""Manage topics and their subscribers."""

from __future__ import annotations

import unicodedata
from collections.abc import Sequence
from typing import Final

from mqlite.broker.rest.endpoints import (
    PAGING_PARAMETERS,
    SUBSCRIBER_PATH,
    EndpointTable,
    RestReply,
    RestRequest,
    require_topic,
    split_page,
)
from mqlite.broker.routes import DEFAULT_RETAIN_COMPLETED_MS
from mqlite.durations import format_rfc3339
from mqlite.engine.admin import topics
from mqlite.engine.catalog import Topic
from mqlite.engine.ids import encode_row_uuid
from mqlite.errors import InvalidArgument, NameConflict
from mqlite.types.queues import QueueConfig, TopicInfo
from mqlite.wire.blockqueue import fields, inputs, notation, outputs
from mqlite.wire.blockqueue.notation import format_duration, parse_duration_ms

# `endpoint` registers a handler with its method, path and required permission. `body` and `data`
# are the types of the request and the response. Lists fetch one row more than the limit, to learn
# whether there is another page.
TABLE: Final[EndpointTable] = EndpointTable()
endpoint = TABLE.endpoint

_DEFAULT_ATTEMPTS: Final = 3
_MAX_ATTEMPTS: Final = 2**31 - 1
_OPTION_SETTINGS: Final = (
    "lock_duration_ms",
    "max_delivery_count",
    "max_counts",
    "retry_initial_delay_ms",
    "retry_max_delay_ms",
    "retry_multiplier",
    "retry_jitter",
)
"""The queue settings that a subscriber's options control. Updating a subscriber leaves the queue's
other settings alone, because a client of mqlite's own API may have set them."""


def checked_name(name: str, field: str) -> str:
    """Returns the name of a topic or subscriber. Raises InvalidArgument if it is invalid."""
    if (
        len(name.encode()) > fields.MAX_NAME_BYTES
        or name.strip() != name
        or "/" in name
        or any(unicodedata.category(char) == "Cc" for char in name)
    ):
        raise InvalidArgument(
            f"{field} must be 1 to {fields.MAX_NAME_BYTES} bytes without slashes, control"
            " characters, or spaces around it"
        )
    return name


def queue_config_from_options(
    options: inputs.SubscriberOptions,
    field: str = "",
    retain_completed_ms: int = DEFAULT_RETAIN_COMPLETED_MS,
) -> QueueConfig:
    """Converts a subscriber's options to the settings of its backing queue. Raises InvalidArgument;
    `field` is the prefix for option names in the error. An option that is 0 or empty gets its
    default."""
    policy = options.retry_policy
    if not (policy.multiplier == 0 or 1 <= policy.multiplier < float("inf")):
        raise InvalidArgument(f"{field}retry_policy.multiplier must be a number of at least 1")
    if not (policy.disable_jitter or 0 <= policy.jitter <= 1):
        raise InvalidArgument(f"{field}retry_policy.jitter must be a number from 0 to 1")
    initial_delay_ms = _whole_ms(policy.initial_delay or "1s", f"{field}retry_policy.initial_delay")
    max_delay_ms = _whole_ms(policy.max_delay or "1h", f"{field}retry_policy.max_delay")
    if max_delay_ms < initial_delay_ms:
        raise InvalidArgument(f"{field}retry_policy.max_delay must not be below initial_delay")
    return QueueConfig(
        lock_duration_ms=_whole_ms(
            options.visibility_duration or "5m",
            f"{field}visibility_duration",
            above="0",
            at_most=fields.LONGEST_LEASE,
        ),
        max_delivery_count=min(options.max_attempts, _MAX_ATTEMPTS)
        if options.max_attempts > 0
        else _DEFAULT_ATTEMPTS,
        retry_initial_delay_ms=initial_delay_ms,
        retry_max_delay_ms=max_delay_ms,
        retry_multiplier=policy.multiplier or 2,
        retry_jitter=0 if policy.disable_jitter else policy.jitter or 0.2,
        max_counts="failures",
        retain_completed_ms=retain_completed_ms,
        keep_leases=True,
        claim_order="due_time",
    )


def _whole_ms(text: str, field: str, *, above: str = "", at_most: str = "") -> int:
    """Like `parse_duration_ms`, but rejects a duration below 1 ms instead of rounding it up."""
    value = parse_duration_ms(text, field, above=above, at_most=at_most)
    if value and notation.is_below_one_millisecond(text):
        raise InvalidArgument(f"{field} must be at least 1ms")
    return value


def _subscribers(
    request: RestRequest, payload: Sequence[inputs.Subscriber]
) -> dict[str, QueueConfig]:
    """Returns each subscriber's queue settings by name. Raises InvalidArgument, or NameConflict for
    a duplicate name."""
    configs: dict[str, QueueConfig] = {}
    duplicate_name = ""
    for index, each in enumerate(payload):
        name = checked_name(each.name, f"subscribers[{index}].name")
        # Remember the first duplicate. It is reported only if all subscribers are otherwise valid.
        duplicate_name = duplicate_name or (name if name in configs else "")
        configs[name] = queue_config_from_options(
            each.option, f"subscribers[{index}].option.", request.call.retain_completed_ms
        )
    if duplicate_name:
        raise NameConflict(f"subscribers names {duplicate_name!r} twice")
    return configs


@endpoint("GET", "/topics", "listen", data=outputs.Topics, query=PAGING_PARAMETERS)
async def list_topics(request: RestRequest) -> RestReply:
    """List topics by name."""
    after, limit = request.cursor_name(), request.page_size()
    rows = await request.run(topics.list_topics(after, limit + 1))
    page_items, cursor = split_page(
        rows, limit, lambda last: notation.encode_name_cursor(last.name, last.id)
    )
    return RestReply(
        outputs.Topics(topics=[_topic_output(each) for each in page_items], next_cursor=cursor)
    )


def _topic_output(info: TopicInfo) -> outputs.Topic:
    return outputs.Topic(
        id=info.id,
        name=info.name,
        paused=info.paused,
        created_at=format_rfc3339(info.created_at_ms),
    )


@endpoint(
    "POST", "/topics", "manage", body=inputs.NewTopic, data=outputs.Topic, statuses=(201, 409)
)
async def create_topic(request: RestRequest, payload: inputs.NewTopic) -> RestReply:
    """Create a topic with its first subscribers."""
    name = checked_name(payload.name, "name")
    topic = await request.run(
        topics.create_with_subscribers(name, _subscribers(request, payload.subscribers))
    )
    return RestReply(_topic_output(_info(topic)), 201)


@endpoint("GET", "/topics/{topic}", "listen", data=outputs.Topic)
async def get_topic(request: RestRequest) -> RestReply:
    """Read a topic."""
    return RestReply(
        _topic_output(
            _info(await require_topic(request.call, request.path_parameters["topic"], cached=False))
        )
    )


def _info(topic: Topic) -> TopicInfo:
    return TopicInfo(
        name=topic.name, id=topic.uuid, paused=topic.paused, created_at_ms=topic.created_at
    )


@endpoint("DELETE", "/topics/{topic}", "manage", statuses=(204,))
@endpoint("DELETE", "/topics/{topic}/", "manage", statuses=(204,))
async def delete_topic(request: RestRequest) -> RestReply:
    """Delete a topic with its subscribers, their messages, and its schedules."""
    await request.run(topics.delete_topic(request.path_parameters["topic"]))
    return RestReply(status=204)


@endpoint("POST", "/topics/{topic}/pause", "manage", data=outputs.PauseState)
async def pause_topic(request: RestRequest) -> RestReply:
    """Stop claims from all subscribers of a topic."""
    return await _pause_topic(request, True)


@endpoint("POST", "/topics/{topic}/resume", "manage", data=outputs.PauseState)
async def resume_topic(request: RestRequest) -> RestReply:
    """Allow claims again."""
    return await _pause_topic(request, False)


async def _pause_topic(request: RestRequest, paused: bool) -> RestReply:
    await request.run(topics.set_topic_paused(request.path_parameters["topic"], paused))
    return RestReply(outputs.PauseState(paused=paused))


@endpoint(
    "GET",
    "/topics/{topic}/subscribers",
    "listen",
    data=outputs.Subscribers,
    query=PAGING_PARAMETERS,
)
async def list_subscribers(request: RestRequest) -> RestReply:
    """List a topic's subscribers by name, and how many messages each has."""
    topic, after, limit = request.known_topic, request.cursor_name(), request.page_size()
    # Each row has a subscriber's name, its queue's id, and its waiting and locked message counts.
    rows = await request.run(topics.list_subscriptions_of(topic.name, after, limit + 1))
    page_items, cursor = split_page(
        rows,
        limit,
        lambda last: notation.encode_name_cursor(last[0], encode_row_uuid("subscription", last[1])),
    )
    subscribers = [
        outputs.SubscriberStatus(
            topic_id=topic.uuid, name=name, unpublished_message=waiting, unacked_message=locked
        )
        for name, _, waiting, locked in page_items
    ]
    return RestReply(outputs.Subscribers(subscribers=subscribers, next_cursor=cursor))


@endpoint(
    "POST",
    "/topics/{topic}/subscribers",
    "manage",
    body=inputs.NewSubscribers,
    data=list[inputs.Subscriber],
    statuses=(201, 409),
)
async def create_subscribers(request: RestRequest, payload: list[inputs.Subscriber]) -> RestReply:
    """Add subscribers, all or none.

    They get what is published from now on."""
    name = request.path_parameters["topic"]
    await request.run(topics.add_subscribers(name, _subscribers(request, payload)))
    return RestReply(payload, 201)


@endpoint("GET", SUBSCRIBER_PATH, "listen", data=outputs.SubscriberDetail)
async def get_subscriber(request: RestRequest) -> RestReply:
    """Read a subscriber with its options."""
    queue, waiting, locked = await request.run(
        topics.get_subscription(*request.topic_and_subscriber)
    )
    return RestReply(
        outputs.SubscriberDetail(
            topic_id=request.known_topic.uuid,
            name=request.path_parameters["subscriber"],
            unpublished_message=waiting,
            unacked_message=locked,
            paused=queue.paused,
            option=_options(queue.config),
        )
    )


def _options(config: QueueConfig) -> inputs.SubscriberOptions:
    return inputs.SubscriberOptions(
        max_attempts=config.max_delivery_count,
        visibility_duration=format_duration(config.lock_duration_ms),
        retry_policy=inputs.RetryPolicy(
            initial_delay=format_duration(config.retry_initial_delay_ms),
            max_delay=format_duration(config.retry_max_delay_ms),
            multiplier=config.retry_multiplier,
            jitter=config.retry_jitter,
            disable_jitter=not config.retry_jitter,
        ),
    )


@endpoint(
    "PUT", SUBSCRIBER_PATH, "manage", body=inputs.SubscriberOptions, data=outputs.SubscriberDetail
)
async def update_subscriber(request: RestRequest, payload: inputs.SubscriberOptions) -> RestReply:
    """Replace the options of a subscriber.

    Existing claims keep the old ones.
    """
    config = queue_config_from_options(payload)
    changed = {name: getattr(config, name) for name in _OPTION_SETTINGS}
    await request.run(topics.configure(*request.topic_and_subscriber, changed))
    return await get_subscriber(request)


@endpoint("DELETE", SUBSCRIBER_PATH, "manage", statuses=(204,))
async def delete_subscriber(request: RestRequest) -> RestReply:
    """Delete a subscriber with its deliveries."""
    await request.run(topics.discard_subscription(*request.topic_and_subscriber))
    return RestReply(status=204)


@endpoint("POST", f"{SUBSCRIBER_PATH}/pause", "manage", data=outputs.PauseState)
async def pause_subscriber(request: RestRequest) -> RestReply:
    """Stop claims from a subscriber."""
    return await _pause_subscriber(request, True)


@endpoint("POST", f"{SUBSCRIBER_PATH}/resume", "manage", data=outputs.PauseState)
async def resume_subscriber(request: RestRequest) -> RestReply:
    """Allow claims again."""
    return await _pause_subscriber(request, False)


async def _pause_subscriber(request: RestRequest, paused: bool) -> RestReply:
    await request.run(topics.set_subscription_paused(*request.topic_and_subscriber, paused))
    return RestReply(outputs.PauseState(paused=paused))
