//! OpenTelemetry spans for messages whose publishers sampled them. Without `tracing.endpoint`, no message is inspected.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{Span as _, SpanKind, Status, TraceContextExt, Tracer, TracerProvider};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{ExporterBuildError, SpanExporter, WithExportConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider, Span};
use quorate_model::partition::Payload;
use quorate_model::{AckId, MessageId, PartitionId, Record, RecordBatch, TopicName};
use tracing::debug;

static TRACER: OnceLock<SdkTracer> = OnceLock::new();

/// The most spans that are recorded for one batch or transaction.
const SPANS_MAX: usize = 256;

/// How long a node that stops waits for the collector.
const FLUSH_TIME: Duration = Duration::from_secs(2);

/// Exports spans from a dedicated thread, and flushes them on drop.
pub struct Exporter(SdkTracerProvider);

impl Exporter {
    /// Starts the exporter. Must be called outside a Tokio runtime.
    pub fn start(endpoint: &str, instance: &str) -> Result<Self, ExporterBuildError> {
        let exporter = SpanExporter::builder().with_http().with_endpoint(endpoint).build()?;
        let name = std::env::var("OTEL_SERVICE_NAME").unwrap_or_else(|_| "quorate".to_owned());
        let resource = Resource::builder()
            .with_service_name(name)
            .with_attribute(KeyValue::new("service.instance.id", instance.to_owned()));
        let provider =
            SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource.build()).build();
        TRACER.get_or_init(|| provider.tracer("quorate"));
        Ok(Self(provider))
    }
}

impl Drop for Exporter {
    fn drop(&mut self) {
        // The exporter logs its own failures.
        let _ = self.0.shutdown_with_timeout(FLUSH_TIME);
    }
}

/// The spans of one write: one for each distinct span in which its messages were published. They end as errors unless
/// [`Spans::stored`] is called.
pub(crate) struct Spans(Vec<Span>);

impl Spans {
    /// Begins the spans of an append.
    pub(crate) fn store(topic: &TopicName, partition: PartitionId, batch: &RecordBatch) -> Self {
        Self::begin("store", topic, partition, || batch.records().unwrap_or_default())
    }

    /// Begins the spans of a request for a group commit.
    pub(crate) fn commit<'a>(
        topic: &TopicName,
        primary: PartitionId,
        batches: impl IntoIterator<Item = &'a Payload>,
    ) -> Self {
        Self::begin("commit", topic, primary, || {
            batches.into_iter().flat_map(|batch| batch.batch()?.records()).flatten().collect()
        })
    }

    fn begin(
        operation: &'static str,
        topic: &TopicName,
        partition: PartitionId,
        records: impl FnOnce() -> Vec<Record>,
    ) -> Self {
        let Some(tracer) = TRACER.get() else { return Self(Vec::new()) };
        let by_id = |parent: Context| (parent.span().span_context().span_id().to_bytes(), parent.clone());
        let parents: BTreeMap<_, _> = records().iter().filter_map(sampled).map(by_id).collect();
        Self(
            parents.values().take(SPANS_MAX).map(|parent| start(tracer, operation, topic, partition, parent)).collect(),
        )
    }

    /// Ends the spans: the messages are on disk on a quorum.
    pub(crate) fn stored(mut self) {
        self.0.clear();
    }
}

impl Drop for Spans {
    fn drop(&mut self) {
        for span in &mut self.0 {
            debug!(trace_id = %span.span_context().trace_id(), "a traced message wasn't acknowledged");
            span.set_attribute(KeyValue::new("error.type", "not_acknowledged"));
            span.set_status(Status::error("not acknowledged"));
        }
    }
}

/// Records the delivery of a message.
pub(crate) fn deliver(topic: &TopicName, subscription: &str, delivery: &AckId, attempt: u32, record: &Record) {
    let Some(tracer) = TRACER.get() else { return };
    let Some(parent) = sampled(record) else { return };
    start(tracer, "deliver", topic, delivery.partition, &parent).set_attributes([
        KeyValue::new("messaging.destination.subscription.name", subscription.to_owned()),
        KeyValue::new(
            "messaging.message.id",
            MessageId::new(delivery.partition, delivery.position.offset()).to_string(),
        ),
        KeyValue::new("messaging.quorate.delivery_attempt", i64::from(attempt)),
    ]);
}

fn start(
    tracer: &SdkTracer,
    operation: &'static str,
    topic: &TopicName,
    partition: PartitionId,
    parent: &Context,
) -> Span {
    let attributes = [
        KeyValue::new("messaging.system", "quorate"),
        KeyValue::new("messaging.operation.name", operation),
        KeyValue::new("messaging.destination.name", topic.to_string()),
        KeyValue::new("messaging.destination.partition.id", partition.index.to_string()),
    ];
    let span = tracer.span_builder(format!("{operation} {topic}")).with_kind(SpanKind::Server);
    span.with_attributes(attributes).start_with_context(tracer, parent)
}

/// The context that a message was published in, if that was sampled.
fn sampled(record: &Record) -> Option<Context> {
    let context = TraceContextPropagator::new().extract_with_context(&Context::new(), &Attributes(record));
    Some(context).filter(|context| context.span().span_context().is_sampled())
}

struct Attributes<'a>(&'a Record);

impl Extractor for Attributes<'_> {
    /// Finds a trace attribute. Google's Pub/Sub clients put the prefix `googclient_` before its name.
    fn get(&self, key: &str) -> Option<&str> {
        let found = self.0.attributes.iter().find(|(name, _)| name.trim_start_matches("googclient_") == key);
        found.map(|(_, value)| value.as_str())
    }

    fn keys(&self) -> Vec<&str> {
        self.0.attributes.iter().map(|(name, _)| name.as_str()).collect()
    }
}
