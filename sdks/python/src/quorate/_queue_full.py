"""Names a full queue as the cause when a publisher's messages time out."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from ._errors import QuorateError


class QueueFullCause:
    """The `QUEUE_FULL` that holds up a partition's batch, and with it the messages that wait behind that batch."""

    def __init__(self) -> None:
        self._refusal: QuorateError | None = None

    def observe(self, error: QuorateError) -> None:
        """Takes the error of an attempt. A timeout says nothing about the partition."""
        if error.reason != "DEADLINE_EXCEEDED":
            self._refusal = replace(error) if error.reason == "QUEUE_FULL" else None

    def clear(self) -> None:
        self._refusal = None

    def explain(self, error: QuorateError) -> QuorateError:
        """Turns a timeout into `QUEUE_FULL`. If its message may be stored, only its text names the cause."""
        if not self._refusal or error.reason != "DEADLINE_EXCEEDED":
            return error
        if error.maybe_executed:
            return replace(error, message=f"{error.message}; an earlier attempt got {self._refusal}")
        return replace(self._refusal, message=f"{error.message}: {self._refusal.message}", maybe_executed=False)


@contextmanager
def explained_by(causes: Callable[[], Iterable[QueueFullCause]]) -> Iterator[None]:
    """Explains a timeout of its block, which waits for the buffer that all partitions share."""
    try:
        yield
    except QuorateError as error:
        for cause in causes():
            if (explained := cause.explain(error)) is not error:
                raise explained from None
        raise
