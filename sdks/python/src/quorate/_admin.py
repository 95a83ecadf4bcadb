"""Topics and subscriptions. Results are the messages of `quorate.v1`."""

import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from datetime import UTC, datetime
from typing import Any, Literal, TypedDict, Unpack

lazy from google.protobuf.duration_pb2 import Duration
lazy from google.protobuf.field_mask_pb2 import FieldMask
lazy from google.protobuf.message import Message

from . import _core
from ._call import all_pages, call
from ._errors import QuorateError, check_keys, chosen, logger
from ._message import Seconds, Start, duration, start_of
from ._retry import Exponential, Retry, in_seconds
from ._sync import _blocking, _Wrapper
lazy from . import v1

# The wait for a node to learn of a resource that another client has just created.
_LOST_RACE_SECONDS = 0.05


@dataclass(frozen=True)
class Retention:
    """Limits beyond which a topic's oldest messages may be removed, even unacknowledged. `None` sets no limit."""

    age: Seconds | None = None
    bytes: int | None = None
    messages: int | None = None


@dataclass(frozen=True)
class LocalRetention:
    """Limits beyond which a partition's oldest messages move to the nodes' `tier.store`, where they stay readable.

    At least one is needed. `None` sets no limit, and 0 moves messages as soon as possible.
    """

    age: Seconds | None = None
    bytes: int | None = None


@dataclass(frozen=True)
class Compaction:
    """Keeps only the last message of each ordering key. Offsets never change. `None` is the broker's default.

    Attributes:
        tombstone_retention: How long a tombstone stays after the older values of its key are removed. Default one day.
        min_lag: No younger message is removed.
        max_lag: A message of this age is compacted, even if a subscription still needs it.
    """

    tombstone_retention: Seconds | None = None
    min_lag: Seconds | None = None
    max_lag: Seconds | None = None


@dataclass(frozen=True)
class DeadLetter:
    """Moves a message to `topic`, which must exist, after `max_attempts` failed attempts."""

    topic: str
    max_attempts: int = 5


@dataclass(frozen=True)
class CircuitBreaker:
    """Stops a partition's deliveries while most of them fail. `None` is the broker's default.

    Attributes:
        failure_percent: The share of the window that must have failed. Default 50.
        window: How many of the latest messages are considered. Default 20.
        min_failures: How many different messages must have failed. Default 5.
        probe_interval: The time between single deliveries while the breaker is open. Default 30 s.
    """

    failure_percent: int | None = None
    window: int | None = None
    min_failures: int | None = None
    probe_interval: Seconds | None = None


@dataclass(frozen=True)
class Push:
    """Makes the broker post each message to a URL. A status of 2xx acknowledges it.

    Attributes:
        url: It must match the nodes' setting `push.allowed_urls`.
        format: "wrapped" is the JSON of Google Pub/Sub, and "raw" the data itself.
        max_concurrency: Concurrent requests per node. Default 16.
        secret: Signs requests as in Standard Webhooks. In an update, `None` keeps the secret, and "" removes it.
    """

    url: str
    format: Literal["wrapped", "raw", "raw_with_headers", "cloud_event"] = "wrapped"
    max_concurrency: int | None = None
    secret: str | None = field(default=None, repr=False)


@dataclass(frozen=True)
class Redriven:
    """The dead letters whose messages are delivered again, and those that can't be redriven and stay."""

    redriven: int
    unavailable: int


class TopicSettings(TypedDict, total=False):
    """The changeable settings of a topic.

    Attributes:
        partitions: 1 to 1,000. Default 1. Adding partitions changes which partition a key maps to.
        replication_factor: Default 3, but 1 until the cluster has three nodes.
        retention: Default: that of the cluster, usually no limit. It replaces the default `acknowledged_retention`, so
            pass that too if acknowledged messages should still go after seven days.
        max_message_bytes: At most 16 MiB. Default 1 MiB.
        deduplication_window: How long a repeated deduplication id is recognised, 1 s to 7 days. Default ten minutes.
        labels: At most 64.
        queue: A queue keeps each job until it is handled. It has no limit on age, and at its limit on bytes or messages
            it refuses publishers with `QUEUE_FULL`. This can change only while the topic is empty.
        acknowledged_retention: The age at which a message is removed, once no subscription needs it, and outside a
            queue no earlier one either. A new topic gets seven days, unless it is keyed, is compacted or sets
            `retention`. `None` is one hour in a queue, and never in another topic.
        unhandled: What a queue does with a job that no subscription takes. "keep", the default, reports and keeps it,
            and it counts towards the limits. "report" means the same. "drop" removes it like an acknowledged one.
        compaction: By default there is none. A new topic with compaction has no retention limits unless it sets some.
        local_retention: By default all messages stay on the nodes. Not for keyed or compacted topics. Removing it
            moves nothing back.
    """

    partitions: int
    replication_factor: int
    retention: Retention
    max_message_bytes: int
    deduplication_window: Seconds | None
    labels: Mapping[str, str]
    queue: bool
    acknowledged_retention: Seconds | None
    unhandled: Literal["report", "keep", "drop"] | None
    compaction: Compaction | None
    local_retention: LocalRetention | None


