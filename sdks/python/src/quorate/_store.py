"""Key-value stores: the last message of each key, in a topic that is keyed and compacted."""

from collections.abc import AsyncIterator, Callable, Sequence

from . import v1
from ._admin import request_id
from ._cluster import Cluster
from ._errors import QuorateError, check_range
from ._payload import to_bytes
from ._watch import AsyncWatch, Entry, Follower

PAGE_SIZE_MAX = 1_000


class AsyncStore:
    """A key-value store. From `client.store`; `client.topics.create_store` creates one.

    A key is text of 1 to 1,024 bytes. Its revision is the id of the message that set its value, or "none" if it has
    no value. Gets, puts and deletes are linearizable. `TOPIC_NOT_KEYED`: the topic isn't a store.
    """

    def __init__(self, cluster: Cluster, name: str, adopt: Callable[[AsyncWatch], AsyncWatch]) -> None:
        self._cluster, self._name, self._adopt = cluster, name, adopt

    async def get(self, key: str) -> Entry | None:
        """Returns a key's entry, or `None` if the key has no value."""
        request = v1.GetValueRequest(store=self._name, key=key)
        leader = self._cluster.leader_of_key(self._name, request.key)
        try:
            return Entry((await self._cluster.call(request, v1.GetValueResponse, prefer=leader)).entry)
        except QuorateError as error:
            if error.reason != "VALUE_NOT_FOUND":
                raise
            return None

    async def put(self, key: str, value: object, *, expected: str = "any") -> str:
        """Sets a key's value, and returns its new revision. Retries never put twice.

        Bytes are stored as they are, a `str` as UTF-8, and anything else as JSON. For a compare-and-set, `expected` is
        a revision, or "none" for a key without a value. `VERSION_MISMATCH`: another writer came first, and the error's
        `metadata["version"]` is the key's revision.
        """
        request = v1.PutValueRequest(
            store=self._name,
            key=key,
            value=to_bytes(value),
            expected_revision=_checked(expected),
            request_id=request_id(),
        )
        return (await self._write(request, v1.PutValueResponse)).revision

    async def delete(self, key: str, *, expected: str = "any") -> None:
        """Removes a key's value. It succeeds also if there is none, unless a revision is `expected` as in `put`."""
        request = v1.DeleteValueRequest(
            store=self._name, key=key, expected_revision=_checked(expected), request_id=request_id()
        )
        await self._write(request, v1.DeleteValueResponse)

    async def list(
        self, prefix: str = "", *, keys_only: bool = False, page_size: int = PAGE_SIZE_MAX, by_revision: bool = False
    ) -> AsyncIterator[Entry]:
        """Iterates over the entries whose keys begin with `prefix`, by default unsorted.

        It fetches up to `page_size` entries at a time, 1 to 1,000. With `keys_only`, their data is empty. Each key
        appears once, unless a leader changes in a cluster with encrypted directories.

        With `by_revision`, the entries come by partition, and in each the oldest revision comes first. Such a list
        reads the store's whole log, and a key that is put meanwhile may appear again.
        """
        token: str | None = ""
        while token is not None:
            entries, token = await self._page(prefix, keys_only, page_size, by_revision, token)
            for entry in entries:
                yield entry

    def watch(self, prefix: str = "", *, only_new: bool = False, reconnect_timeout: float = 60) -> AsyncWatch:
        """Returns a watch of the keys that begin with `prefix`.

        Args:
            only_new: Leaves out the changes before the watch's start, so it begins with `CaughtUp`.
            reconnect_timeout: How long the watch tries to reconnect before it fails. With `math.inf`, it waits out any
                outage.
        """
        request = v1.WatchValuesRequest(store=self._name, prefix=prefix, only_new=only_new)
        return self._adopt(AsyncWatch(Follower(self._cluster, request, reconnect_timeout)))

    async def _page(
        self, prefix: str, keys_only: bool, page_size: int, by_revision: bool, token: str
    ) -> tuple[Sequence[Entry], str | None]:
        """Returns a page, which may be empty, and the token of the next one if there is one."""
        check_range("page_size", page_size, 1, PAGE_SIZE_MAX)
        request = v1.ListValuesRequest(
            store=self._name,
            prefix=prefix,
            page_size=page_size,
            page_token=token,
            keys_only=keys_only,
            by_revision=by_revision,
        )
        page = await self._cluster.call(request, v1.ListValuesResponse)
        return [Entry(wire) for wire in page.entries], page.next_page_token or None

    async def _write[M: (v1.PutValueResponse, v1.DeleteValueResponse)](
        self, request: v1.PutValueRequest | v1.DeleteValueRequest, response_type: type[M]
    ) -> M:
        leader = self._cluster.leader_of_key(self._name, request.key)
        try:
            return await self._cluster.call(request, response_type, prefer=leader)
        except QuorateError as error:
            # The broker would have recognised the request id of a lost attempt that succeeded.
            error.maybe_executed &= error.reason != "VERSION_MISMATCH"
            raise


def _checked(expected: str) -> str:
    """Refuses `None` and "", which the broker would take for no condition."""
    if not expected:
        raise ValueError(f"expected is {expected!r}; it must be a revision, 'none' or 'any'")
    return expected
