//! [`Span`]: the optional span of an operation. Without the feature `otel` it is empty, and does nothing.

#![cfg_attr(not(feature = "otel"), allow(unused_variables, clippy::ptr_arg))]

use std::collections::BTreeMap;
use std::fmt::Display;

#[cfg(feature = "otel")]
use opentelemetry::trace::{SpanKind, Status, TraceContextExt as _};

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
        Span {
            #[cfg(feature = "otel")]
            context: self.are_recorded.then(|| crate::otel::child("send", SpanKind::Producer, destination).into()),
        }
    }

    pub(crate) fn receive(self, topic: &str) -> Span {
        Span {
            #[cfg(feature = "otel")]
            context: self.are_recorded.then(|| crate::otel::child("receive", SpanKind::Consumer, topic).into()),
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

    /// Ends the span with an outcome, and returns that.
    pub(crate) fn end<T, E: Display>(self, outcome: Result<T, E>) -> Result<T, E> {
        #[cfg(feature = "otel")]
        if let (Some(context), Err(error)) = (&self.context, &outcome) {
            context.span().set_status(Status::error(error.to_string()));
        }
        outcome
    }
}
