"""Key-value stores and their watches."""

import asyncio
import gc
import itertools
import os
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import grpc
import pytest
from proxy import RefusalError, proxies
from waiting import TIMEOUT, fails, on_event_loop, until

from quorate import (
    AsyncClient,
    CaughtUp,
    Change,
    Client,
    Compaction,
    Deleted,
    Entry,
    QuorateError,
    Reset,
    Store,
    v1,
)
from quorate.testing import DevCluster
from quorate.v1.key_value_pb2_grpc import KeyValueServiceStub


@dataclass
class Limit:
    requests: int


@pytest.fixture
def store(client: Client) -> Store:
    client.topics.create_store("settings", partitions=3)
    return client.store("settings")


def entry(store: Store, key: str) -> Entry:
    found = store.get(key)
    assert found
    return found


def plain(change: Change) -> object:
    return (change.key, change.text) if isinstance(change, Entry) else change


def until_caught_up(watch: Iterator[Change]) -> list[object]:
    return [plain(change) for change in itertools.takewhile(lambda it: it != CaughtUp(), watch)]


def test_a_value_is_put_read_and_deleted(store: Store) -> None:
    assert store.get("limits/ü") is None
    revision = store.put("limits/ü", Limit(5))
    found = entry(store, "limits/ü")
    assert (found.key, found.json(Limit), found.revision) == ("limits/ü", Limit(5), revision)
    assert abs(found.update_time - datetime.now(UTC)) < timedelta(seconds=TIMEOUT)
    store.put("limits/ü", b"")
    assert entry(store, "limits/ü").data == b""
    for _ in range(2):
        store.delete("limits/ü")
        assert store.get("limits/ü") is None


def test_a_store_is_created_only_if_it_is_missing(client: Client) -> None:
    created = client.topics.create_store("settings", if_missing=True, compaction=Compaction(min_lag=5))
    assert (created.keyed, created.compaction.min_lag.seconds) == (True, 5)
    assert client.topics.create_store("settings", if_missing=True).topic_id == created.topic_id
    with fails("TOPIC_EXISTS"):
        client.topics.create_store("settings")
    for name, keyed in (("plain", False), ("keyed", True)):
        client.topics.create(name, keyed=keyed)
        with fails("TOPIC_NOT_KEYED"):
            client.topics.create_store(name, if_missing=True)


def test_a_write_needs_the_expected_revision(store: Store) -> None:
    first = store.put("colour", "red", expected="none")
    second = store.put("colour", "green", expected=first)
    for stale in (first, "none"):
        with fails("VERSION_MISMATCH") as raised:
            store.put("colour", "blue", expected=stale)
        assert raised.value.metadata["version"] == second
        with fails("VERSION_MISMATCH"):
            store.delete("colour", expected=stale)
    store.delete("colour", expected=second)
    with fails("VERSION_MISMATCH") as raised:
        store.put("colour", "blue", expected=second)
    assert raised.value.metadata["version"] == "none"
    store.put("colour", "blue", expected="none")


def test_racing_writers_lose_no_increment(store: Store) -> None:
    def increment(_: int) -> None:
        while True:
            seen = store.get("count")
            try:
                store.put("count", seen.json() + 1 if seen else 1, expected=seen.revision if seen else "none")
                return
            except QuorateError as error:
                assert (error.reason, error.maybe_executed) == ("VERSION_MISMATCH", False)

    with ThreadPoolExecutor(6) as threads:
        list(threads.map(increment, range(30)))
    assert entry(store, "count").json() == 30


def test_a_retry_after_a_lost_response_writes_nothing(store: Store) -> None:
    def lose_first_response(_node: int, method: str, _request: bytes, response: bytes) -> bytes:
        if method in unanswered:
            unanswered.remove(method)
            store.put("colour", f"after {method}")
            raise RefusalError("NO_LEADER")
        return response

    unanswered = {"PutValue", "DeleteValue"}
    with proxies([os.environ["QUORATE_SERVER"]], lose_first_response) as servers, Client(servers) as proxied:
        assert proxied.store("settings").put("colour", "red", expected="none") != entry(store, "colour").revision
        assert entry(store, "colour").text == "after PutValue"
        proxied.store("settings").delete("colour")
        assert entry(store, "colour").text == "after DeleteValue"


