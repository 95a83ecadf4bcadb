"""The blocking client. It runs the asyncio client on an event loop in a background thread.

Each method takes its signature and its documentation from the asyncio method that it wraps.
"""

import asyncio
import concurrent.futures
import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any, Concatenate, Self, Unpack

from ._admin import AsyncSubscriptions, AsyncTopics
from ._blobs import AsyncBlobs
from ._bus import AsyncBus
from ._client import AsyncClient
from ._cluster import Cluster
from ._credentials import FilePath, Tls
from ._delivery import AsyncDelivery
from ._envelope import Opener
from ._keyring import KeyService
from ._loop_thread import finish_at_exit, submit
from ._message import MessageOptions, ReceivedMessage
from ._message_status import AsyncMessages
from ._publisher import AsyncPublisher, Published
from ._reader import AsyncReader
from ._requests import AsyncReplier, Request
from ._schedules import AsyncSchedules
from ._schemas import AsyncSchemas
from ._signals import stop_on_signal
from ._store import PAGE_SIZE_MAX, AsyncStore
from ._streams import Aggregate, AsyncStreams
from ._subscribe_stream import Settled
from ._subscriber import AsyncSubscriber
from ._transaction import AsyncTransaction
from ._watch import AsyncWatch, Change, Entry


def _wait[T](work: Awaitable[T]) -> T:
    future = submit(work)
    try:
        return future.result()
    finally:
        future.cancel()


def _on_loop[T](function: Callable[[], T]) -> T:
    async def call() -> T:
        return function()

    return _wait(call())


async def _next[T](iterator: AsyncIterator[T]) -> T | None:
    return await anext(iterator, None)


def _run_until_signal(work: Coroutine[Any, Any, None], stop: Callable[[], None]) -> None:
    with stop_on_signal(stop):
        future = submit(work)
        try:
            # Python runs a signal handler only when the main thread wakes, and the signal may reach another thread.
            while not concurrent.futures.wait([future], timeout=0.2).done:
                pass
            future.result()
        finally:
            future.cancel()


