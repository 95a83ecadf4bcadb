"""The asyncio client."""

import math
import os
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from typing import Self, Unpack

lazy from google.protobuf.message import Message as ProtobufMessage

from . import _core, _process
from ._call import call
from ._credentials import FilePath, Tls, check_files
from ._envelope import Opener, Sealer, as_opener, as_sealer
from ._errors import check_range
from ._keyring import KeyService
from ._message import MessageOptions, Payload, Seconds, Start
from ._publisher import AsyncPublisher, Published
from ._retry import Exponential, Retry
lazy from ._admin import AsyncSubscriptions, AsyncTopics
lazy from ._blobs import AsyncBlobs
lazy from ._bus import AsyncBus
lazy from ._message_status import AsyncMessages
lazy from ._reader import AsyncReader
lazy from ._requests import AsyncReplier, Gathered, gather, request
lazy from ._schedules import AsyncSchedules
lazy from ._schemas import AsyncSchemas
lazy from ._store import AsyncStore
lazy from ._streams import AsyncStreams
lazy from ._subscriber import AsyncSubscriber
lazy from ._transaction import AsyncTransaction

_BUS_RETRY = Exponential(1, 600)
_READING_RPCS = ("Get", "List", "Test", "Plan", "Snapshot", "ReadStream", "WhoAmI", "Trace", "Decode", "Diagnose")