@pytest.mark.parametrize("reason", ["COMPACTED_PAST", "OFFSET_OUT_OF_RANGE"])
def test_a_watch_starts_again_if_its_positions_are_refused(store: Store, reason: str) -> None:
    def refuse(_node: int, method: str, _request: bytes, response: bytes) -> bytes:
        if method == "WatchValues" and refusals:
            raise RefusalError(refusals.pop(0))
        return response

    refusals: list[str] = []
    store.put("colour", "red")
    with (
        proxies([os.environ["QUORATE_SERVER"]], refuse) as servers,
        Client(servers) as proxied,
        proxied.store("settings").watch(only_new=True) as watch,
    ):
        assert next(watch) == CaughtUp()
        refusals += ["NO_LEADER", reason, reason]
        store.put("size", "large")
        assert next(watch) == Reset()
        assert set(until_caught_up(watch)) == {("colour", "red"), ("size", "large")}


@on_event_loop
async def test_a_list_has_the_current_values_of_all_pages(store: Store) -> None:
    for number in range(12):
        store.put(f"a/{number % 10}", number)
    store.put("b", "other")
    store.delete("a/5")
    expected = sorted((f"a/{number % 10}", number) for number in range(2, 12) if number != 5)
    for size in (1, 2, 1_000):
        assert sorted((it.key, it.json()) for it in store.list("a/", page_size=size)) == expected
    assert [it.data for it in store.list(keys_only=True)] == [b""] * 10
    assert list(store.list("c")) == []
    async with AsyncClient() as aio:
        assert sorted([(it.key, it.json()) async for it in aio.store("settings").list("a/", page_size=2)]) == expected


@on_event_loop
async def test_a_list_by_revision_has_the_oldest_entries_of_each_partition_first(client: Client, store: Store) -> None:
    revisions = {f"k{number % 20}": store.put(f"k{number % 20}", number) for number in range(25)}
    log = sorted(client.reader("settings", stop_at_end=True), key=lambda it: (it.partition, it.offset))
    expected = [it.ordering_key for it in log if it.message_id in revisions.values()]
    assert len(expected) == 20
    for size in (1_000, 2):
        assert [it.key for it in store.list(page_size=size, by_revision=True)] == expected
    async with AsyncClient() as aio:
        assert [it.key async for it in aio.store("settings").list(page_size=2, by_revision=True)] == expected


def test_wrong_input_is_refused(client: Client, store: Store) -> None:
    store.put("k" * 1024, "longest")
    for key, reason in (("", "INVALID_ARGUMENT"), ("k" * 1025, "INVALID_ORDERING_KEY")):
        with fails(reason):
            store.put(key, "x")
        with fails(reason):
            store.delete(key)
    with fails("INVALID_ARGUMENT"):
        store.get("")
    with fails("MESSAGE_TOO_LARGE"):
        store.put("large", bytes((1 << 20) + 1))
    with fails("INVALID_ARGUMENT"):
        store.put("colour", "red", expected="latest")
    nothing: Any
    for nothing in (None, ""):
        with pytest.raises(ValueError, match="expected is"):
            store.put("colour", "red", expected=nothing)
        with pytest.raises(ValueError, match="expected is"):
            store.delete("colour", expected=nothing)
    for size in (0, 1_001):
        with pytest.raises(ValueError, match="page_size is"):
            list(store.list(page_size=size))
    with pytest.raises(ValueError, match="reconnect_timeout is"):
        store.watch(reconnect_timeout=-1)
    client.topics.create("keyed", keyed=True)
    for name, reason in (("missing", "TOPIC_NOT_FOUND"), ("keyed", "TOPIC_NOT_KEYED")):
        other = client.store(name)
        with fails(reason):
            other.get("colour")
        with fails(reason):
            other.put("colour", "red")
        with fails(reason):
            list(other.list())
        with fails(reason):
            other.watch().start()


def test_a_watch_has_old_changes_and_then_new_ones(store: Store) -> None:
    store.put("a/1", "old")
    store.put("b", "other")
    with store.watch("a/") as watch, store.watch("a/", only_new=True) as new:
        store.put("b", "other again")
        assert until_caught_up(watch) == [("a/1", "old")]
        revision = store.put("a/1", "new")
        store.delete("a/1")
        assert next(new) == CaughtUp()
        for changes in (watch, new):
            put = next(changes)
            assert isinstance(put, Entry) and (put.text, put.revision) == ("new", revision)
            assert next(changes) == Deleted("a/1")
    assert list(watch) == []


