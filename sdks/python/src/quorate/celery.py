"""Celery's broker and result backend, on a bus.

    broker_url = "quorate://shop"
    broker_transport = "quorate.celery:Transport"
    result_backend = "quorate.celery:Backend"

The URL names the bus. `broker_transport_options` may have the arguments of `quorate.Client`, which by default reads the
environment, and `attempts` and `partitions` of `client.bus`, which apply to what the bus creates.
"""

import json
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime, timedelta
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

from celery._state import _get_active_apps
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import ImproperlyConfigured, QueueNotFound
from kombu.exceptions import OperationalError
from kombu.transport import virtual
from kombu.utils import json as kombu_json
lazy from celery.worker.state import maybe_shutdown

from . import __version__, v1
from ._delivery import Delivery
from ._errors import QuorateError, logger
from ._shared_bus import CLIENT_OPTIONS, SharedBus, shared_bus
from ._subscriber import Subscriber

__all__ = ["Backend", "Transport"]

# Celery retries by publishing again. A lost worker uses up an attempt, also of the tasks that it has prefetched.
_ATTEMPTS = 20
# For a prefetch count of 0, which means no limit.
_PREFETCH_MAX = 10_000
# A lease lasts as long as its worker. Celery has its own time limits.
_EXTEND_SECONDS = 365 * 86_400
_OUTAGE_PAUSE_SECONDS = 1
# How long the results of `result_expires = None` are kept.
_FOREVER = timedelta(days=36_500)


def _open(url: str | None, options: Mapping[str, Any]) -> SharedBus:
    scheme, _, name = (url or "").rstrip("/").partition("://")
    if scheme != "quorate" or not name:
        raise ImproperlyConfigured("Quorate's URL must name a bus, such as quorate://shop")
    # Kombu keeps options of its own in the same mapping.
    ours = {option: options[option] for option in (*CLIENT_OPTIONS, "attempts", "partitions") if option in options}
    return shared_bus(name, "celery", {"attempts": _ATTEMPTS, **ours})


def _task_name(queue: str) -> str:
    return f"celery-{queue}"


def _join(shared: SharedBus, queue: str, result_retention: timedelta | None = None) -> str:
    """Returns the subscription of a queue. With a retention, the bus also gets its store of results."""
    request = v1.JoinBusRequest(bus=shared.name, use=v1.BusUse.BUS_USE_HANDLE_TASK, name=_task_name(queue))
    request.defaults.attempts = shared.options["attempts"]
    request.defaults.partitions = shared.options.get("partitions", 0)
    if result_retention:
        request.has_result = True
        request.defaults.result_retention.FromTimedelta(result_retention)
    return shared.client.call(request, v1.JoinBusResponse, idempotent=True).subscription


def _through_outages[T](action: Callable[[], T]) -> T:
    while True:
        try:
            return action()
        except QuorateError as error:
            if not (error.retryable or error.maybe_executed):
                raise
            logger().warning("Celery waits for the cluster: %s", error)
        time.sleep(_OUTAGE_PAUSE_SECONDS)


class _QoS(virtual.QoS):
    """Settles deliveries. Kombu's own class would requeue a task by publishing a copy."""

    def __init__(self, channel: virtual.Channel, prefetch_count: int = 0) -> None:
        super().__init__(channel, prefetch_count)
        self.deliveries: dict[str, Delivery] = {}

    def ack(self, delivery_tag: str) -> None:
        # Celery settles in the thread that collects all results, so this doesn't wait. Closing does.
        if delivery := self.deliveries.pop(delivery_tag, None):
            delivery._settle("ack")

    def reject(self, delivery_tag: str, requeue: bool = False) -> None:
        if delivery := self.deliveries.pop(delivery_tag, None):
            delivery._settle("nack" if requeue else "dead_letter", "Celery has rejected the task")


