//! [`Span`]: the optional span of an operation. Without the feature `otel` it is empty, and does nothing.

#![cfg_attr(not(feature = "otel"), allow(unused_variables, clippy::ptr_arg))]

use std::collections::BTreeMap;
use std::fmt::Display;

#[cfg(feature = "otel")]
use opentelemetry::trace::{SpanKind, TraceContextExt as _};
use quorate_types::MessageId;

use crate::{ClientError, PublishError};

/// An error that can end a span.
pub(crate) trait SpanError: Display {
    #[cfg_attr(not(feature = "otel"), expect(dead_code))]
    fn error_type(&self) -> &str;
}

impl SpanError for ClientError {
    fn error_type(&self) -> &str {
        self.reason()
    }
}

impl SpanError for PublishError {
    fn error_type(&self) -> &str {
        self.reason()
    }
}

/// Begins the spans of a client, if it was asked to record them.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Spans {
    #[cfg(feature = "otel")]
    pub(crate) are_recorded: bool,
}

/// The span of one operation, which ends when this value is dropped. The context is boxed to keep the value small,
/// because each queued message has a span.
#[derive(Debug)]
pub(crate) struct Span {
    #[cfg(feature = "otel")]
    context: Option<Box<opentelemetry::Context>>,
}

impl Spans {
    pub(crate) fn send(self, destination: &str) -> Span {
        self.send_as(destination, destination)
    }

    pub(crate) fn send_as(self, name: &str, destination: &str) -> Span {
        Span {
            #[cfg(feature = "otel")]
            context: self
                .are_recorded
                .then(|| crate::otel::child("send", SpanKind::Producer, name, destination).into()),
        }
    }

    pub(crate) fn receive(self, topic: &str) -> Span {
        Span {
            #[cfg(feature = "otel")]
            context: self.are_recorded.then(|| crate::otel::child("receive", SpanKind::Consumer, topic, topic).into()),
        }
    }
}

impl Span {
    /// Makes this span the parent of a message's spans, unless the message has a trace.
    pub(crate) fn inject(&self, attributes: &mut Vec<(String, String)>) {
        #[cfg(feature = "otel")]
        if let Some(context) = &self.context {
            crate::otel::inject(context, attributes);
        }
    }

    /// Like [`Span::inject`], for the attributes of a request.
    pub(crate) fn inject_into_map(&self, attributes: &mut BTreeMap<String, String>) {
        #[cfg(feature = "otel")]
        if self.context.is_some() {
            let mut list = std::mem::take(attributes).into_iter().collect();
            self.inject(&mut list);
            attributes.extend(list);
        }
    }

    pub(crate) fn note_message_id(&self, id: MessageId) {
        #[cfg(feature = "otel")]
        if let Some(context) = &self.context {
            context.span().set_attribute(opentelemetry::KeyValue::new(crate::otel::MESSAGE_ID, id.to_string()));
        }
    }

    /// Ends the span with an outcome, and returns that.
    pub(crate) fn end<T, E: SpanError>(self, outcome: Result<T, E>) -> Result<T, E> {
        #[cfg(feature = "otel")]
        if let (Some(context), Err(error)) = (&self.context, &outcome) {
            crate::otel::fail(context, error.error_type(), error.to_string());
        }
        outcome
    }
}
