"""What `configure_tracing` turns on."""

from collections.abc import Iterator
from queue import Queue

import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from waiting import TIMEOUT, fails, running, until

from quorate import Client, Message, TaskError, configure_tracing


@pytest.fixture(autouse=True)
def exporter(monkeypatch: pytest.MonkeyPatch) -> Iterator[InMemorySpanExporter]:
    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)
    yield exporter
    configure_tracing()


def test_a_handlers_span_is_a_child_of_the_producers(
    client: Client, jobs: None, exporter: InMemorySpanExporter
) -> None:
    configure_tracing(spans=True)
    id = client.publish("jobs", 1).message_id
    subscriber = client.subscriber("workers")
    subscriber.run(lambda _: subscriber.stop())
    client.subscriber("workers").fetch(1, 0)
    with fails("TOPIC_NOT_FOUND"):
        client.publish("missing", 1)
    with fails("NO_REPLIER"):
        client.request("price", timeout=30)
    spans = exporter.get_finished_spans()
    assert [(it.name, it.kind.name, it.status.is_ok) for it in spans] == [
        ("send jobs", "PRODUCER", True),
        ("process jobs", "CONSUMER", True),
        ("receive jobs", "CONSUMER", True),
        ("send missing", "PRODUCER", False),
        ("send price", "PRODUCER", False),
    ]
    assert spans[1].parent and spans[1].parent.span_id == spans[0].context.span_id
    assert spans[1].attributes == {
        "messaging.system": "quorate",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "jobs",
        "messaging.destination.subscription.name": "workers",
        "messaging.message.id": id,
        "messaging.quorate.delivery_attempt": 1,
    }
    assert (spans[0].attributes or {})["messaging.message.id"] == id
    assert [(span.attributes or {})["error.type"] for span in spans[3:]] == ["TOPIC_NOT_FOUND", "NO_REPLIER"]


def test_the_spans_and_the_logs_of_a_task_name_it(
    client: Client, exporter: InMemorySpanExporter, caplog: pytest.LogCaptureFixture
) -> None:
    configure_tracing(spans=True)
    bus = client.bus("shop", "billing", attempts=2, retry=0)

    @bus.task
    def charge() -> None:
        raise OSError("the bank is closed")

    with bus:
        task = charge.submit()
        with pytest.raises(TaskError):
            task.result(TIMEOUT)
        until(lambda: "the last" in caplog.text)
    spans = [(span.name, (span.attributes or {})["messaging.message.id"]) for span in exporter.get_finished_spans()]
    assert sorted(spans) == [("process charge", task.id)] * 2 + [("send charge", task.id)]
    # Error trackers such as Sentry report an error with its exception.
    logged = [(record.levelname, record.message, record.exc_info[0]) for record in caplog.records if record.exc_info]
    assert sorted(logged) == [
        ("ERROR", f"handler of task charge failed: message {task.id}, attempt 2, the last", OSError),
        ("WARNING", f"handler of task charge failed: message {task.id}, attempt 1", OSError),
    ]


def test_an_unsampled_context_and_baggage_reach_the_handler_on_request(client: Client, jobs: None) -> None:
    unsampled = trace.NonRecordingSpan(trace.SpanContext(7, 8, is_remote=False))
    token = context.attach(baggage.set_baggage("tenant", "ann", trace.set_span_in_context(unsampled)))
    try:
        assert Message(1).attributes == {}
        configure_tracing(unsampled=True, baggage=True)
        client.publish("jobs", 1)
        assert len(Message(1, attributes={str(number): "" for number in range(100)}).attributes) == 100
    finally:
        context.detach(token)
    seen = Queue[context.Context]()
    with running(client.subscriber("workers"), lambda _: seen.put(context.get_current())):
        found = seen.get(timeout=TIMEOUT)
    span = trace.get_current_span(found).get_span_context()
    assert (span.trace_id, span.trace_flags.sampled, baggage.get_baggage("tenant", found)) == (7, False, "ann")
