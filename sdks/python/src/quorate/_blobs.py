"""Blobs: payloads of any size, which the nodes keep outside the log."""

import io
import os
from collections.abc import Callable
from contextlib import suppress
from typing import BinaryIO, Unpack
lazy import threading

from . import _core
from ._credentials import FilePath
from ._message import Blob, Message, MessageOptions, ReceivedMessage
from ._publisher import Published
from ._sync import _blocking, _Wrapper
from ._tracing import call_span


class AsyncBlobs:
    """Publishes and reads blobs. This is `client.blobs`. The nodes need the setting `blobs.store`."""

    def __init__(self, core: _core.Client) -> None:
        self._core = core

    async def publish(
        self, topic: str, source: FilePath | bytes | BinaryIO, data: object = b"", **options: Unpack[MessageOptions]
    ) -> Published:
        """Uploads the file at a path, bytes, or the rest of an open file, and publishes a message that names the blob.

        `data` and the options are those of the message. The upload is skipped if the topic already has these bytes.
        After a failure it starts again at another node, unless the source is a file that can't seek.
        """
        with call_span("send", topic):
            message = Message(data, **options)
            if isinstance(source, str | os.PathLike):
                with await _core.in_thread(self._core, lambda: open(source, "rb")) as file:
                    return await self._upload(topic, message, file)
            return await self._upload(
                topic, message, io.BytesIO(source) if isinstance(source, bytes | bytearray) else source
            )

    async def read(
        self, message: ReceivedMessage | str, target: FilePath | BinaryIO, *, offset: int = 0, length: int | None = None
    ) -> Blob:
        """Writes the blob of a message, or of a message id, to a path or an open file. Resumes after a lost node.

        A delivery needs only the permission to consume its subscription. `offset` and `length` select a range; a
        negative offset counts from the end. A whole blob is checked against its SHA-256: `BLOB_DAMAGED`. A path is
        replaced only once the read has succeeded.
        """
        message_id, subscription = (
            (message, "") if isinstance(message, str) else (message.message_id, message.subscription)
        )

        async def download(file: BinaryIO) -> Blob:
            return Blob(*await _core.read_blob(self._core, message_id, subscription, offset, length, file.write))

        if not isinstance(target, str | os.PathLike):
            return await download(target)
        if os.path.exists(target) and not os.path.isfile(target):
            # A device or a pipe must not be replaced.
            with await _core.in_thread(self._core, lambda: open(target, "wb")) as file:
                return await download(file)
        path = os.path.realpath(target)
        partial = f"{path}.{os.urandom(4).hex()}.part"
        try:
            with await _core.in_thread(self._core, lambda: open(partial, "xb")) as file:
                blob = await download(file)
            os.replace(partial, path)
            return blob
        finally:
            with suppress(FileNotFoundError):
                os.remove(partial)

    async def _upload(self, topic: str, message: Message, file: BinaryIO) -> Published:
        start = file.tell() if file.seekable() else None
        read = (lambda _, size: file.read(size)) if start is None else _positioned_reader(file)
        return Published(*await _core.publish_blob(self._core, topic, message, read, start))


def _positioned_reader(file: BinaryIO) -> Callable[[int, int], bytes]:
    # The last read of a broken upload may still be running when the next upload begins.
    lock = threading.Lock()

    def read(position: int, size: int) -> bytes:
        with lock:
            if file.tell() != position:
                file.seek(position)
            return file.read(size)

    return read


class Blobs(_Wrapper[AsyncBlobs]):
    __doc__ = AsyncBlobs.__doc__
    publish = _blocking(AsyncBlobs.publish)
    read = _blocking(AsyncBlobs.read)