def _blocking[**P, T](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return _wait(method(self._inner, *args, **kwargs))

    return call


def _forward[**P, T](method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    return _factory(method, lambda result: result)


def _factory[**P, T, W](
    method: Callable[Concatenate[Any, P], T], wrap: Callable[[T], W]
) -> Callable[Concatenate[Any, P], W]:
    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> W:
        return wrap(_on_loop(lambda: finish_at_exit(method(self._inner, *args, **kwargs))))

    return call


def _closing(method: Callable[[Any], Coroutine[Any, Any, None]]) -> Callable[[Any], None]:
    """Like `_blocking`, but does nothing in a forked child, which also inherits its parent's clean-up code."""

    @functools.wraps(method)
    def call(self: Any, /) -> None:
        if not self._cluster.is_inherited():
            _wait(method(self._inner))

    return call


class _Wrapper[T]:
    def __init__(self, inner: T) -> None:
        self._wrapped = inner
        self._cluster: Cluster = vars(inner)["_cluster"]

    @property
    def _inner(self) -> T:
        self._cluster.refuse_inherited()
        return self._wrapped


class _Context[C: AbstractAsyncContextManager[Any, None]](_Wrapper[C]):
    def __enter__(self) -> Self:
        _wait(self._inner.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if not self._cluster.is_inherited():
            _wait(self._inner.__aexit__(kind, error, traceback))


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


class Schemas(_Wrapper[AsyncSchemas]):
    __doc__ = AsyncSchemas.__doc__
    put = _blocking(AsyncSchemas.put)
    check = _blocking(AsyncSchemas.check)
    get = _blocking(AsyncSchemas.get)
    list = _blocking(AsyncSchemas.list)
    delete = _blocking(AsyncSchemas.delete)
    set_for_topic = _blocking(AsyncSchemas.set_for_topic)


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


class Schedules(_Wrapper[AsyncSchedules]):
    __doc__ = AsyncSchedules.__doc__
    put = _blocking(AsyncSchedules.put)
    create = _blocking(AsyncSchedules.create)
    preview = _blocking(AsyncSchedules.preview)
    get = _blocking(AsyncSchedules.get)
    list = _blocking(AsyncSchedules.list)
    pause = _blocking(AsyncSchedules.pause)
    resume = _blocking(AsyncSchedules.resume)
    run = _blocking(AsyncSchedules.run)
    delete = _blocking(AsyncSchedules.delete)


class Messages(_Wrapper[AsyncMessages]):
    __doc__ = AsyncMessages.__doc__
    status = _blocking(AsyncMessages.status)
    wait = _blocking(AsyncMessages.wait)
    cancel = _blocking(AsyncMessages.cancel)
    list_by_state = _blocking(AsyncMessages.list_by_state)


class Blobs(_Wrapper[AsyncBlobs]):
    __doc__ = AsyncBlobs.__doc__
    publish = _blocking(AsyncBlobs.publish)
    read = _blocking(AsyncBlobs.read)


class Publisher(_Context[AsyncPublisher]):
    __doc__ = AsyncPublisher.__doc__
    publish = _blocking(AsyncPublisher.publish)
    resume_keys = _forward(AsyncPublisher.resume_keys)
    flush = _blocking(AsyncPublisher.flush)
    close = _closing(AsyncPublisher.close)

    def send(self, data: object, **options: Unpack[MessageOptions]) -> concurrent.futures.Future[Published]:
        """Queues a message, and returns a future of its outcome. Waits only while the buffer is full."""
        receipt: concurrent.futures.Future[Published] = concurrent.futures.Future()
        receipt.set_running_or_notify_cancel()

        def resolve(outcome: asyncio.Future[Published]) -> None:
            if error := outcome.exception():
                receipt.set_exception(error)
            else:
                receipt.set_result(outcome.result())

        async def send() -> None:
            (await self._inner.send(data, **options)).add_done_callback(resolve)

        _wait(send())
        return receipt


class Delivery(ReceivedMessage):
    __doc__ = AsyncDelivery.__doc__

    def __init__(self, inner: AsyncDelivery) -> None:
        vars(self).update(vars(inner))
        self.attempt, self.last_error, self._inner = inner.attempt, inner.last_error, inner

    @property
    def lease_lost(self) -> bool:
        """True if another worker may get the message. Before a time limit, a redelivery to `run` makes it false."""
        return self._inner.lease_lost

    ack = _blocking(AsyncDelivery.ack)
    nack = _blocking(AsyncDelivery.nack)
    dead_letter = _blocking(AsyncDelivery.dead_letter)
    release = _blocking(AsyncDelivery.release)


class Subscriber(_Context[AsyncSubscriber]):
    __doc__ = AsyncSubscriber.__doc__
    start = _blocking(AsyncSubscriber.start)
    stop = _forward(AsyncSubscriber.stop)
    close = _closing(AsyncSubscriber.close)

    def run(
        self,
        handler: Callable[[Delivery], object],
        concurrency: int = 8,
        *,
        timeout: float | None = None,
        spare_slots: int = 0,
        isolation_timeout: float | None = None,
    ) -> None:
        """Calls `handler` for each message, in up to `concurrency` threads, until `stop`, Ctrl-C or SIGTERM.

        A return acknowledges the message, and an exception nacks it, unless the handler has settled it. In an ordered
        subscription, each key has one handler at a time. A message that the keyring can't open is nacked without a
        call. The subscriber is closed at the end. `AsyncSubscriber.run` describes the other arguments.
        """
        work = self._inner.run(
            lambda delivery: handler(Delivery(delivery)),
            concurrency,
            timeout=timeout,
            spare_slots=spare_slots,
            isolation_timeout=isolation_timeout,
        )
        _run_until_signal(work, self.stop)

    def fetch(self, n: int, timeout: float) -> list[Delivery]:
        """Returns up to `n` deliveries as soon as there are any; see `AsyncSubscriber.fetch`."""
        return [Delivery(delivery) for delivery in _wait(self._inner.fetch(n, timeout))]

    def ack(self, deliveries: Iterable[Delivery]) -> list[Settled]:
        """Acknowledges those of the deliveries that aren't settled yet, and waits for all outcomes at once."""
        return _wait(self._inner.ack([delivery._inner for delivery in deliveries]))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Delivery:
        if delivery := _wait(_next(self._inner)):
            return Delivery(delivery)
        raise StopIteration


class Reader(_Context[AsyncReader]):
    __doc__ = AsyncReader.__doc__
    start = _blocking(AsyncReader.start)
    close = _closing(AsyncReader.close)

    @property
    def positions(self) -> dict[int, int]:
        """The next offset of each partition. To resume, give it to a new reader with the same `start`."""
        return self._inner.positions

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> ReceivedMessage:
        if message := _wait(_next(self._inner)):
            return message
        raise StopIteration


class Replier(_Wrapper[AsyncReplier]):
    __doc__ = AsyncReplier.__doc__
    start = _blocking(AsyncReplier.start)
    stop = _forward(AsyncReplier.stop)
    close = _closing(AsyncReplier.close)

    def run(self, handler: Callable[[Request], object], concurrency: int = 16) -> None:
        """Like `start`, but returns only after `stop`, Ctrl-C or SIGTERM, and closes the replier."""
        _run_until_signal(self._inner.run(handler, concurrency), self.stop)


class Transaction(_Context[AsyncTransaction]):
    __doc__ = AsyncTransaction.__doc__
    publish = _forward(AsyncTransaction.publish)
    commit = _blocking(AsyncTransaction.commit)
    hold = _blocking(AsyncTransaction.hold)

    def ack(self, delivery: Delivery) -> None:
        """Adds a delivery to acknowledge. All must belong to one subscription and one partition."""
        self._inner.ack(delivery._inner)


class Streams(_Wrapper[AsyncStreams]):
    __doc__ = AsyncStreams.__doc__
    append = _blocking(AsyncStreams.append)
    read = _blocking(AsyncStreams.read)
    last = _blocking(AsyncStreams.last)
    snapshot = _blocking(AsyncStreams.snapshot)
    snapshot_checked = _blocking(AsyncStreams.snapshot_checked)
    delete = _blocking(AsyncStreams.delete)

    def load[A: Aggregate](self, key: str, kind: type[A]) -> tuple[A, str]:
        """Returns an `Aggregate` and the stream's version; see `AsyncStreams.load`. `apply` must not block."""
        return _wait(self._inner.load(key, kind))


class Watch(_Context[AsyncWatch]):
    __doc__ = AsyncWatch.__doc__
    start = _blocking(AsyncWatch.start)
    close = _closing(AsyncWatch.close)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        if change := _wait(_next(self._inner)):
            return change
        raise StopIteration


class Store(_Wrapper[AsyncStore]):
    __doc__ = AsyncStore.__doc__
    get = _blocking(AsyncStore.get)
    put = _blocking(AsyncStore.put)
    delete = _blocking(AsyncStore.delete)
    watch = _factory(AsyncStore.watch, Watch)

    def list(
        self, prefix: str = "", *, keys_only: bool = False, page_size: int = PAGE_SIZE_MAX, by_revision: bool = False
    ) -> Iterator[Entry]:
        """Iterates over the entries whose keys begin with `prefix`, a page at a time; see `AsyncStore.list`."""
        token: str | None = ""
        while token is not None:
            entries, token = _wait(self._inner._page(prefix, keys_only, page_size, by_revision, token))
            yield from entries


class Bus(_Context[AsyncBus]):
    __doc__ = AsyncBus.__doc__
    register_request_handler = _forward(AsyncBus.register_request_handler)
    register_event_handler = _forward(AsyncBus.register_event_handler)
    register_task_handler = _forward(AsyncBus.register_task_handler)
    register_action_handler = _forward(AsyncBus.register_action_handler)
    register_compensate_handler = _forward(AsyncBus.register_compensate_handler)
    create_saga = _forward(AsyncBus.create_saga)
    start_saga = _blocking(AsyncBus.start_saga)
    execute_saga = _blocking(AsyncBus.execute_saga)
    get_saga = _blocking(AsyncBus.get_saga)
    list_sagas = _blocking(AsyncBus.list_sagas)
    retry_saga = _blocking(AsyncBus.retry_saga)
    skip_saga_step = _blocking(AsyncBus.skip_saga_step)
    send_request = _blocking(AsyncBus.send_request)
    publish_event = _blocking(AsyncBus.publish_event)
    submit_task = _blocking(AsyncBus.submit_task)
    schedule_task = _blocking(AsyncBus.schedule_task)
    task_status = _blocking(AsyncBus.task_status)
    wait_for_task = _blocking(AsyncBus.wait_for_task)
    cancel_task = _blocking(AsyncBus.cancel_task)
    start = _blocking(AsyncBus.start)
    stop = _forward(AsyncBus.stop)
    close = _closing(AsyncBus.close)

    def run(self) -> None:
        """Starts the handlers, runs until `stop`, Ctrl-C or SIGTERM, and closes the bus."""
        _run_until_signal(self._inner.run(), self.stop)


class Client(_Context[AsyncClient]):
    """A blocking connection to a cluster, which threads can share. Close it, or use `with`.

    It has the arguments and methods of `AsyncClient`. A forked process needs a client of its own.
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
        super().__init__(
            AsyncClient(servers, key=key, key_file=key_file, tls=tls, timeout=timeout, consumer_name=consumer_name)
        )
        self.topics = Topics(self._inner.topics)
        self.subscriptions = Subscriptions(self._inner.subscriptions)
        self.schemas = Schemas(self._inner.schemas)
        self.schedules = Schedules(self._inner.schedules)
        self.messages = Messages(self._inner.messages)
        self.blobs = Blobs(self._inner.blobs)

    publish = _blocking(AsyncClient.publish)
    publisher = _factory(AsyncClient.publisher, Publisher)
    subscriber = _factory(AsyncClient.subscriber, Subscriber)
    reader = _factory(AsyncClient.reader, Reader)
    request = _blocking(AsyncClient.request)
    gather = _blocking(AsyncClient.gather)
    replier = _factory(AsyncClient.replier, Replier)
    transaction = _factory(AsyncClient.transaction, Transaction)
    decide = _blocking(AsyncClient.decide)
    streams = _factory(AsyncClient.streams, Streams)
    store = _factory(AsyncClient.store, Store)
    bus = _factory(AsyncClient.bus, Bus)
    call = _blocking(AsyncClient.call)
    close = _closing(AsyncClient.close)

    def projection(
        self, name: str, topic: str, *, keyring: KeyService | Opener | None = None, reconnect_timeout: float = 60
    ) -> Subscriber:
        """Returns a subscriber that feeds a read model with a topic's events; see `AsyncClient.projection`."""
        inner = _wait(self._inner.projection(name, topic, keyring=keyring, reconnect_timeout=reconnect_timeout))
        return Subscriber(_on_loop(lambda: finish_at_exit(inner)))