class SubscriptionSettings(TypedDict, total=False):
    """The changeable settings of a subscription. `None` is the default.

    Attributes:
        ack_deadline: The time until a message is redelivered if its lease isn't extended. Default 30 s.
        retry: An `Exponential`, a fixed pause, or a list of pauses. Default: exponential, 1 s to 10 min.
        dead_letter: By default, a message is delivered until it is acknowledged.
        filter: A CEL expression that selects messages, such as `attributes.region == "eu"`.
        labels: At most 64.
        route: Makes the broker publish the subscription's messages to other topics.
        circuit_breaker: By default there is none.
        push: By default, subscribers take the messages.
        max_deliveries_per_second: 1 to 1,000,000, retries included. By default there is no limit.
    """

    ack_deadline: Seconds | None
    retry: Retry | None
    dead_letter: DeadLetter | None
    filter: str
    labels: Mapping[str, str]
    route: "v1.Route | None"  # noqa: UP037 - without quotes, defining this class would import protobuf
    circuit_breaker: CircuitBreaker | None
    push: Push | None
    max_deliveries_per_second: int | None


# The settings that are dataclasses, each with the name of its message in `v1` and the arguments of an example.
_GROUPS: dict[str, tuple[type, str, str]] = {
    "retention": (Retention, "Retention", "age=timedelta(days=7)"),
    "local_retention": (LocalRetention, "LocalRetention", "age=timedelta(days=1)"),
    "compaction": (Compaction, "Compaction", ""),
    "dead_letter": (DeadLetter, "DeadLetterPolicy", "'failed-jobs', max_attempts=5"),
    "circuit_breaker": (CircuitBreaker, "CircuitBreaker", ""),
    "push": (Push, "PushConfig", "'https://example.com/orders'"),
}
# The settings whose fields in `v1` have other names.
_FIELD_NAMES = {"retry": "retry_policy", "dead_letter": "dead_letter_policy", "max_attempts": "max_delivery_attempts"}
_PUSH_FORMATS = {name: f"PUSH_FORMAT_{name.upper()}" for name in ("wrapped", "raw", "raw_with_headers", "cloud_event")}


