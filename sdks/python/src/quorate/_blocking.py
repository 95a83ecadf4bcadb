"""The blocking client. Each method takes its signature and its docstring from the asyncio method that it wraps."""

from collections.abc import Callable, Sequence
from functools import cached_property

from ._client import AsyncClient
from ._credentials import FilePath, Tls
from ._envelope import Opener
from ._keyring import KeyService
from ._publisher import Publisher
from ._sync import _blocking, _Context, _factory, wait
lazy from ._admin import Subscriptions, Topics
lazy from ._blobs import Blobs
lazy from ._bus import Bus
lazy from ._message_status import Messages
lazy from ._reader import Reader
lazy from ._requests import Replier
lazy from ._schedules import Schedules
lazy from ._schemas import Schemas
lazy from ._store import Store
lazy from ._streams import Streams
lazy from ._subscriber import Subscriber
lazy from ._transaction import Transaction


class Client(_Context[AsyncClient]):
    """A blocking connection to a cluster, which threads can share. Close it, or use `with`.

    It has the arguments and methods of `AsyncClient`. In a forked child, it makes connections of its own.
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
        self._inner._core.blocking = True

    @cached_property
    def topics(self) -> Topics:
        return Topics(self._inner.topics)

    @cached_property
    def subscriptions(self) -> Subscriptions:
        return Subscriptions(self._inner.subscriptions)

    @cached_property
    def schemas(self) -> Schemas:
        return Schemas(self._inner.schemas)

    @cached_property
    def schedules(self) -> Schedules:
        return Schedules(self._inner.schedules)

    @cached_property
    def messages(self) -> Messages:
        return Messages(self._inner.messages)

    @cached_property
    def blobs(self) -> Blobs:
        return Blobs(self._inner.blobs)

    publish = _blocking(AsyncClient.publish)
    publisher = _factory(AsyncClient.publisher, Publisher)
    # The lambdas put off the import of each class until its first use.
    subscriber = _factory(AsyncClient.subscriber, lambda inner: Subscriber(inner))
    reader = _factory(AsyncClient.reader, lambda inner: Reader(inner))
    request = _blocking(AsyncClient.request)
    gather = _blocking(AsyncClient.gather)
    replier = _factory(AsyncClient.replier, lambda inner: Replier(inner))
    transaction = _factory(AsyncClient.transaction, lambda inner: Transaction(inner))
    decide = _blocking(AsyncClient.decide)
    streams = _factory(AsyncClient.streams, lambda inner: Streams(inner))
    store = _factory(AsyncClient.store, lambda inner: Store(inner))
    bus = _factory(AsyncClient.bus, lambda inner: Bus(inner))
    call = _blocking(AsyncClient.call)
    close = _blocking(AsyncClient.close)

    def projection(
        self,
        name: str,
        topic: str,
        *,
        keyring: KeyService | Opener | None = None,
        reconnect_timeout: float | None = None,
    ) -> Subscriber:
        """Returns a subscriber that feeds a read model with a topic's events; see `AsyncClient.projection`."""
        return Subscriber(
            wait(self._inner.projection(name, topic, keyring=keyring, reconnect_timeout=reconnect_timeout))
        )
