"""OpenTelemetry spans, and the W3C attributes that carry their context, if its API is installed."""

import functools
import importlib
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext

lazy from opentelemetry import context, trace
lazy from opentelemetry.baggage.propagation import W3CBaggagePropagator
lazy from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from . import _core
from ._errors import QuorateError

_NO_SPAN = nullcontext()
_ATTRIBUTES_MAX = 100
_VALUE_BYTES_MAX = 1024

# Ends a span with the id of the stored message, or with an error.
type EndSpan = Callable[[str | BaseException], None]


class _Settings:
    spans: bool = False
    unsampled: bool = False
    baggage: bool = False


settings = _Settings()


def configure_tracing(*, spans: bool = False, unsampled: bool = False, baggage: bool = False) -> None:
    """Extends what all clients of this process trace. It needs the extra `otel`.

    Args:
        spans: Records producer spans, and consumer spans also for `fetch` and for messages without a trace.
        unsampled: Messages also carry a context that isn't sampled, so that consumers keep to that decision.
        baggage: Messages carry the current baggage, and handlers run with it. Every reader of a message sees it.
    """
    if not _is_installed():
        raise ImportError("tracing needs opentelemetry-api: install quorate with the extra `otel`")
    settings.spans, settings.unsampled, settings.baggage = spans, unsampled, baggage


def with_trace(attributes: Mapping[str, str]) -> Mapping[str, str]:
    """Adds the current context, unless the attributes have one already or the limits don't allow it."""
    # A program that hasn't imported OpenTelemetry has no context.
    if sys.modules.get("opentelemetry.trace") is None:
        return attributes
    is_wanted = settings.unsampled or trace.get_current_span().get_span_context().trace_flags.sampled
    if is_wanted and "traceparent" not in attributes and "tracestate" not in attributes:
        attributes = _inject(attributes, TraceContextTextMapPropagator().inject)
    if settings.baggage and "baggage" not in attributes:
        attributes = _inject(attributes, W3CBaggagePropagator().inject)
    return attributes


def start_send_span(destination: str, attributes: Mapping[str, str]) -> tuple[Mapping[str, str], EndSpan]:
    """Starts the span of a queued message. Returns the attributes that carry it, and a function that ends it."""
    propagator = TraceContextTextMapPropagator()
    parent = propagator.extract(attributes, context.get_current())
    span = _start("send", destination, parent)
    if settings.unsampled or span.get_span_context().trace_flags.sampled:
        attributes = _inject(attributes, lambda added: propagator.inject(added, trace.set_span_in_context(span)))

    def end(outcome: str | BaseException) -> None:
        if isinstance(outcome, str):
            note_message_id(span, outcome)
        else:
            span.set_attribute("error.type", _error_type(outcome))
            span.set_status(trace.StatusCode.ERROR, str(outcome))
        span.end()

    return attributes, end


def call_span(operation: str, destination: str, name: str | None = None) -> AbstractContextManager[trace.Span | None]:
    """Returns the span of a call that does a "send" or a "receive". By default, it is named after the destination."""
    return _current(_start(operation, destination, None, name)) if settings.spans else _NO_SPAN


def note_message_id(span: trace.Span | None, message_id: str) -> None:
    if span is not None:
        span.set_attribute("messaging.message.id", message_id)


def process_span(
    destination: str, attributes: Mapping[str, str], invocation: _core.Invocation, name: str | None
) -> AbstractContextManager[object]:
    """Enters the span and the baggage with which a message's handler runs."""
    has_span = settings.spans or "traceparent" in attributes
    if not (has_span or settings.baggage) or not _is_installed():
        return _NO_SPAN
    with ExitStack() as stack:
        if settings.baggage:
            stack.callback(context.detach, context.attach(W3CBaggagePropagator().extract(attributes)))
        if has_span:
            parent = TraceContextTextMapPropagator().extract(attributes, context.Context())
            stack.enter_context(_current(_start_process(destination, parent, invocation.attempt(), name)))
        return stack.pop_all()


def _start_process(
    destination: str, parent: context.Context, attempt: _core.Attempt | None, name: str | None
) -> trace.Span:
    if attempt is None:
        return _start("process", destination, parent)
    subscription, label, message_id, number, _ = attempt
    span = _start("process", destination, parent, name or label)
    note_message_id(span, message_id)
    span.set_attribute("messaging.destination.subscription.name", subscription)
    span.set_attribute("messaging.quorate.delivery_attempt", number)
    return span


@contextmanager
def _current(span: trace.Span) -> Iterator[trace.Span]:
    with trace.use_span(span, end_on_exit=True):
        try:
            yield span
        except Exception as error:
            span.set_attribute("error.type", _error_type(error))
            raise


def _error_type(error: BaseException) -> str:
    return error.reason if isinstance(error, QuorateError) else type(error).__qualname__


@functools.cache
def _is_installed() -> bool:
    try:
        importlib.import_module("opentelemetry.trace")
    except ImportError:
        return False
    return True


def _start(operation: str, destination: str, parent: context.Context | None, name: str | None = None) -> trace.Span:
    return trace.get_tracer("quorate").start_span(
        f"{operation} {name or destination}",
        parent,
        trace.SpanKind.PRODUCER if operation == "send" else trace.SpanKind.CONSUMER,
        {
            "messaging.system": "quorate",
            "messaging.operation.name": operation,
            "messaging.operation.type": operation,
            "messaging.destination.name": destination,
        },
    )


def _inject(attributes: Mapping[str, str], inject: Callable[[dict[str, str]], None]) -> Mapping[str, str]:
    added: dict[str, str] = {}
    inject(added)
    merged = {**attributes, **{name: value for name, value in added.items() if len(value) <= _VALUE_BYTES_MAX}}
    return merged if len(merged) <= _ATTRIBUTES_MAX else attributes