class AsyncClient:
    """A connection to a cluster, for asyncio. Use it on one event loop, and close it or use `async with`.

    It connects with the first request, discovers the other nodes and the leaders, and follows failovers. Times are
    in seconds.

    Args:
        servers: `host:port` of one or more nodes, as a list or separated by commas. Without it, the client reads
            `QUORATE_SERVER` (default `127.0.0.1:50051`), and takes the settings that aren't given from
            `QUORATE_KEY_FILE`, `QUORATE_CA_FILE`, `QUORATE_SERVER_NAME`, `QUORATE_CERT_FILE` and
            `QUORATE_CERT_KEY_FILE`.
        key: An API key or a token, or a function that returns the current one. The function is called in a thread, at
            most every five seconds and after a refusal, so it should cache. Without TLS, a key is sent only to
            localhost.
        key_file: A file with the key or token. It is reread as often as a function is called.
        tls: Turns on TLS.
        timeout: The time for one request with all its retries. By default 30 s, and 60 s for `publish`, events and
            tasks.
        consumer_name: Names the client's subscribers and workers of sagas in the status of their subscriptions, and its
            repliers in their errors: at most 128 bytes, without control characters. By default `hostname:pid`.
    """

    def __init__(
        self,
        servers: str | Sequence[str] | None = None,
        *,
        key: str | Callable[[], str] | None = None,
        key_file: FilePath | None = None,
        tls: Tls | None = None,
        timeout: float | None = None,
        consumer_name: str | None = None,
    ) -> None:
        _process.refuse_green_threads()
        if key is not None and key_file is not None:
            raise ValueError("give key or key_file, not both")
        if servers is None:
            servers = _env("SERVER") or "127.0.0.1:50051"
            key_file = key_file or (_env("KEY_FILE") if key is None else None)
            from_env = Tls(_env("CA_FILE"), _env("SERVER_NAME"), _env("CERT_FILE"), _env("CERT_KEY_FILE"))
            tls = tls or (from_env if from_env != Tls() else None)
        seeds = [address.strip() for address in (servers.split(",") if isinstance(servers, str) else servers)]
        if tls:
            check_files(tls)
        self._publish_timeout: float = 60 if timeout is None else timeout
        timeout = 30 if timeout is None else timeout
        check_range("timeout", timeout, 0.001, 86_400)
        self._core = _core.Client(seeds, key, key_file, tls, timeout, consumer_name)
        self._children: weakref.WeakSet[_process.Child] = weakref.WeakSet()
        self._publishers: dict[str, AsyncPublisher] = {}

    @cached_property
    def topics(self) -> AsyncTopics:
        return AsyncTopics(self._core)

    @cached_property
    def subscriptions(self) -> AsyncSubscriptions:
        return AsyncSubscriptions(self._core)

    @cached_property
    def schemas(self) -> AsyncSchemas:
        return AsyncSchemas(self._core)

    @cached_property
    def schedules(self) -> AsyncSchedules:
        return AsyncSchedules(self._core)

    @cached_property
    def messages(self) -> AsyncMessages:
        return AsyncMessages(self._core)

    @cached_property
    def blobs(self) -> AsyncBlobs:
        return AsyncBlobs(self._core)

    async def publish(
        self, topic: str, data: object, *, timeout: float | None = None, **options: Unpack[MessageOptions]
    ) -> Published:
        """Publishes data or a `Message`, and waits until it is stored. Concurrent calls share batches."""
        if topic not in self._publishers:
            # Another thread may be faster.
            self._publishers.setdefault(topic, self.publisher(topic, timeout=self._publish_timeout))
        return await self._publishers[topic].publish(data, timeout=timeout, **options)

    def publisher(
        self,
        topic: str,
        *,
        batch_messages: int = 500,
        batch_bytes: int = 1_000_000,
        buffer_bytes: int = 64 << 20,
        timeout: float = 60,
        keyring: KeyService | Sealer | None = None,
        pause_keys_on_failure: bool = False,
    ) -> AsyncPublisher:
        """Returns a publisher, which can queue messages without waiting for each.

        Args:
            batch_messages: The most messages in a batch, up to 10,000.
            batch_bytes: The most bytes in a batch, up to 8 MiB. A larger message is sent alone.
            buffer_bytes: The most bytes of messages without an outcome. Beyond it, `send` waits.
            timeout: The time for all attempts to publish a message.
            keyring: Seals each message. The topic's size limit applies to the envelope.
            pause_keys_on_failure: Once a queued message has failed, the other queued ones of its ordering key always
                fail with `KEY_PAUSED`. With this option, so do later ones, until `resume_keys`. Beyond 10,000 paused
                keys, all keys are paused. A key has only one message with a deduplication id in flight.
        """
        settings = (batch_messages, batch_bytes, buffer_bytes, timeout, as_sealer(keyring), pause_keys_on_failure)
        return self._adopt(AsyncPublisher(self._core, topic, *settings))

    def subscriber(
        self,
        subscription: str,
        *,
        outstanding_messages: int | None = None,
        outstanding_bytes: int = 64 << 20,
        extend_for: float = 3_600,
        reconnect_timeout: float | None = None,
        shutdown_timeout: float = 30,
        keyring: KeyService | Opener | None = None,
    ) -> AsyncSubscriber:
        """Returns a subscriber. All subscribers of a subscription share its messages.

        Args:
            outstanding_messages: A fixed limit on the prefetched and unsettled messages, but at least one per leader.
                By default, it prefetches four times its concurrency, or the size of its batches. For fast handlers,
                that grows to about 100 ms of work, but at most 1,000 messages.
            outstanding_bytes: The most bytes of their data. The last message may exceed it.
            extend_for: How long a message's lease is extended once the application has it. Then it is redelivered.
            reconnect_timeout: How long the subscriber waits for a node, or for a partition's leader, before it fails.
                By default, it waits out any outage, also at its start.
            shutdown_timeout: How long closing waits for running handlers.
            keyring: Opens each message; see `ReceivedMessage.envelope_error`.
        """
        limits = (outstanding_messages, outstanding_bytes, extend_for, reconnect_timeout, shutdown_timeout)
        return self._adopt(AsyncSubscriber(self._core, subscription, *limits, as_opener(keyring)))

    def reader(
        self,
        topic: str,
        *,
        start: Start = "earliest",
        positions: Mapping[int, int] | None = None,
        partitions: Iterable[int] | None = None,
        filter: str = "",
        stop_at_end: bool = False,
        reconnect_timeout: float = 60,
        keyring: KeyService | Opener | None = None,
        zone: str | None = None,
    ) -> AsyncReader:
        """Returns a reader of a topic's log. It needs no subscription, and acknowledges nothing.

        Args:
            start: "earliest", "latest", an offset or a `datetime`, for the partitions that aren't in `positions`.
            positions: The offset to start at by partition, such as another reader's `positions`. If they resume a
                "latest" reader of all partitions, those added since start at their oldest message.
            partitions: By default all, including those that are added later.
            filter: A CEL expression that selects messages.
            stop_at_end: Ends after the messages that were stored at the start, instead of waiting for new ones. If
                compaction replaces some of them meanwhile, it reads on to their replacements.
            reconnect_timeout: How long the reader tries to reconnect before it fails.
            keyring: Opens each message; see `ReceivedMessage.envelope_error`.
            zone: Reads each partition from a replica on a node with this `node.zone`. While there is none, or it
                fails, is cut off or lags, the reader uses the leader, without a gap or a repeat.
        """
        settings = (start, positions or {}, partitions, filter, stop_at_end, reconnect_timeout, as_opener(keyring))
        return self._adopt(AsyncReader(self._core, topic, *settings, zone))

    async def request(
        self,
        name: str,
        data: object = b"",
        *,
        attributes: Mapping[str, str] | None = None,
        timeout: float = 5,
        retry_elsewhere: bool = False,
    ) -> Payload:
        """Sends a request to one replier, and returns the reply. By default it is executed at most once.

        Fails with `NO_REPLIER` if there is none, and with `REQUEST_FAILED` if the handler raises. That error's
        `metadata["replier"]` is the replier's consumer name.

        With `retry_elsewhere`, the broker sends the request once more, to another replier, if the first fails it or is
        lost. It may then be executed twice.
        """
        return await request(self._core, name, data, attributes, timeout, retry_elsewhere)

    async def gather(
        self,
        name: str,
        data: object = b"",
        *,
        attributes: Mapping[str, str] | None = None,
        max_replies: int = 0,
        timeout: float = 5,
    ) -> Gathered:
        """Sends a request to every replier. Returns when all or `max_replies` have answered, or after `timeout`."""
        return await gather(self._core, name, data, attributes, max_replies, timeout)

    def replier(
        self, name: str, *, reconnect_timeout: float | None = None, shutdown_timeout: float = 30
    ) -> AsyncReplier:
        """Returns a replier for the requests of this name. The timeouts are those of `subscriber`."""
        return self._adopt(AsyncReplier(self._core, name, reconnect_timeout, shutdown_timeout))

    def transaction(self, id: str | None = None) -> AsyncTransaction:
        """Begins a transaction. For ten minutes, repeating it with the same `id` changes nothing."""
        return AsyncTransaction(self._core, id)

    async def decide(self, handle: str, *, publish: bool) -> None:
        """Publishes or discards a half message. The first decision stands; the other one is `TRANSACTION_DECIDED`."""
        await _core.decide(self._core, handle, publish)

    def streams(self, topic: str, *, keyring: KeyService | tuple[Sealer, Opener] | None = None) -> AsyncStreams:
        """Returns the event streams of a keyed topic. With a `keyring`, an event that can't be opened fails a read."""
        sealer, opener = keyring if isinstance(keyring, tuple) else (keyring, keyring)
        return AsyncStreams(self._core, topic, as_sealer(sealer), as_opener(opener))

    def store(self, name: str) -> AsyncStore:
        """Returns a key-value store. `topics.create_store` creates one."""
        return AsyncStore(self._core, name, self._adopt)

    async def projection(
        self,
        name: str,
        topic: str,
        *,
        keyring: KeyService | Opener | None = None,
        reconnect_timeout: float | None = None,
    ) -> AsyncSubscriber:
        """Returns a subscriber that feeds a read model with a topic's events, in the order of each stream.

        It creates an ordered subscription from the first event on, unless that exists. An event whose handler fails is
        retried forever, and blocks only its own stream. `subscriptions.seek(name, "earliest")` replays all events.
        """
        await self._core.create_projection(name, topic, reconnect_timeout)
        return self.subscriber(name, keyring=keyring, reconnect_timeout=reconnect_timeout)

    def bus(
        self,
        name: str,
        service: str,
        *,
        concurrency: int = 8,
        attempts: int = 5,
        retry: Retry = _BUS_RETRY,
        partitions: int = 1,
        shutdown_timeout: float = 30,
        start_timeout: float = math.inf,
        result_retention: Seconds | None = None,
    ) -> AsyncBus:
        """Returns a bus, without a call. The broker creates its topics and subscriptions when they are first used.

        Args:
            name: The same for all services of a system.
            service: The same for all instances of a service, which share its events.
            concurrency: The most calls of each handler at a time.
            attempts: After so many failures, an event or a task moves to the topic `NAME.failed`.
            retry: The backoff between these attempts.
            partitions: The partitions of each topic.
            shutdown_timeout: How long closing waits for running handlers.
            start_timeout: Limits how long `start` and `run` try again during an outage. Handlers that have started wait
                out any outage.
            result_retention: How long the results of tasks are kept, if this bus creates their store. By default a day.
        """
        settings = (concurrency, attempts, retry, partitions, shutdown_timeout, start_timeout, result_retention)
        return self._adopt(AsyncBus(self, name, service, *settings))

    async def call[M: ProtobufMessage](
        self, request: ProtobufMessage, response_type: type[M], *, idempotent: bool = False
    ) -> M:
        """Calls any unary RPC of `quorate.v1`, such as `call(v1.GetStatusRequest(), v1.GetStatusResponse)`.

        An attempt that may have been executed is repeated only if the RPC only reads, if the request has a
        `request_id`, or if you declare it `idempotent`. An empty `request_id` is set.
        """
        idempotent = idempotent or hasattr(request, "request_id") or request.DESCRIPTOR.name.startswith(_READING_RPCS)
        return await call(self._core, request, response_type, idempotent=idempotent)

    async def close(self) -> None:
        """Closes everything that the client has created, and then its connections.

        Its publishers first send what they have buffered. Raises the first failure, as a flush does.
        """
        errors = []
        try:
            # Handlers may create publishers until they end.
            for select in (_process.stopped_consumers, _process.publishers):
                for child in select(list(self._children)):
                    try:
                        await child.close()
                    except Exception as error:  # noqa: BLE001 - raised below, once the others are closed
                        errors.append(error)
        finally:
            self._core.close()
        if errors:
            raise errors[0]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _adopt[C: _process.Child](self, child: C) -> C:
        self._children.add(child)
        _process.children[child] = self._core
        return child


def _env(name: str) -> str | None:
    return os.environ.get(f"QUORATE_{name}") or None
