"""The blocking client. Each method takes its signature and its docstring from the asyncio method that it wraps."""

from collections.abc import Callable, Sequence

from ._admin import Subscriptions, Topics
from ._blobs import Blobs
from ._bus import Bus
from ._client import AsyncClient
from ._credentials import FilePath, Tls
from ._envelope import Opener
from ._keyring import KeyService
from ._message_status import Messages
from ._publisher import Publisher
from ._reader import Reader
from ._requests import Replier
from ._schedules import Schedules
from ._schemas import Schemas
from ._store import Store
from ._streams import Streams
from ._subscriber import Subscriber
from ._sync import _blocking, _Context, _factory, wait
from ._transaction import Transaction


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
    close = _blocking(AsyncClient.close)

    def projection(
        self, name: str, topic: str, *, keyring: KeyService | Opener | None = None, reconnect_timeout: float = 60
    ) -> Subscriber:
        """Returns a subscriber that feeds a read model with a topic's events; see `AsyncClient.projection`."""
        return Subscriber(
            wait(self._inner.projection(name, topic, keyring=keyring, reconnect_timeout=reconnect_timeout))
        )
