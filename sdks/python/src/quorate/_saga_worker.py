"""Takes the attempts of one step of sagas from the broker, calls the handler, and reports the outcomes."""

import asyncio
import inspect
import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from google.protobuf.message import Message

from . import v1
from ._admin import AsyncSubscriptions, Retry
from ._bus_handler import has_policy, payload_type, signature_of
from ._cluster import Cluster
from ._consumer_name import consumer_name_or_default
from ._credentials import log
from ._errors import PermanentError, QuorateError, describe
from ._handler import Handler, limited
from ._message import duration
from ._payload import from_json, to_json
from ._saga import SagaCall
from ._threads import NoThreadError
from ._tracing import process_span
from ._waiting import Backoff, Tasks, is_cancelling

# A stopping worker waits for its poll, because a token that is lost delays its saga.
_POLL_WAIT_SECONDS = 1
_TOKENS_MAX = 100
# A step that was claimed too slowly is available again at once. Polling for it would add to the load that delayed it.
_SLOW_CLAIM_PAUSE_SECONDS = 2
# The first try of a call is short, so that a node that hangs doesn't use up a claim. Later ones allow for a slow node.
_FIRST_TRY_SECONDS = 4
_TRY_SECONDS = 10
# How long a handler may outlast its time limit before it is logged as hung.
_HUNG_SECONDS = 1
_ERROR_BYTES_MAX = 512
_INVALID_RESULT = ("INVALID_ARGUMENT", "BATCH_TOO_LARGE", "MESSAGE_TOO_LARGE")


