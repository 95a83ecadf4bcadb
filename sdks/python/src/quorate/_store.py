"""Key-value stores: the last message of each key, in a topic that is keyed and compacted."""

import math
from collections.abc import AsyncIterator, Callable, Iterator

from . import _core
from ._errors import check_range
from ._payload import to_bytes
from ._sync import _blocking, _factory, _Wrapper
from ._watch import AsyncWatch, Entry, Watch

PAGE_SIZE_MAX = 1_000


class AsyncStore:
    """A key-value store. From `client.store`; `client.topics.create_store` creates one.

    A key is text of 1 to 1,024 bytes. Its revision is the id of the message that set its value, or "none" if it has
    no value. Gets, puts and deletes are linearizable. `TOPIC_NOT_KEYED`: the topic isn't a store.
    """

    def __init__(self, core: _core.Client, name: str, adopt: Callable[[AsyncWatch], AsyncWatch]) -> None:
        self._store, self._adopt = _core.Store(core, name), adopt

    async def get(self, key: str) -> Entry | None:
        """Returns a key's entry, or `None` if the key has no value."""
        fields = await self._store.get(key)
        return Entry(*fields) if fields else None

    async def put(self, key: str, value: object, *, expected: str = "any") -> str:
        """Sets a key's value, and returns its new revision. Retries never put twice.

        Bytes are stored as they are, a `str` as UTF-8, and anything else as JSON. For a compare-and-set, `expected` is
        a revision, or "none" for a key without a value. `VERSION_MISMATCH`: another writer came first, and the error's
        `metadata["version"]` is the key's revision.
        """
        return await self._store.put(key, to_bytes(value), _checked(expected))

    async def delete(self, key: str, *, expected: str = "any") -> None:
        """Removes a key's value. It succeeds also if there is none, unless a revision is `expected` as in `put`."""
        await self._store.delete(key, _checked(expected))

    async def list(
        self, prefix: str = "", *, keys_only: bool = False, page_size: int = PAGE_SIZE_MAX, by_revision: bool = False
    ) -> AsyncIterator[Entry]:
        """Iterates over the entries whose keys begin with `prefix`, by default unsorted.

        It fetches up to `page_size` entries at a time, 1 to 1,000. With `keys_only`, their data is empty. Each key
        appears once, unless a leader changes in a cluster with encrypted directories.

        With `by_revision`, the entries come by partition, and in each the oldest revision comes first. Such a list
        reads the store's whole log, and a key that is put meanwhile may appear again.
        """
        entries = self._list(prefix, keys_only, page_size, by_revision)
        while fields := await entries.next():
            yield Entry(*fields)

    def watch(self, prefix: str = "", *, only_new: bool = False, reconnect_timeout: float | None = None) -> AsyncWatch:
        """Returns a watch of the keys that begin with `prefix`.

        Args:
            only_new: Leaves out the changes before the watch's start, so it begins with `CaughtUp`.
            reconnect_timeout: How long the watch tries to reconnect before it fails. By default, it waits out any
                outage.
        """
        if reconnect_timeout is not None:
            check_range("reconnect_timeout", reconnect_timeout, 0, math.inf)
        return self._adopt(AsyncWatch(self._store.watch(prefix, bool(only_new), reconnect_timeout)))

    def _list(self, prefix: str, keys_only: bool, page_size: int, by_revision: bool) -> _core.Changes[_core.Entry]:
        check_range("page_size", page_size, 1, PAGE_SIZE_MAX)
        return self._store.list(prefix, bool(keys_only), page_size, bool(by_revision))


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
        entries = self._inner._list(prefix, keys_only, page_size, by_revision)
        while fields := entries.next().wait():
            yield Entry(*fields)


def _checked(expected: str) -> str:
    if not expected:
        raise ValueError(f"expected is {expected!r}; it must be a revision, 'none' or 'any'")
    return expected
