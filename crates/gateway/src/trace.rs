//! Copies the W3C trace context from a request's headers into the attributes of the messages that it sends.

use http::HeaderMap;
use prost_reflect::MessageDescriptor;
use quorate_model::limits::ATTRIBUTES_MAX;

const PARENT: &str = "traceparent";
const STATE: &str = "tracestate";

/// The size of `tracestate` that W3C Trace Context asks to propagate. A longer one is dropped.
const STATE_BYTES_MAX: usize = 512;

/// Most messages of one request that get the context. It limits how much the headers can enlarge a request.
pub(crate) const TRACED_MESSAGES_MAX: usize = quorate_model::limits::BATCH_RECORDS_MAX;

/// The message types whose `attributes` carry a trace.
const TRACED_TYPES: [&str; 3] =
    ["quorate.v1.Message", "quorate.v1.SendRequestRequest", "quorate.v1.GatherRepliesRequest"];

/// The trace context of a request, as attributes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TraceContext(Vec<(&'static str, String)>);

impl TraceContext {
    /// Reads the trace context from a request's headers. `None` unless there is exactly one valid `traceparent`: the
    /// specification says to ignore an invalid one.
    pub(crate) fn of(headers: &HeaderMap) -> Option<Self> {
        let mut parents = headers.get_all(PARENT).iter();
        let parent = parents.next().filter(|_| parents.next().is_none())?.to_str().ok()?;
        let mut attributes = vec![(PARENT, parse_parent(parent)?)];
        let states: Option<Vec<&str>> = headers.get_all(STATE).iter().map(|state| state.to_str().ok()).collect();
        let state = states.unwrap_or_default().join(",");
        if (1..=STATE_BYTES_MAX).contains(&state.len()) {
            attributes.push((STATE, state));
        }
        Some(Self(attributes))
    }

    /// The attributes to add to a message that has `count` attributes already. There are none if the message has a
    /// trace context of its own, or would exceed [`ATTRIBUTES_MAX`].
    pub(crate) fn attributes(&self, count: usize, has_context: bool) -> &[(&'static str, String)] {
        if has_context || count + self.0.len() > ATTRIBUTES_MAX { &[] } else { &self.0 }
    }
}

/// Whether messages of this type get the context.
pub(crate) fn is_traced(message: &MessageDescriptor) -> bool {
    TRACED_TYPES.contains(&message.full_name())
}

/// Whether an attribute is part of a trace context.
pub(crate) fn is_context(attribute: &str) -> bool {
    [PARENT, STATE].contains(&attribute)
}

/// Checks a `traceparent`, and converts one of a later version to version 00.
fn parse_parent(text: &str) -> Option<String> {
    let mut parts = text.split('-');
    let mut hex = |digits: usize| {
        let is_hex = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        parts.next().filter(|part| part.len() == digits && part.bytes().all(is_hex))
    };
    let version = hex(2)?;
    let trace = hex(32)?;
    let span = hex(16)?;
    let flags = hex(2)?;
    let is_zero = |id: &str| id.bytes().all(|byte| byte == b'0');
    let is_invalid = version == "ff" || is_zero(trace) || is_zero(span) || (version == "00" && parts.next().is_some());
    (!is_invalid).then(|| format!("00-{trace}-{span}-{flags}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_traceparent_is_accepted() {
        let valid = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        assert_eq!(parse_parent(valid).as_deref(), Some(valid));
        assert_eq!(parse_parent(&format!("01{}-more", &valid[2..])).as_deref(), Some(valid));
        for invalid in [
            format!("{valid}-more"),
            format!("ff{}", &valid[2..]),
            valid.to_uppercase(),
            valid.replace("b7ad6b7169203331", "0000000000000000"),
            valid.replace("0af7651916cd43dd8448eb211c80319c", &"0".repeat(32)),
            valid[..54].to_owned(),
            String::new(),
        ] {
            assert_eq!(parse_parent(&invalid), None, "{invalid}");
        }
    }
}