def test_a_watch_fails_when_its_store_is_deleted(client: Client, store: Store) -> None:
    with store.watch() as watch:
        assert next(watch) == CaughtUp()
        client.topics.delete("settings")
        client.topics.create_store("settings", partitions=3)
        for _ in range(2):
            with fails("TOPIC_NOT_FOUND"):
                next(watch)


@on_event_loop
async def test_a_watch_ends_when_it_is_dropped_or_its_client_closes(store: Store) -> None:
    async with AsyncClient() as aio:
        dropped, kept = aio.store("settings").watch(), aio.store("settings").watch()
        assert await anext(dropped) == await anext(kept) == CaughtUp()
        reference = weakref.ref(dropped)
        del dropped
        gc.collect()
        assert reference() is None
        # A cancelled wait loses nothing.
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(kept), 0.05)
        store.put("colour", "red")
        assert plain(await anext(kept)) == ("colour", "red")
        waiting = asyncio.ensure_future(anext(kept, None))
    assert await waiting is None


def test_a_watch_that_falls_behind_compaction_is_reset() -> None:
    def has_lost_the_tombstone() -> bool:
        client.topics.compact("settings")
        until(lambda: not client.topics.get("settings").partition_status[0].cleanup.requested)
        return "gone" not in [it.ordering_key for it in client.reader("settings", stop_at_end=True)]

    with DevCluster(1) as cluster, Client(cluster.servers, timeout=TIMEOUT) as client:
        client.topics.create_store("settings", compaction=Compaction(tombstone_retention=0))
        store = client.store("settings")
        store.put("gone", "1")
        with store.watch(only_new=True, reconnect_timeout=TIMEOUT) as watch:
            assert next(watch) == CaughtUp()
            # The watch reconnects only when it is read again.
            cluster.cli("dev", "kill", "all")
            cluster.cli("dev", "restart", "all")
            store.put("kept", "2")
            store.delete("gone")
            store.put("last", "3")
            until(has_lost_the_tombstone)
            assert Reset() in itertools.islice(watch, 2)
            assert until_caught_up(watch) == [("kept", "2"), ("last", "3")]


def test_unread_watches_free_their_connection_and_miss_no_change(client: Client) -> None:
    client.topics.create_store("settings")
    store, keys = client.store("settings"), [str(number) for number in range(20)]
    for key in keys:
        store.put(key, bytes(1_000_000))
    # Together, the watches fill the flow-control window of the connection.
    watches = [store.watch() for _ in range(5)]
    for watch in watches:
        watch.start()
    for key in keys:
        assert len(entry(store, key).data) == 1_000_000
    for watch in watches:
        assert [it.key for it in itertools.islice(watch, len(keys)) if isinstance(it, Entry)] == keys
        assert next(watch) == CaughtUp()
        watch.close()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_can_use_a_store_but_not_its_parents_watch(store: Store) -> None:
    with store.watch() as watch:
        assert next(watch) == CaughtUp()
        if (child := os.fork()) == 0:
            try:
                with pytest.raises(RuntimeError, match="after a fork"):
                    next(watch)
                watch.close()
                store.put("colour", "red")
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        assert plain(next(watch)) == ("colour", "red")


def test_a_reader_continues_before_a_removed_tombstone_only_if_it_began_after_the_removal(client: Client) -> None:
    def keys(reading: Client, positions: dict[int, int] | None = None) -> list[str]:
        return [message.ordering_key for message in reading.reader("settings", stop_at_end=True, positions=positions)]

    def has_lost_the_tombstone() -> bool:
        client.topics.compact("settings")
        until(lambda: not client.topics.get("settings").partition_status[0].cleanup.requested)
        return "gone" not in keys(client)

    def break_at_the_gap(_node: int, method: str, _request: bytes, response: bytes) -> bytes:
        if method == "Read" and v1.ReadResponse.FromString(response).HasField("deleted") and refusals:
            raise RefusalError(refusals.pop())
        return response

    client.topics.create_store("settings", compaction=Compaction(tombstone_retention=0))
    store = client.store("settings")
    store.put("kept", "1")
    store.put("gone", "2")
    store.delete("gone")
    store.put("last", "3")
    until(has_lost_the_tombstone)

    refusals = ["NO_LEADER"]
    with proxies([os.environ["QUORATE_SERVER"]], break_at_the_gap) as servers, Client(servers) as proxied:
        assert (keys(proxied), refusals) == (["kept", "last"], [])
    with fails("COMPACTED_PAST"):
        keys(client, {0: 1})


