"""Streams and channels end when nobody uses them."""

import gc
import io
import socket
from typing import Any
from unittest.mock import patch

import pytest
from waiting import on_event_loop, until

from quorate import AsyncClient, Client, v1
from quorate._connections import Connections, UnreadTimer


def streams(connections: Connections) -> int:
    """Returns the number of open calls, without the one that watches the cluster."""
    return sum(it.calls for it in connections._current.values()) - 1


def test_a_paused_reader_closes_its_stream_and_resumes(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate._connections._UNREAD_SECONDS_MAX", 0.05)
    client.topics.create("books")
    with (
        patch.object(UnreadTimer, "_cancel", autospec=True, side_effect=UnreadTimer._cancel) as cancel,
        client.reader("books") as reader,
    ):
        published = []
        for number in range(2):
            published.append(client.publish("books", number).offset)
            until(lambda: reader._inner._fetcher._buffer)
        until(lambda: cancel.called)
        published.append(client.publish("books", "last").offset)
        assert [next(reader).offset for _ in published] == published


def test_a_paused_download_closes_its_stream_and_resumes(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    class SlowFile(io.BytesIO):
        def write(self, data: Any) -> int:
            if not self.tell():
                until(lambda: cancel.called)
            return super().write(data)

    monkeypatch.setattr("quorate._connections._UNREAD_SECONDS_MAX", 0.05)
    client.topics.create("videos")
    content, file = bytes(range(251)) * 10_000, SlowFile()
    with patch.object(UnreadTimer, "_cancel", autospec=True, side_effect=UnreadTimer._cancel) as cancel:
        client.blobs.read(client.blobs.publish("videos", content).message_id, file)
    assert file.getvalue() == content


def test_a_dropped_reader_and_a_dropped_client_are_closed(jobs: None, recwarn: pytest.WarningsRecorder) -> None:
    own = Client()
    connections, topics = own._cluster._connections, own.topics
    own.publish("jobs", "first")
    for _ in own.reader("jobs"):
        assert streams(connections) == 1
        break
    until(lambda: streams(connections) == 0)
    del own
    gc.collect()
    assert topics.get("jobs").name == "jobs"
    del topics
    until(lambda: gc.collect() >= 0 and not connections.ports())
    assert "unclosed quorate client" in str(recwarn.pop(ResourceWarning).message)


@on_event_loop
async def test_the_channel_of_a_removed_node_is_closed(client: Client) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        async with AsyncClient() as aio:
            await aio.topics.list()
            connections = aio._cluster._connections
            connections.set_nodes([v1.Node(node_id=2, address=address)])
            channel = connections._current[address].channel
            await aio._cluster.refresh()
            await aio.topics.list()
            assert channel.get_state().name == "SHUTDOWN"
