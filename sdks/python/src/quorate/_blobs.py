"""Blobs: payloads of any size, which the nodes keep outside the log."""

import hashlib
import io
import os
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any, BinaryIO, Unpack

from . import v1
from ._admin import request_id
from ._cluster import Cluster
from ._connections import UnreadTimer, read, write
from ._credentials import FilePath
from ._errors import QuorateError, error_for
from ._message import Blob, Message, MessageOptions, ReceivedMessage, to_wire
from ._publisher import Published
from ._threads import to_thread
from ._tracing import call_span
from ._waiting import Backoff

_CHUNK_BYTES = 256 << 10
# Each upload may take longer than the client's timeout, so their number is limited too.
_UPLOADS_MAX = 5


@dataclass
class _Upload:
    file: BinaryIO
    first: v1.PublishBlobRequest
    start: int | None = None
    """Where the blob begins, if the file can seek."""
    attempts: int = 0
    in_doubt: bool = False


class AsyncBlobs:
    """Publishes and reads blobs. This is `client.blobs`. The nodes need the setting `blobs.store`."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    async def publish(
        self, topic: str, source: FilePath | bytes | BinaryIO, data: object = b"", **options: Unpack[MessageOptions]
    ) -> Published:
        """Uploads the file at a path, bytes, or the rest of an open file, and publishes a message that names the blob.

        `data` and the options are those of the message. The upload is skipped if the topic already has these bytes.
        After a failure it starts again at another node, unless the source is a file that can't seek.
        """
        with call_span("send", topic):
            message = Message(data, **options)
            message.deduplication_id = message.deduplication_id or request_id()
            first = v1.PublishBlobRequest(topic=topic, partition=message.partition, message=to_wire(message))
            topic_id = (await self._cluster.topic(topic)).topic_id
            with ExitStack() as stack:
                if isinstance(source, str | os.PathLike):
                    source = stack.enter_context(await to_thread(open, source, "rb"))
                upload = _Upload(io.BytesIO(source) if isinstance(source, bytes | bytearray) else source, first)
                if upload.file.seekable():
                    upload.start = upload.file.tell()
                    first.sha256 = await to_thread(_hash, upload.file)
                    first.size = upload.file.tell() - upload.start
                stored = await self._upload(upload)
        return Published(topic_id, stored.partition, stored.offset, stored.duplicate)

    async def read(
        self, message: ReceivedMessage | str, target: FilePath | BinaryIO, *, offset: int = 0, length: int | None = None
    ) -> Blob:
        """Writes the blob of a message, or of a message id, to a path or an open file. Resumes after a lost node.

        A delivery needs only the permission to consume its subscription. `offset` and `length` select a range; a
        negative offset counts from the end. A whole blob is checked against its SHA-256: `BLOB_DAMAGED`. A path is
        replaced only once the read has succeeded.
        """
        request = v1.ReadBlobRequest(offset=offset, length=length)
        if isinstance(message, str):
            request.message_id = message
        else:
            request.message_id, request.subscription = message.message_id, message.subscription
        if not isinstance(target, str | os.PathLike):
            return await self._download(request, target)
        if os.path.exists(target) and not os.path.isfile(target):
            # A device or a pipe must not be replaced.
            with await to_thread(open, target, "wb") as file:
                return await self._download(request, file)
        target = os.path.realpath(target)
        partial = f"{target}.{request_id()[:8]}.part"
        try:
            with await to_thread(open, partial, "xb") as file:
                blob = await self._download(request, file)
            os.replace(partial, target)
            return blob
        finally:
            with suppress(FileNotFoundError):
                os.remove(partial)

    async def _upload(self, upload: _Upload) -> v1.Published:
        backoff, in_doubt = Backoff(self._cluster.timeout), False
        while True:
            try:
                async with self._cluster.stream(
                    upload.first, v1.PublishBlobResponse, backoff, is_repeatable=upload.start is not None
                ) as call:
                    # With a known hash, the first request is enough to publish.
                    upload.in_doubt = bool(upload.first.sha256)
                    response: v1.PublishBlobResponse = await read(call)
                    if not response.HasField("published"):
                        await _send(upload, call)
                        response = await read(call)
                    return response.published
            except QuorateError as error:
                error.maybe_executed = in_doubt = in_doubt or (error.maybe_executed and upload.in_doubt)
                if upload.attempts >= (1 if upload.start is None else _UPLOADS_MAX):
                    raise
                await backoff.wait(error)

    async def _download(self, request: v1.ReadBlobRequest, file: BinaryIO) -> Blob:
        backoff, digest, received = Backoff(self._cluster.timeout), hashlib.sha256(), 0
        blob: Blob | None = None
        while blob is None or request.length:
            try:
                async with self._cluster.stream(request, v1.ReadBlobResponse, backoff) as call:
                    await call.done_writing()
                    unread = UnreadTimer(call)
                    while (blob is None or request.length) and not unread.has_cancelled:
                        response: v1.ReadBlobResponse = await read(call)
                        if blob is None:
                            blob = Blob(response.blob.sha256, response.blob.size)
                            rest = max(blob.size - response.offset, 0)
                            request.length = min(rest, request.length) if request.HasField("length") else rest
                        if chunk := response.chunk:
                            with unread:
                                await to_thread(file.write, chunk)
                            digest.update(chunk)
                            received += len(chunk)
                            request.offset, request.length = response.offset + len(chunk), request.length - len(chunk)
                            backoff.reset()
            except QuorateError as error:
                await backoff.wait(error)
        if received == blob.size and digest.hexdigest() != blob.sha256:
            raise error_for("BLOB_DAMAGED", f"the blob has the SHA-256 {digest.hexdigest()}, not {blob.sha256}")
        return blob


async def _send(upload: _Upload, call: Any) -> None:
    upload.attempts, upload.in_doubt, digest = upload.attempts + 1, False, hashlib.sha256()
    if upload.start is not None:
        upload.file.seek(upload.start)
    while chunk := await to_thread(upload.file.read, _CHUNK_BYTES):
        if call.done():
            return
        if upload.start is None:
            digest.update(chunk)
        await write(call, v1.PublishBlobRequest(chunk=chunk))
    upload.in_doubt = True
    await write(call, v1.PublishBlobRequest(finish=True, sha256=upload.first.sha256 or digest.hexdigest()))
    await call.done_writing()


def _hash(file: BinaryIO) -> str:
    digest = hashlib.sha256()
    while chunk := file.read(_CHUNK_BYTES):
        digest.update(chunk)
    return digest.hexdigest()