class AsyncTopics:
    """Administers topics. This is `client.topics`."""

    def __init__(self, core: _core.Client) -> None:
        self._core = core

    async def create(
        self,
        name: str,
        *,
        keyed: bool = False,
        partitioner: Literal["xxh3", "murmur2"] = "xxh3",
        if_missing: bool = False,
        **settings: Unpack[TopicSettings],
    ) -> v1.Topic:
        """Creates a topic. Event streams need a `keyed` one. With `if_missing`, an existing one stays as it is.

        If `queue` or `compaction` is given, and the existing topic is of the other kind, a warning is logged.
        The partitioner `murmur2` places keys as Kafka's Java producer does, and fixes the number of partitions.
        """
        wire = _topic(name, settings)
        wire.keyed, wire.partitioner = keyed, "" if partitioner == "xxh3" else partitioner

        async def create() -> v1.Topic:
            return (await call(self._core, v1.CreateTopicRequest(topic=wire), v1.CreateTopicResponse)).topic

        async def get() -> v1.Topic:
            existing = await self.get(name)
            for difference in _kind_differences(settings, existing):
                logger().warning("topic %s exists already, and %s", name, difference)
            return existing

        if not if_missing:
            return await create()
        topic = await _get_or_create(self._core, "TOPIC", get, create)
        if keyed and not topic.keyed:
            raise QuorateError("TOPIC_NOT_KEYED", f"topic {name!r} exists, and isn't keyed")
        return topic

    async def create_store(
        self,
        name: str,
        *,
        partitioner: Literal["xxh3", "murmur2"] = "xxh3",
        if_missing: bool = False,
        **settings: Unpack[TopicSettings],
    ) -> v1.Topic:
        """Creates a key-value store: a topic that is keyed and compacted. Its number of partitions can't change.

        With `if_missing`, an existing store stays as it is, and another topic of this name gives `TOPIC_NOT_KEYED`.
        """
        settings["compaction"] = settings.get("compaction") or Compaction()
        topic = await self.create(name, keyed=True, partitioner=partitioner, if_missing=if_missing, **settings)
        if if_missing and not topic.HasField("compaction"):
            raise QuorateError("TOPIC_NOT_KEYED", f"topic {name!r} exists, and isn't a store: it has no compaction")
        return topic

    async def get(self, name: str) -> v1.Topic:
        """Returns a topic with the status of its partitions. Their `cleanup` covers queues, compaction and the tier."""
        return (await call(self._core, v1.GetTopicRequest(name=name), v1.GetTopicResponse)).topic

    async def list(self) -> Sequence[v1.Topic]:
        """Returns all topics."""
        pages = await all_pages(self._core, v1.ListTopicsRequest(), v1.ListTopicsResponse)
        return [item for page in pages for item in page.topics]

    async def update(self, name: str, *, force: bool = False, **settings: Unpack[TopicSettings]) -> v1.Topic:
        """Changes the given settings.

        Without `force`, more partitions fail with `WOULD_MOVE_KEYS` while messages with ordering keys are unfinished,
        or deduplication ids are within their window.
        """
        mask = FieldMask(paths=list(settings))
        request = v1.UpdateTopicRequest(topic=_topic(name, settings), update_mask=mask, force=force)
        topic = (await call(self._core, request, v1.UpdateTopicResponse)).topic
        await self._core.refresh_topic(name)
        return topic

    async def compact(self, name: str) -> None:
        """Asks every partition of a compacted topic to compact now, and starts compaction if it hasn't been started.

        It returns at once. `cleanup.requested` in a partition's status is false again when that partition is done.
        """
        await call(self._core, v1.CompactTopicRequest(name=name), v1.CompactTopicResponse)

    async def delete(self, name: str) -> None:
        """Deletes a topic with its messages, its subscriptions, and the routes from it."""
        await self.delete_and_list(name)

    async def delete_and_list(self, name: str) -> v1.DeleteTopicResponse:
        """Like `delete`, and names the deleted `subscriptions` and `routes`, unless the call was retried."""
        deleted = await call(self._core, v1.DeleteTopicRequest(name=name), v1.DeleteTopicResponse)
        await self._core.refresh_topic(name)
        return deleted


