"""The batching publisher."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Self, Unpack
lazy import asyncio
lazy import concurrent.futures
lazy import copy

from . import _core, _tracing
from ._errors import check_range
from ._message import Message, MessageOptions, as_message
from ._sync import _blocking, _Context, _forward, wait
lazy from . import _loop_receipts, _receipts

# `send` rarely has to wait, so a coroutine that sends in a loop lets the event loop run after this many messages.
_MESSAGES_PER_TURN = 256

# Keeps a publisher that the application has dropped until its messages are stored, so that its client can flush it.
_sending: set[AsyncPublisher] = set()
# Likewise keeps one that has lost a message, so that its client's `close` or the exit reports the loss.
_failed: set[AsyncPublisher] = set()
_FAILED_MAX = 1_000


@dataclass(frozen=True)
class Published:
    """Where a message is stored. `duplicate`: an earlier attempt, or a message with its deduplication id, is there."""

    topic_id: int
    partition: int
    offset: int
    duplicate: bool

    @property
    def message_id(self) -> str:
        """The id that readers and subscribers see."""
        return _core.message_id(self.topic_id, self.partition, self.offset)


class AsyncPublisher:
    """Publishes to one topic in batches, and retries without storing a message twice. From `client.publisher`.

    The messages of a partition are stored in the order of the calls. A failure is a `QuorateError`. If its
    `maybe_executed` is true, the message may be stored, and publishing it again needs a deduplication id.
    """

    def __init__(
        self,
        core: _core.Client,
        topic: str,
        batch_messages: int,
        batch_bytes: int,
        buffer_bytes: int,
        timeout: float,
        sealer: _core.Sealer | None,
        pause_keys_on_failure: bool,
    ) -> None:
        check_range("batch_messages", batch_messages, 1, 10_000)
        check_range("batch_bytes", batch_bytes, 1, 8 << 20)
        check_range("buffer_bytes", buffer_bytes, 1, 1 << 40)
        check_range("timeout", timeout, 0.001, 86_400)
        limits = (int(batch_messages), int(batch_bytes), int(buffer_bytes), timeout)
        self._core = _core.Publisher(core, topic, limits, sealer, pause_keys_on_failure)
        self._client, self._topic, self._timeout = core, topic, timeout
        self._sent = 0
        self._on_loop: _loop_receipts.LoopResolver | None = None
        _forget_idle_publishers()

    async def publish(
        self, data: object, *, timeout: float | None = None, **options: Unpack[MessageOptions]
    ) -> Published:
        """Publishes data or a `Message`, and waits until it is on disk on a majority of the replicas.

        `timeout` replaces the publisher's. A message that is still queued when the call ends is never sent.
        """
        timeout = self._timeout if timeout is None else timeout
        check_range("timeout", timeout, 0.001, 86_400)
        if not _tracing.settings.spans:
            return Published(*await self._core.publish(_outgoing(data, options), timeout))
        message, end = self._in_span(as_message(data, options))
        try:
            published = Published(*await self._core.publish(message, timeout))
        except BaseException as error:
            end(error)
            raise
        end(published.message_id)
        return published

    async def send(self, data: object, **options: Unpack[MessageOptions]) -> asyncio.Future[Published]:
        """Queues a message, and returns a future of its outcome. Waits only while the buffer is full."""
        if _tracing.settings.spans:
            future = await self._send_in_span(as_message(data, options), self._loop_future)
        else:
            future = self._loop_future(await self._core.send(_outgoing(data, options)))
        if self._sent % _MESSAGES_PER_TURN == 0:
            await asyncio.sleep(0)
        return future

    def resume_keys(self, *keys: str) -> None:
        """Accepts messages with these paused ordering keys again. Without arguments, it resumes all keys."""
        self._core.resume_keys(keys)

    async def flush(self) -> None:
        """Waits for the messages queued so far. Raises the first failure of a `send` since the last flush."""
        await self._flush(closes=False)

    async def close(self) -> None:
        """Refuses further messages, and flushes."""
        await self._flush(closes=True)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _send_in_span[F: _receipts.AnyFuture](self, message: Message, wrap: Callable[[_core.Receipt], F]) -> F:
        message, end = self._in_span(message)
        try:
            future = wrap(await self._core.send(message))
        except BaseException as error:
            end(error)
            raise
        future.add_done_callback(lambda done: end(_receipts.error_of(done) or done.result().message_id))
        return future

    def _thread_future(self, receipt: _core.Receipt) -> concurrent.futures.Future[Published]:
        self._sent += 1
        _sending.add(self)
        return _receipts.LazyFuture(receipt)

    def _loop_future(self, receipt: _core.Receipt) -> asyncio.Future[Published]:
        self._sent += 1
        _sending.add(self)
        if not self._on_loop or self._on_loop.loop is not asyncio.get_running_loop():
            self._on_loop = _loop_receipts.LoopResolver()
        future = _loop_receipts.LoopFuture()
        future.receipt, future.resolver = receipt, self._on_loop
        return future

    def _in_span(self, message: Message) -> tuple[Message, _tracing.EndSpan]:
        message = copy.copy(message)
        message.attributes, end = _tracing.start_send_span(self._topic, message.attributes)
        return message, end

    async def _flush(self, *, closes: bool) -> None:
        try:
            await self._core.flush(closes)
        finally:
            _failed.discard(self)
            _forget_if_idle(self)
            # The caller expects the futures to be done, and their callbacks to have run.
            if self._sent and self._client.blocking:
                _receipts.in_thread.resolve()
            elif self._on_loop:
                self._on_loop.resolve()
                await asyncio.sleep(0)


class Publisher(_Context[AsyncPublisher]):
    __doc__ = AsyncPublisher.__doc__
    publish = _blocking(AsyncPublisher.publish)
    resume_keys = _forward(AsyncPublisher.resume_keys)
    flush = _blocking(AsyncPublisher.flush)
    close = _blocking(AsyncPublisher.close)

    def send(self, data: object, **options: Unpack[MessageOptions]) -> concurrent.futures.Future[Published]:
        """Queues a message, and returns a future of its outcome. Waits only while the buffer is full."""
        inner = self._inner
        if _tracing.settings.spans:
            return wait(inner._send_in_span(as_message(data, options), inner._thread_future))
        return inner._thread_future(inner._core.send(_outgoing(data, options)).wait())


def _outgoing(data: object, options: MessageOptions) -> Message | bytes:
    """Plain bytes need no `Message`, which would take a quarter of the time of a `send`."""
    return data if type(data) is bytes and not options and not _tracing.with_trace({}) else as_message(data, options)


def _forget_idle_publishers() -> None:
    for publisher in _sending.copy():
        _forget_if_idle(publisher)


def _forget_if_idle(publisher: AsyncPublisher) -> None:
    # In this order, no message that another thread sends meanwhile is overlooked.
    _sending.discard(publisher)
    if not publisher._core.is_idle():
        _sending.add(publisher)
    elif publisher._core.has_unseen_failure():
        if len(_failed) >= _FAILED_MAX:
            _failed.difference_update([known for known in _failed.copy() if not known._core.has_unseen_failure()])
        if len(_failed) < _FAILED_MAX:
            _failed.add(publisher)