class StepWorker:
    def __init__(
        self,
        cluster: Cluster,
        bus: str,
        step: str,
        function: Callable[..., object],
        concurrency: int,
        retry: Retry | None,
        consumer_name: str | None,
    ) -> None:
        self._cluster, self._bus, self._step, self._concurrency = cluster, bus, step, concurrency
        self._function, self._input_type, self._takes_call = function, payload_type(function), _takes_call(function)
        self._retry, self._consumer_name = retry, consumer_name
        self._handler = Handler(self._await if inspect.iscoroutinefunction(function) else self._invoke, concurrency)
        self._tasks = Tasks()
        # The tokens that have been polled, and whose attempts haven't begun.
        self._tokens: list[str] = []
        self._running = 0
        self._paused_until = 0.0
        self._changed = asyncio.Event()
        self._is_stopping = False

    async def apply_retry_policy(self) -> None:
        """Makes the handler's policy set the step's pauses. Looks first, because an update needs a permission."""
        if self._retry is None:
            return
        subscriptions, name = AsyncSubscriptions(self._cluster), f"{self._bus}.{self._step.replace(':', '.')}"
        try:
            found = await subscriptions.get(name, status=False)
            if found.retries_steps and has_policy(found, self._retry):
                return
        except QuorateError as error:
            if error.reason != "SUBSCRIPTION_NOT_FOUND":
                raise
            # A poll makes the broker create the subscription. Its attempts wait until the policy applies.
            await self._poll(0)
        await subscriptions.update(name, retry=self._retry)

    async def run(self) -> None:
        """Takes attempts until `stop`. After an error, the running ones continue."""
        self._begin_attempts()
        while not self._is_stopping:
            pause = max(self._paused_until - time.monotonic(), 0)
            if pause or self._running >= self._concurrency:
                self._changed.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(pause or None):
                        await self._changed.wait()
                continue
            await self._poll(_POLL_WAIT_SECONDS)
            self._begin_attempts()

    def stop(self) -> None:
        self._is_stopping = True
        self._changed.set()

    async def close(self, timeout: float) -> None:
        """Waits for the running attempts and their reports, and cancels those that take longer."""
        await self._tasks.wait(timeout)
        await self._tasks.cancel()
        self._handler.close()

    async def _poll(self, wait: float) -> None:
        request = v1.PollSagaStepsRequest(
            bus=self._bus,
            step=self._step,
            max_tokens=min(self._concurrency - self._running, _TOKENS_MAX),
            wait=duration(wait),
            consumer_name=consumer_name_or_default(self._consumer_name),
        )
        self._tokens = list((await self._cluster.call(request, v1.PollSagaStepsResponse, timeout=_TRY_SECONDS)).tokens)

    def _begin_attempts(self) -> None:
        for token in self._tokens:
            self._running += 1
            self._tasks.spawn(self._attempt(token))
        self._tokens = []

    async def _attempt(self, token: str) -> None:
        try:
            sent, taken = await self._repeat(
                v1.TakeSagaStepRequest(bus=self._bus, token=token), v1.TakeSagaStepResponse
            )
            if not taken.HasField("attempt"):
                return
            attempt, report = taken.attempt, v1.ReportSagaStepRequest(bus=self._bus, token=token)
            now, timeout = time.monotonic(), attempt.timeout.ToMilliseconds() / 1000
            until = min(now + timeout, sent + attempt.lease.ToMilliseconds() / 1000)
            if self._is_stopping:
                report.untouched = True
            elif until - now < timeout / 2:
                text = "%s is returned unhandled: claiming it took %.1f s, too long for the step's timeout of %g s"
                log.warning(text, attempt.key, now - sent, timeout)
                self._paused_until = now + _SLOW_CLAIM_PAUSE_SECONDS
                report.untouched = True
            else:
                await self._handle(attempt, until, report)
            if not await self._report(report):
                log.warning("the outcome of %s came too late; the attempt counts as failed", attempt.key)
        except QuorateError as error:
            log.warning("an attempt of %s can't be taken or reported: %s", self._step, error)
        finally:
            self._running -= 1
            self._changed.set()

    async def _handle(self, attempt: v1.SagaAttempt, until: float, report: v1.ReportSagaStepRequest) -> None:
        call = SagaCall(attempt.saga_id, attempt.key, attempt.attempt, dict(attempt.results), until)
        trace = {"traceparent": attempt.traceparent, "tracestate": attempt.tracestate} if attempt.traceparent else {}
        text = "handler of %s hangs beyond the step's timeout, and keeps its slot"
        alarm = asyncio.get_running_loop().call_later(call.remaining() + _HUNG_SECONDS, log.error, text, attempt.key)
        try:
            with process_span(f"{self._bus}.sagas", trace):
                result = await self._handler((from_json(attempt.input.encode(), self._input_type), call))
            # The result of a compensation isn't stored.
            report.result = "" if self._step.startswith("undo:") else to_json(result).decode()
        except NoThreadError as error:
            log.error("%s is returned unhandled: %s", attempt.key, error)
            report.untouched = True
            await asyncio.sleep(min(_POLL_WAIT_SECONDS, call.remaining()))
        except (Exception, asyncio.CancelledError) as error:
            if isinstance(error, asyncio.CancelledError) and is_cancelling():
                raise
            log.warning("attempt %d of %s failed", attempt.attempt, attempt.key, exc_info=True)
            report.error = describe(error, _ERROR_BYTES_MAX)
            report.permanent = isinstance(error, PermanentError)
        finally:
            alarm.cancel()

    def _invoke(self, arguments: tuple[Any, SagaCall]) -> Any:
        data, call = arguments
        result = self._function(data, call) if self._takes_call else self._function(data)
        return limited(result, call.remaining()) if inspect.isawaitable(result) else result

    async def _await(self, arguments: tuple[Any, SagaCall]) -> Any:
        return await self._invoke(arguments)

    async def _report(self, report: v1.ReportSagaStepRequest) -> bool:
        try:
            return (await self._repeat(report, v1.ReportSagaStepResponse))[1].accepted
        except QuorateError as error:
            if error.reason not in _INVALID_RESULT or not report.HasField("result"):
                raise
            report.error = f"the result can't be stored: {error.message}"
            return await self._report(report)

    async def _repeat[M: Message](self, request: Message, response_type: type[M]) -> tuple[float, M]:
        """Calls also through an outage, because a lost claim or outcome counts as a failed attempt.

        Returns a time before the answered request was sent, and the response.
        """
        timeout, backoff = _FIRST_TRY_SECONDS, Backoff(math.inf, f"worker of {self._step}")
        while True:
            try:
                return time.monotonic(), await self._cluster.call(request, response_type, timeout=timeout)
            except QuorateError as error:
                timeout = _TRY_SECONDS
                await backoff.wait(error)


def _takes_call(function: Callable[..., object]) -> bool:
    """Returns true if the handler has a second required parameter, or one that is named `call`."""
    try:
        signature = signature_of(function)
    except ValueError:  # Some built-in functions have no signature.
        return False
    second = list(signature.parameters.values())[1:2]
    takes_call = any(
        it.kind in (it.POSITIONAL_ONLY, it.POSITIONAL_OR_KEYWORD) and (it.default is it.empty or it.name == "call")
        for it in second
    )
    signature.bind(*[None] * (2 if takes_call else 1))
    return takes_call