class AsyncSubscriptions:
    """Administers subscriptions. This is `client.subscriptions`."""

    def __init__(self, core: _core.Client) -> None:
        self._core = core

    async def create(
        self,
        name: str,
        topic: str,
        *,
        start: Start | None = None,
        ordered: bool = True,
        paused: bool = False,
        if_missing: bool = False,
        **settings: Unpack[SubscriptionSettings],
    ) -> v1.Subscription:
        """Creates a subscription that gets the topic's messages from `start` on.

        Without `start`, it gets new messages, and in a queue also the jobs that nobody has handled.
        It delivers the messages of each ordering key in order, unless `ordered` is false. With `if_missing`, an
        existing subscription of this topic stays as it is.
        """
        wire = _subscription(name, settings)
        wire.topic, wire.ordered, wire.paused = topic, ordered, paused

        async def create() -> v1.Subscription:
            wire_start = None if start is None else _position(start)
            request = v1.CreateSubscriptionRequest(subscription=wire, start=wire_start)
            return (await call(self._core, request, v1.CreateSubscriptionResponse)).subscription

        if not if_missing:
            return await create()
        found = await _get_or_create(self._core, "SUBSCRIPTION", lambda: self.get(name, status=False), create)
        if found.topic != topic:
            raise QuorateError(
                "SUBSCRIPTION_EXISTS", f"subscription {name!r} belongs to {found.topic!r}, not {topic!r}"
            )
        return found

    async def get(self, name: str, *, status: bool = True) -> v1.Subscription:
        """Returns a subscription. With `status`, `partition_status` has its backlog, counters and consumers."""
        request = v1.GetSubscriptionRequest(name=name, without_status=not status)
        return (await call(self._core, request, v1.GetSubscriptionResponse)).subscription

    async def list(self, topic: str = "") -> Sequence[v1.Subscription]:
        """Returns the subscriptions of a topic, or all."""
        pages = await all_pages(self._core, v1.ListSubscriptionsRequest(topic=topic), v1.ListSubscriptionsResponse)
        return [item for page in pages for item in page.subscriptions]

    async def update(self, name: str, **settings: Unpack[SubscriptionSettings]) -> v1.Subscription:
        """Changes the given settings."""
        mask = FieldMask(paths=[_FIELD_NAMES.get(setting, setting) for setting in settings])
        wire = _subscription(name, settings)
        request = v1.UpdateSubscriptionRequest(subscription=wire, update_mask=mask)
        return (await call(self._core, request, v1.UpdateSubscriptionResponse)).subscription

    async def pause(self, name: str) -> v1.Subscription:
        """Stops deliveries until `resume`. Subscribers stay connected, and can settle their messages in flight."""
        request = v1.PauseSubscriptionRequest(name=name)
        return (await call(self._core, request, v1.PauseSubscriptionResponse)).subscription

    async def resume(self, name: str) -> v1.Subscription:
        """Ends a pause, and closes the circuit breakers."""
        request = v1.ResumeSubscriptionRequest(name=name)
        return (await call(self._core, request, v1.ResumeSubscriptionResponse)).subscription

    async def redrive(self, name: str, *, filter: str = "", message_id: str = "") -> Redriven:
        """Delivers a subscription's dead-lettered messages again, to that subscription only, with attempt 1.

        A CEL `filter`, or an id in the dead-letter topic, selects dead letters. The call waits while the subscription
        has too many messages awaiting delivery, so subscribers should be running. Repeating it is safe.
        """
        return Redriven(*await self._core.redrive(name, filter, message_id))

    async def seek(self, name: str, start: Start, *, force: bool = False) -> None:
        """Moves a subscription: messages from `start` on are delivered again, and earlier ones become settled.

        A seek to a time keeps the earlier messages that the subscription has yet to finish, unless `force` is set.
        """
        request = v1.SeekSubscriptionRequest(name=name, position=_position(start), force=force)
        await call(self._core, request, v1.SeekSubscriptionResponse)

    async def delete(self, name: str, *, force: bool = False) -> None:
        """Deletes a subscription. Its topic keeps the messages.

        Without `force`, it fails with `WOULD_DROP_MESSAGES` if it has a backlog in a queue with another subscription.
        """
        await call(self._core, v1.DeleteSubscriptionRequest(name=name, force=force), v1.DeleteSubscriptionResponse)


class Topics(_Wrapper[AsyncTopics]):
    __doc__ = AsyncTopics.__doc__
    create = _blocking(AsyncTopics.create)
    create_store = _blocking(AsyncTopics.create_store)
    get = _blocking(AsyncTopics.get)
    list = _blocking(AsyncTopics.list)
    update = _blocking(AsyncTopics.update)
    compact = _blocking(AsyncTopics.compact)
    delete = _blocking(AsyncTopics.delete)
    delete_and_list = _blocking(AsyncTopics.delete_and_list)


class Subscriptions(_Wrapper[AsyncSubscriptions]):
    __doc__ = AsyncSubscriptions.__doc__
    create = _blocking(AsyncSubscriptions.create)
    get = _blocking(AsyncSubscriptions.get)
    list = _blocking(AsyncSubscriptions.list)
    update = _blocking(AsyncSubscriptions.update)
    pause = _blocking(AsyncSubscriptions.pause)
    resume = _blocking(AsyncSubscriptions.resume)
    redrive = _blocking(AsyncSubscriptions.redrive)
    seek = _blocking(AsyncSubscriptions.seek)
    delete = _blocking(AsyncSubscriptions.delete)