class _Channel(virtual.Channel):
    QoS = _QoS
    qos: _QoS

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._events = connection.events
        settings: Any = connection.client
        self._shared = _open(settings.hostname, settings.transport_options)
        self._url, self._has_bindings = settings.hostname, False
        self._subscribers: dict[str, tuple[Subscriber, threading.Thread]] = {}
        # Running tasks still need the leases of a cancelled consumer.
        self._cancelled: list[tuple[Subscriber, threading.Thread]] = []

    def basic_publish(self, message: Any, exchange: str, routing_key: str, **options: Any) -> Any:
        # Kombu would silently drop a broadcast, and a task that reaches no queue.
        if exchange:
            self._bind_queues()
            if self.typeof(exchange).type == "fanout":
                raise NotImplementedError(
                    "Quorate's transport has no broadcasts, which revoke, inspect and control need"
                )
            if "task" in message["headers"] and not self._lookup(exchange, routing_key):
                raise QueueNotFound(
                    f"no queue in task_queues has the exchange {exchange!r} and the key {routing_key!r}"
                )
        return super().basic_publish(message, exchange, routing_key, **options)

    def _bind_queues(self) -> None:
        """Each connection keeps its own bindings, so a sender doesn't know those that workers have declared."""
        if self._has_bindings:
            return
        # `current_app` won't do, because only the thread that has created an application knows it.
        for app in list(_get_active_apps()):
            if (app.conf.broker_write_url or "").rstrip("/") == self._url.rstrip("/"):
                for queue in list(app.amqp.queues.values()):
                    queue.declare(channel=self)
        self._has_bindings = True

    def _put(self, queue: str, message: dict[str, Any], **_: Any) -> None:
        # The broker holds a task until it is due, so that it doesn't take up a worker's prefetch count.
        eta = message["headers"].get("eta")
        due = datetime.fromisoformat(eta) if eta else None
        try:
            self._shared.bus.submit_task(
                _task_name(queue),
                # Kombu's JSON has its own forms for dates and the like, which a header may hold.
                json.loads(kombu_json.dumps(message)),
                priority=self._get_message_priority(message),
                delay=due if due and due.tzinfo else None,
            )
        except QuorateError as error:
            raise OperationalError(str(error)) from error

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], object], consumer_tag: str, **options: Any
    ) -> None:
        def deliver(delivery_tag: str) -> None:
            # Closing returns the deliveries of a cancelled consumer.
            if consumer_tag in self._subscribers and (message := self._message_of(delivery_tag)):
                if no_ack:
                    self.qos.ack(delivery_tag)
                callback(message)

        def join() -> str:
            # Celery's signal handlers only set a flag, and a worker that waits for the cluster must be able to stop.
            maybe_shutdown()
            return _join(self._shared, queue)

        subscriber = self._shared.client.subscriber(
            _through_outages(join),
            outstanding_messages=min(self.qos.prefetch_count or _PREFETCH_MAX, _PREFETCH_MAX),
            extend_for=_EXTEND_SECONDS,
        )
        thread = threading.Thread(target=self._receive, args=(subscriber, deliver), daemon=True)
        self._subscribers[consumer_tag] = subscriber, thread
        thread.start()

    def _receive(self, subscriber: Subscriber, deliver: Callable[[str], None]) -> None:
        """Hands deliveries and failures to the thread that calls `drain_events`."""
        try:
            for delivery in subscriber:
                # The sender's tag won't do, because a redelivery can reach the worker that has the first delivery.
                self.qos.deliveries[delivery_tag := uuid.uuid4().hex] = delivery
                self._events.put(partial(deliver, delivery_tag))
        except QuorateError as error:
            self._events.put(error)

    def _message_of(self, delivery_tag: str) -> virtual.Message | None:
        delivery = self.qos.deliveries[delivery_tag]
        try:
            payload = kombu_json.loads(delivery.data)
            payload["properties"]["delivery_tag"] = delivery_tag
            payload["properties"]["delivery_info"]["redelivered"] = delivery.attempt > 1
            return self.Message(payload, channel=self)
        except ValueError, TypeError, KeyError, AttributeError:
            logger().exception("message %s isn't one of Celery's", delivery.message_id)
            self.qos.reject(delivery_tag)
            return None

    def basic_cancel(self, consumer_tag: str) -> None:
        if consumer := self._subscribers.pop(consumer_tag, None):
            consumer[0].stop()
            self._cancelled.append(consumer)

    def _purge(self, queue: str) -> int:
        subscriptions, name = self._shared.client.subscriptions, _join(self._shared, queue)
        backlog = sum(partition.backlog_messages for partition in subscriptions.get(name).partition_status)
        subscriptions.seek(name, "latest", force=True)
        return backlog

    def close(self) -> None:
        """Returns the tasks that haven't been settled, without counting an attempt."""
        for consumer_tag in list(self._subscribers):
            self.basic_cancel(consumer_tag)
        for _, thread in self._cancelled:
            thread.join()
        while self.qos.deliveries:
            self.qos.deliveries.popitem()[1]._settle("release")
        while self._cancelled:
            self._cancelled.pop()[0].close()
        super().close()


class Transport(virtual.Transport):
    """Kombu's transport. Each queue is the task `celery-QUEUE` of the bus, and a publish waits until it is stored."""

    Channel = _Channel
    can_parse_url = True
    driver_type = driver_name = "quorate"

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        # The subscribers' prefetch counts limit its length.
        self.events: SimpleQueue[Callable[[], None] | QuorateError] = SimpleQueue()

    def driver_version(self) -> str:
        return __version__

    def drain_events(self, connection: object, timeout: float | None = None, **_: Any) -> None:
        try:
            event = self.events.get(timeout=timeout)
        except Empty:
            raise TimeoutError from None
        # A subscriber waits out outages by itself, so reconnecting wouldn't fix this error.
        if isinstance(event, QuorateError):
            raise event
        event()


class Backend(KeyValueStoreBackend):
    """Keeps results in the bus's store. `result_expires` is the retention of a store that this backend creates.

    With another broker, name the bus here: `result_backend = "quorate.celery:Backend+quorate://shop"`.
    """

    supports_autoexpire = True

    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        super().__init__(app, url=url, **options)
        self.url = url

    @property
    def _shared(self) -> SharedBus:
        conf = self.app.conf
        if self.url:
            return _open(self.url, conf.result_backend_transport_options)
        return _open(conf.broker_url, conf.broker_transport_options)

    def get(self, key: bytes) -> bytes | None:
        try:
            entry = self._shared.results.get(key.decode())
        except QuorateError as error:
            if error.reason == "TOPIC_NOT_FOUND":
                return None
            raise
        return entry.data if entry else None

    def mget(self, keys: Iterable[bytes]) -> list[bytes | None]:
        return [self.get(key) for key in keys]

    def set(self, key: bytes, value: str | bytes) -> None:
        try:
            self._shared.results.put(key.decode(), value)
        except QuorateError as error:
            if error.reason != "TOPIC_NOT_FOUND":
                raise
            retention = timedelta(seconds=self.expires) if self.expires else _FOREVER
            _join(self._shared, self.app.conf.task_default_queue, retention)
            self._shared.results.put(key.decode(), value)

    def delete(self, key: bytes) -> None:
        if self.get(key) is not None:
            self._shared.results.delete(key.decode())

    def _store_result(self, *args: Any, **options: Any) -> Any:
        """Celery acknowledges a task even if this fails, so an outage must not lose the result."""
        store = super()._store_result
        return _through_outages(lambda: store(*args, **options))
