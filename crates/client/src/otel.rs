//! OpenTelemetry: a message carries its trace in the W3C attributes `traceparent` and `tracestate`.

use std::collections::{BTreeMap, HashMap};

use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{FutureExt, SpanKind, Status, TraceContextExt, Tracer};
use opentelemetry::{Context, KeyValue, global};
use opentelemetry_sdk::propagation::{BaggagePropagator, TraceContextPropagator};
use quorate_types::limits::{ATTRIBUTE_VALUE_BYTES_MAX, ATTRIBUTES_MAX};

use crate::{HandlerAttempt, ReceivedMessage};

const NAMES: [&str; 2] = ["traceparent", "tracestate"];
const BAGGAGE: &str = "baggage";

pub(crate) const MESSAGE_ID: &str = "messaging.message.id";

/// OpenTelemetry's `error.type` for an error of an unknown type, such as that of a handler.
const OTHER_ERROR: &str = "_OTHER";

/// Adds the current span if it is sampled, unless the message already has a trace or too many attributes.
pub(crate) fn with_trace(mut attributes: Vec<(String, String)>) -> Vec<(String, String)> {
    if Context::map_current(|context| context.span().span_context().is_sampled())
        && attributes.len() + NAMES.len() <= ATTRIBUTES_MAX
        && !attributes.iter().any(|(name, _)| NAMES.contains(&name.as_str()))
    {
        let mut trace = HashMap::new();
        TraceContextPropagator::new().inject(&mut trace);
        attributes
            .extend(trace.into_iter().filter(|(_, value)| (1..=ATTRIBUTE_VALUE_BYTES_MAX).contains(&value.len())));
    }
    attributes
}

/// Adds the span of `context`, sampled or not, and its baggage to a message's attributes, as far as the limit on
/// attributes allows. Adds nothing if the message already has a trace.
pub(crate) fn inject(context: &Context, attributes: &mut Vec<(String, String)>) {
    if attributes.iter().any(|(name, _)| NAMES.contains(&name.as_str())) {
        return;
    }
    let mut known = HashMap::new();
    TraceContextPropagator::new().inject_context(context, &mut known);
    if attributes.iter().all(|(name, _)| name != BAGGAGE) {
        BaggagePropagator::new().inject_context(context, &mut known);
    }
    let by_importance = NAMES.into_iter().chain([BAGGAGE]).filter_map(|name| known.remove_entry(name));
    let valid = by_importance.filter(|(_, value)| (1..=ATTRIBUTE_VALUE_BYTES_MAX).contains(&value.len()));
    attributes.extend(valid.take(ATTRIBUTES_MAX.saturating_sub(attributes.len())));
}

impl ReceivedMessage {
    /// The span that the message was published in, as a parent or link for the consumer's spans; `None`: it wasn't
    /// traced.
    #[must_use]
    pub fn trace_context(&self) -> Option<Context> {
        extract(NAMES.map(|name| self.attribute(name).unwrap_or_default()))
            .map(|it| with_baggage(it, self.attribute(BAGGAGE)))
    }
}

/// Returns a context with the span that `values` describe. They are the values of the attributes in [`NAMES`].
fn extract(values: [&str; 2]) -> Option<Context> {
    let known = NAMES.into_iter().zip(values).filter(|(_, value)| !value.is_empty());
    let known: HashMap<_, _> = known.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    Some(TraceContextPropagator::new().extract_with_context(&Context::new(), &known)).filter(Context::has_active_span)
}

fn with_baggage(context: Context, baggage: Option<&str>) -> Context {
    let Some(baggage) = baggage else { return context };
    BaggagePropagator::new().extract_with_context(&context, &HashMap::from([(BAGGAGE.to_owned(), baggage.to_owned())]))
}

/// Begins the `process` span of a traced request.
pub(crate) fn process_request(name: &str, attributes: &BTreeMap<String, String>) -> Context {
    let value = |name| attributes.get(name).map(String::as_str);
    let parent = value(NAMES[0]).and_then(|_| extract(NAMES.map(|name| value(name).unwrap_or_default())));
    parent.map_or_else(Context::new, |parent| begin(&with_baggage(parent, value(BAGGAGE)), name, name))
}

/// Begins the `process` span of a traced message, with the global tracer.
pub(crate) fn process(message: &ReceivedMessage, attempt: &HandlerAttempt) -> Context {
    let Some(parent) = message.trace_context() else { return Context::new() };
    let context = begin(&parent, attempt.label().unwrap_or(&message.topic), &message.topic);
    context.span().set_attributes([
        KeyValue::new(MESSAGE_ID, message.message_id.to_string()),
        KeyValue::new("messaging.destination.subscription.name", attempt.subscription().to_owned()),
        KeyValue::new("messaging.quorate.delivery_attempt", i64::from(attempt.number)),
    ]);
    context
}

/// Begins the `process` span of an attempt of a traced saga.
#[cfg(feature = "bus")]
pub(crate) fn process_step(topic: &str, trace: [&str; 2]) -> Context {
    extract(trace).map_or_else(Context::new, |parent| begin(&parent, topic, topic))
}

fn begin(parent: &Context, name: &str, destination: &str) -> Context {
    start(parent, "process", SpanKind::Consumer, name, destination)
}

/// Begins a child of the current span.
pub(crate) fn child(operation: &'static str, kind: SpanKind, name: &str, destination: &str) -> Context {
    start(&Context::current(), operation, kind, name, destination)
}

fn start(parent: &Context, operation: &'static str, kind: SpanKind, name: &str, destination: &str) -> Context {
    let attributes = [
        KeyValue::new("messaging.system", "quorate"),
        KeyValue::new("messaging.operation.name", operation),
        KeyValue::new("messaging.operation.type", operation),
        KeyValue::new("messaging.destination.name", destination.to_owned()),
    ];
    let tracer = global::tracer("quorate");
    let span = tracer.span_builder(format!("{operation} {name}")).with_kind(kind);
    parent.with_span(span.with_attributes(attributes).start_with_context(&tracer, parent))
}

pub(crate) fn fail(context: &Context, error_type: &str, text: String) {
    context.span().set_attribute(KeyValue::new("error.type", error_type.to_owned()));
    context.span().set_status(Status::error(text));
}

/// Runs a handler within its span, which ends with the handler's outcome.
pub(crate) async fn within<T, E: AsRef<str>>(
    context: Context,
    handled: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    handled.with_context(context.clone()).await.inspect_err(|why| fail(&context, OTHER_ERROR, why.as_ref().to_owned()))
}