async def _get_or_create[T](
    core: _core.Client,
    kind: Literal["TOPIC", "SUBSCRIPTION"],
    get: Callable[[], Awaitable[T]],
    create: Callable[[], Awaitable[T]],
) -> T:
    """Looks first, so that an existing resource needs no permission to create it. Repeats after a lost race."""
    deadline = time.monotonic() + core.timeout
    while True:
        try:
            return await get()
        except QuorateError as error:
            if error.reason != f"{kind}_NOT_FOUND":
                raise
        try:
            return await create()
        except QuorateError as error:
            if error.reason != f"{kind}_EXISTS" or time.monotonic() >= deadline:
                raise
        await core.sleep(_LOST_RACE_SECONDS)


def _kind_differences(settings: TopicSettings, existing: v1.Topic) -> list[str]:
    """Describes how an existing topic differs from the kind that the settings ask for."""
    differences = []
    if "queue" in settings and bool(settings["queue"]) != existing.queue:
        differences.append("is a queue" if existing.queue else "isn't a queue")

    is_compacted = existing.HasField("compaction")
    if "compaction" in settings and (settings["compaction"] is not None) != is_compacted:
        differences.append(
            "is compacted, so it keeps only each key's last message" if is_compacted else "isn't compacted"
        )
    return differences


def _position(start: Start) -> v1.Position:
    kind, number = start_of(start)
    wire = v1.Position()
    if isinstance(start, datetime):
        wire.time.FromDatetime(start.astimezone(UTC))
    elif kind == "offset":
        wire.offset = number
    else:
        getattr(wire, kind).SetInParent()
    return wire


def _topic(name: str, settings: TopicSettings) -> v1.Topic:
    check_keys("topic setting", settings, TopicSettings)
    return _wire(v1.Topic, {"name": name, **settings})


def _subscription(name: str, settings: SubscriptionSettings) -> v1.Subscription:
    check_keys("subscription setting", settings, SubscriptionSettings)
    return _wire(v1.Subscription, {"name": name, **settings})


def _wire[M: Message](kind: type[M], settings: Mapping[str, Any], prefix: str = "") -> M:
    """Builds a message from settings. Protobuf's own error for a value of the wrong type doesn't name the setting."""
    message = kind()
    for name, value in settings.items():
        if value is None:
            continue
        target = kind.DESCRIPTOR.fields_by_name[_FIELD_NAMES.get(name, name)]
        is_time = target.message_type is Duration.DESCRIPTOR
        converted = duration(value, prefix + name) if is_time else _field_value(name, value)
        try:
            message.MergeFrom(kind(**{target.name: converted}))
        except (TypeError, AttributeError) as error:
            raise TypeError(f"{prefix}{name} is {value!r:.80}, which has the wrong type: {error}") from None
        except ValueError as error:
            raise ValueError(f"{prefix}{name} is {value!r:.80}, which isn't allowed: {error}") from None
    return message


def _field_value(name: str, value: Any) -> object:
    if name == "retry":
        return _retry_policy(value)
    if name not in _GROUPS:
        return value

    kind, message_name, example = _GROUPS[name]
    if not isinstance(value, kind):
        wanted = f"a quorate.{kind.__name__} or None, such as {kind.__name__}({example})"
        raise TypeError(f"{name} is {value!r:.80}; it must be {wanted}")
    if isinstance(value, Push):
        return _push(value)
    return _wire(getattr(v1, message_name), {it.name: getattr(value, it.name) for it in fields(kind)}, f"{name}.")


def _push(push: Push) -> v1.PushConfig:
    config = _wire(v1.PushConfig, {"url": push.url, "max_concurrency": push.max_concurrency}, "push.")
    # The errors of `_wire` show the value, which must not happen to a secret.
    config.MergeFrom(v1.PushConfig(secret=push.secret, format=chosen("push.format", push.format, _PUSH_FORMATS)))
    return config


def _retry_policy(retry: Retry) -> v1.RetryPolicy:
    policy = v1.RetryPolicy
    retry = in_seconds(retry)
    if isinstance(retry, Exponential):
        return policy(exponential=policy.Exponential(minimum=duration(retry.minimum), maximum=duration(retry.maximum)))
    if isinstance(retry, list):
        return policy(explicit=policy.Explicit(pauses=[duration(pause) for pause in retry]))
    return policy(fixed=policy.Fixed(pause=duration(retry))) if retry else policy(immediate=policy.Immediate())
