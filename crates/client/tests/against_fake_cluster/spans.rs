//! The spans of a client that records them.
#![allow(clippy::unwrap_used)]

use std::sync::Mutex;

use futures::StreamExt as _;
use opentelemetry::baggage::BaggageExt as _;
use opentelemetry::trace::{FutureExt as _, Status, TraceContextExt as _, Tracer as _};
use opentelemetry::{Context, KeyValue, global};
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use quorate_client::{Message, Reason};

use crate::fake_cluster::{FakeCluster, Fault, TOPIC};

static SPANS: Mutex<Vec<SpanData>> = Mutex::new(Vec::new());

#[derive(Debug)]
struct Exporter;

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        SPANS.lock().unwrap().extend(batch);
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_carries_its_send_span_and_the_baggage() {
    global::set_tracer_provider(SdkTracerProvider::builder().with_simple_exporter(Exporter).build());
    let cluster = FakeCluster::start(1, 1);
    let client = cluster.client_builder(&[1]).record_spans().build().unwrap();
    let publisher = client.publisher(TOPIC).build().await.unwrap();
    let root = Context::current_with_span(global::tracer("shop").start("checkout"));
    let sent = async {
        publisher.publish(Message::new("a")).await.unwrap();
        cluster.fail_next(&[Fault::Refuse(Reason::PermissionDenied)]);
        publisher.publish(Message::new("b")).await.unwrap_err();
        client.request("echo", "c").await.unwrap();
    };
    sent.with_context(root.with_baggage([KeyValue::new("tenant", "ann")])).await;
    let message = client.reader(TOPIC).build().await.unwrap().next().await.unwrap().unwrap();

    let spans = SPANS.lock().unwrap().clone();
    let carried = message.trace_context().unwrap();
    let outcomes: Vec<_> = spans.iter().map(|span| (&*span.name, span.status == Status::Unset)).collect();
    assert_eq!(outcomes, [("send orders", true), ("send orders", false), ("send echo", true)]);
    assert!(spans.iter().all(|span| span.parent_span_id == root.span().span_context().span_id()));
    assert_eq!(carried.span().span_context().span_id(), spans[0].span_context.span_id());
    assert_eq!(carried.baggage().get("tenant").unwrap().as_str(), "ann");
}