def test_a_watch_resumes_before_a_removed_tombstone_only_if_it_began_after_the_removal(
    client: Client, quorate_cluster: DevCluster
) -> None:
    def watch(*positions: v1.WatchPosition) -> tuple[v1.WatchPosition, list[str]]:
        """Returns the first position of a watch, and its keys until it has caught up."""
        request = v1.WatchValuesRequest(store="settings", positions=positions)
        with grpc.insecure_channel(quorate_cluster.servers[0]) as channel:
            stub = KeyValueServiceStub(channel)  # type: ignore[no-untyped-call]
            responses = stub.WatchValues(request, timeout=TIMEOUT)
            [first] = next(responses).positions
            keys = []
            for response in responses:
                keys += [change.key for change in response.changes]
                if response.caught_up:
                    break
        return first, keys

    def has_lost_the_tombstone() -> bool:
        client.topics.compact("settings")
        until(lambda: not client.topics.get("settings").partition_status[0].cleanup.requested)
        return "gone" not in [it.ordering_key for it in client.reader("settings", stop_at_end=True)]

    client.topics.create_store("settings", compaction=Compaction(tombstone_retention=0))
    store = client.store("settings")
    store.put("kept", "1")
    store.put("gone", "2")
    before, _ = watch()
    store.delete("gone")
    store.put("last", "3")
    until(has_lost_the_tombstone)
    after, _ = watch()

    assert before.next_offset == after.next_offset and before.compacted_offset < after.compacted_offset
    assert watch(after) == (after, ["kept", "last"])
    with pytest.raises(grpc.RpcError, match="compaction has removed tombstones"):
        watch(before)


@on_event_loop
async def test_a_watch_has_no_gap_and_no_repeat_when_its_node_is_killed() -> None:
    with DevCluster(3) as cluster:
        async with AsyncClient(cluster.servers, timeout=TIMEOUT) as admin:
            await admin.topics.create_store("settings", partitions=3)
            leader = 0
            while not leader:
                leader = (await admin.topics.get("settings")).partition_status[0].leader_node_id
            nodes = (await admin.call(v1.GetClusterRequest(), v1.GetClusterResponse)).cluster.nodes

        # The client is given only the node that will fail, so the watch begins there.
        async with AsyncClient(next(it.address for it in nodes if it.node_id == leader), timeout=TIMEOUT) as client:
            store = client.store("settings")
            started, killed = asyncio.Event(), asyncio.Event()

            async def write(key: str) -> list[str]:
                revisions, remaining = ["none"], 10
                while remaining:
                    revisions.append(await store.put(key, len(revisions), expected=revisions[-1]))
                    remaining -= killed.is_set()
                    if len(revisions) > 5:
                        started.set()
                await store.delete(key, expected=revisions[-1])
                return revisions[1:]

            async def kill() -> None:
                await started.wait()
                await asyncio.to_thread(cluster.cli, "dev", "kill", str(leader))
                killed.set()

            seen: dict[str, list[str]] = {str(number): [] for number in range(9)}
            async with store.watch(reconnect_timeout=TIMEOUT) as watch, asyncio.TaskGroup() as group:
                assert await anext(watch) == CaughtUp()
                writers = {key: group.create_task(write(key)) for key in seen}
                group.create_task(kill())
                live = set(seen)
                while live:
                    if isinstance(change := await anext(watch), Entry):
                        seen[change.key].append(change.revision)
                    else:
                        assert isinstance(change, Deleted)
                        live.remove(change.key)
            assert seen == {key: writer.result() for key, writer in writers.items()}

            watch = store.watch(only_new=True, reconnect_timeout=1)
            assert await anext(watch) == CaughtUp()
            await asyncio.to_thread(cluster.cli, "dev", "kill", "all")
            with pytest.raises(QuorateError) as raised:
                await anext(watch)
            assert raised.value.retryable
