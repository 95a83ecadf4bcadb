"""Payloads in the blob store."""

import hashlib
import io
import os
import random
from collections.abc import Callable
from pathlib import Path

import pytest
from waiting import fails, on_event_loop, texts

from quorate import AsyncClient, Blob, Client
from quorate.testing import DevCluster

CONTENT = random.Random(1).randbytes(3 << 20)


class Source(io.BytesIO):
    """Calls `midway` once, during the upload. The upload of a source that can seek is its second pass."""

    def __init__(self, *, can_seek: bool, midway: Callable[[], object] = lambda: None) -> None:
        super().__init__(CONTENT)
        self._can_seek, self._midway, self._reads_left = can_seek, midway, 20 if can_seek else 6

    def seekable(self) -> bool:
        return self._can_seek

    def read(self, size: int | None = -1) -> bytes:
        self._reads_left -= 1
        if not self._reads_left:
            self._midway()
        return super().read(size)


def fetch(client: Client, message_id: str, offset: int = 0, length: int | None = None) -> bytes:
    client.blobs.read(message_id, target := io.BytesIO(), offset=offset, length=length)
    return target.getvalue()


def test_a_blob_is_published_from_any_source_and_read_whole_or_in_part(
    client: Client, jobs: None, tmp_path: Path
) -> None:
    (tmp_path / "video").write_bytes(CONTENT)
    id = client.blobs.publish("jobs", tmp_path / "video", {"title": "Emma"}, ordering_key="k").message_id
    with client.subscriber("workers") as deliveries:
        job = next(deliveries)
        blob = Blob(hashlib.sha256(CONTENT).hexdigest(), len(CONTENT))
        assert (job.message_id, job.json(), job.ordering_key, job.blob) == (id, {"title": "Emma"}, "k", blob)
        assert client.blobs.read(job, tmp_path / "copy") == blob
    assert (tmp_path / "copy").read_bytes() == CONTENT
    assert [fetch(client, id, 5, 3), fetch(client, id, -4), fetch(client, id, -4, 9)] == [
        CONTENT[5:8],
        *[CONTENT[-4:]] * 2,
    ]

    assert fetch(client, client.blobs.publish("jobs", Source(can_seek=False)).message_id) == CONTENT
    assert fetch(client, client.blobs.publish("jobs", b"").message_id) == b""
    repeated = Source(can_seek=True, midway=lambda: pytest.fail("the topic has these bytes already"))
    assert fetch(client, client.blobs.publish("jobs", repeated).message_id) == CONTENT


def test_a_pipe_and_a_link_are_written_through_and_not_replaced(client: Client, jobs: None, tmp_path: Path) -> None:
    id, pipe, link = client.blobs.publish("jobs", b"pages").message_id, tmp_path / "pipe", tmp_path / "link"
    os.mkfifo(pipe)
    link.symlink_to("file")
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        for target in (pipe, link):
            client.blobs.read(id, target)
        assert (reader.read(), (tmp_path / "file").read_bytes()) == (b"pages", b"pages")
    assert [fetch(client, id, 1, 2**64 - 1), fetch(client, id, 1, 0), fetch(client, id, -9)] == [b"ages", b"", b"pages"]


def test_a_failed_transfer_publishes_nothing_and_replaces_no_file(client: Client, jobs: None, tmp_path: Path) -> None:
    with pytest.raises(ZeroDivisionError):
        client.blobs.publish("jobs", Source(can_seek=False, midway=lambda: 1 / 0))
    with pytest.raises(FileNotFoundError):
        client.blobs.publish("jobs", tmp_path / "missing")
    with fails("TOPIC_NOT_FOUND"):
        client.blobs.publish("missing", b"x")
    plain = client.publish("jobs", "no blob")
    assert texts(client, "jobs") == ["no blob"]
    assert next(client.reader("jobs")).blob is None

    (tmp_path / "kept").write_text("old")
    with fails("BLOB_NOT_FOUND"):
        client.blobs.read(plain.message_id, tmp_path / "kept")
    assert {file.name: file.read_text() for file in tmp_path.iterdir()} == {"kept": "old"}


def test_an_upload_starts_again_after_a_crash_only_if_its_source_can_seek(
    client: Client, jobs: None, quorate_cluster: DevCluster
) -> None:
    def crash() -> None:
        quorate_cluster.cli("dev", "kill", "all")
        quorate_cluster.cli("dev", "restart", "all")

    with fails("CONNECTION_LOST"):
        client.blobs.publish("jobs", Source(can_seek=False, midway=crash), "lost")
    published = client.blobs.publish("jobs", Source(can_seek=True, midway=crash), "kept")
    assert (texts(client, "jobs"), fetch(client, published.message_id)) == (["kept"], CONTENT)


@on_event_loop
async def test_the_rest_of_an_open_file_is_published_and_read_on_an_event_loop(client: Client, jobs: None) -> None:
    source, target = io.BytesIO(CONTENT), io.BytesIO()
    source.seek(1_000)
    async with AsyncClient() as aio:
        published = await aio.blobs.publish("jobs", source)
        assert (await aio.blobs.read(published.message_id, target)).size == len(CONTENT) - 1_000
    assert target.getvalue() == CONTENT[1_000:]
