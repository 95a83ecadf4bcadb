//! Converts a gRPC stream to lines of JSON or to server-sent events. The last object is `end` or `error`; a response
//! without it was truncated.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE};
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use prost_reflect::{DynamicMessage, MessageDescriptor};
use quorate_model::Reason;
use serde_json::{Map, Value as Json, json};
use tonic::body::Body;

use crate::error::Failure;
use crate::json;
use crate::response::{Frames, check_status, decode};
use crate::route::{Form, Route};

/// The header in which `EventSource` returns the last event id when it reconnects.
pub(crate) const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// How long an event stream may be silent before it sends a comment line. Proxies commonly close a connection that is
/// idle for a minute.
const HEARTBEAT: Duration = Duration::from_secs(15);

/// The size at which a chunk of the response is complete. Event ids can make the text of a gRPC response a thousand
/// times as large, so it is produced in parts.
const CHUNK_BYTES: usize = 64 << 10;

/// The format of a streamed response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// A JSON object per line.
    Lines,
    /// Server-sent events, for browsers.
    Events,
}

impl Format {
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        let accepts = |value: &HeaderValue| value.to_str().is_ok_and(|value| value.contains("text/event-stream"));
        if headers.get_all(ACCEPT).iter().any(accepts) { Self::Events } else { Self::Lines }
    }

    /// Formats one object of a stream. The last one has the event name `end` or `error`.
    fn line(self, object: &Json, event: Option<&str>) -> String {
        match (self, event) {
            (Self::Lines, _) => format!("{object}\n"),
            (Self::Events, None) => format!("data: {object}\n\n"),
            (Self::Events, Some(name)) => format!("event: {name}\ndata: {object}\n\n"),
        }
    }

    fn response(self, body: Body) -> Response<Body> {
        let mut response = Response::new(body);
        let headers = [
            (CONTENT_TYPE, if self == Self::Lines { "application/x-ndjson" } else { "text/event-stream" }),
            (CACHE_CONTROL, "no-store"),
            // Without this header, nginx would hold back lines until its buffer is full.
            (HeaderName::from_static("x-accel-buffering"), "no"),
        ];
        response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
        response
    }
}

/// Converts the id of a read's event, such as `0:12,1:7:40`, to the request's fields that resume the read. An entry has
/// a partition, its next offset, and its compacted offset if the read hasn't passed that yet.
pub(crate) fn parse_event_id(id: &str) -> Result<Map<String, Json>, Failure> {
    let mut next_offsets = Map::new();
    let mut compacted_offsets = Map::new();
    for entry in id.split(',') {
        let numbers: Option<Vec<u64>> = entry.split(':').map(|number| number.parse().ok()).collect();
        match numbers.as_deref() {
            Some(&[partition, next, ref compacted @ ..])
                if compacted.len() <= 1 && u32::try_from(partition).is_ok() =>
            {
                next_offsets.insert(partition.to_string(), next.into());
                compacted_offsets.extend(compacted.first().map(|offset| (partition.to_string(), Json::from(*offset))));
            }
            _ => return Err(Failure::invalid("Last-Event-ID", id, "an event's id, such as 0:12,1:7")),
        }
    }
    let mut fields = Map::new();
    fields.insert("next_offsets".to_owned(), next_offsets.into());
    fields.insert("compacted_offsets".to_owned(), compacted_offsets.into());
    Ok(fields)
}

/// An event stream whose only event is an error. It replaces an HTTP error status, because `EventSource` reconnects
/// after a stream has ended, but gives up after an error status.
pub(crate) fn only_error(failure: &Failure) -> Response<Body> {
    let event = Format::Events.line(&failure.json(), Some("error"));
    Format::Events.response(Body::new(Full::new(Bytes::from(event))))
}

/// The HTTP response for the body of a gRPC stream. `is_resumed` tells whether the request is a read with
/// `next_offsets`.
pub(crate) fn response(route: &Route, body: Body, format: Format, is_resumed: bool) -> Response<Body> {
    let objects = JsonChunks {
        body,
        frames: Frames::default(),
        output: route.rpc.output(),
        format,
        next_offsets: (route.form == Form::Read).then(BTreeMap::new),
        compacted_offsets: BTreeMap::new(),
        has_started: false,
        is_resumed,
        unsent: Vec::new().into_iter(),
        is_finished: false,
    };
    let chunks = futures::stream::unfold(objects, move |mut objects| async move {
        let chunk = match format {
            Format::Lines => objects.next().await,
            Format::Events => {
                let next = tokio::time::timeout(HEARTBEAT, objects.next()).await;
                next.unwrap_or_else(|_| Some(": heartbeat\n\n".to_owned()))
            }
        };
        Some((Ok::<_, Infallible>(Frame::data(Bytes::from(chunk?))), objects))
    });
    format.response(Body::new(StreamBody::new(chunks)))
}

/// Turns the messages of a gRPC response stream into chunks of JSON text.
struct JsonChunks {
    body: Body,
    frames: Frames,
    output: MessageDescriptor,
    format: Format,
    /// Only for `:read`: the next offset of each partition.
    next_offsets: Option<BTreeMap<u64, u64>>,
    /// Only for `:read`: how far the partitions were compacted when the reader first began.
    compacted_offsets: BTreeMap<u64, u64>,
    /// Whether the node has reported where each partition starts. Only then can a read resume from `next_offsets`.
    has_started: bool,
    is_resumed: bool,
    /// The messages from the last gRPC response of a read that haven't been written to a chunk yet.
    unsent: std::vec::IntoIter<Json>,
    is_finished: bool,
}

impl JsonChunks {
    /// The next chunk of text. Nothing is lost if the future is dropped, which happens at each heartbeat.
    async fn next(&mut self) -> Option<String> {
        while !self.is_finished {
            if self.unsent.len() > 0 {
                return Some(self.messages());
            }
            if let Some(frame) = self.frames.next_message() {
                match decode(&self.output, frame).and_then(|response| self.receive(&response)) {
                    Ok(text) if text.is_empty() => continue,
                    Ok(text) => return Some(text),
                    Err(failure) => return Some(self.end(Err(failure))),
                }
            }
            let outcome = match self.body.frame().await {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => {
                        self.frames.extend(&data);
                        continue;
                    }
                    Err(frame) => frame.into_trailers().map_or(Ok(()), |trailers| check_status(&trailers)),
                },
                Some(Err(status)) => Err(Failure::from(&status)),
                None => Ok(()),
            };
            return Some(self.end(outcome));
        }
        None
    }

    /// Converts one gRPC response to text. The messages of a read aren't returned but put into `unsent`, to be written
    /// in chunks.
    fn receive(&mut self, response: &DynamicMessage) -> Result<String, Failure> {
        let mut object = json::print(response);
        if self.next_offsets.is_none() {
            let token = object["resume_token"].as_str().filter(|_| self.format == Format::Events);
            let id = token.map(|token| format!("id: {token}\n")).unwrap_or_default();
            return Ok(id + &self.format.line(&object, None));
        }
        for (partition, offset) in object["started"]["compacted_offsets"].as_object().into_iter().flatten() {
            self.compacted_offsets.extend(partition.parse::<u64>().ok().zip(offset.as_u64()));
        }
        if let Some(starts) = object["started"]["next_offsets"].as_object() {
            self.has_started = true;
            starts.iter().for_each(|(partition, offset)| self.advance(partition.parse().ok(), offset.as_u64()));
        }
        if self.is_resumed && !self.has_started {
            let text = "the node is too old to resume a read from next_offsets; upgrade it";
            return Err(Failure::new(Reason::Unsupported, text));
        }
        if let Some(Json::Array(messages)) = object.pointer_mut("/messages/messages").map(Json::take) {
            self.unsent = messages.into_iter();
            return Ok(String::new());
        }
        // The offset also advances past filtered or deleted messages, and to the end of the partition.
        for (part, next) in [("end", "end_offset"), ("deleted", "end_offset"), ("looked_through", "next_offset")] {
            self.advance(object[part]["partition"].as_u64(), object[part][next].as_u64());
        }
        // An event without data reaches no listener, but sets the id with which the client reconnects.
        let id = self.id_line();
        Ok(if id.is_empty() { id } else { id + "\n" })
    }

    fn messages(&mut self) -> String {
        let mut chunk = String::new();
        while chunk.len() < CHUNK_BYTES
            && let Some(message) = self.unsent.next()
        {
            let next = message["offset"].as_u64().map(|offset| offset.saturating_add(1));
            self.advance(message["partition"].as_u64(), next);
            chunk += &self.id_line();
            chunk += &self.format.line(&message, None);
        }
        chunk
    }

    fn advance(&mut self, partition: Option<u64>, next: Option<u64>) {
        if let (Some(offsets), Some(partition), Some(next)) = (&mut self.next_offsets, partition, next) {
            // The offset never moves back, although a lagging replica may report an end before the offset that the read
            // resumed from.
            offsets.entry(partition).and_modify(|known| *known = next.max(*known)).or_insert(next);
            if self.compacted_offsets.get(&partition).is_some_and(|compacted| *compacted <= next) {
                self.compacted_offsets.remove(&partition);
            }
        }
    }

    /// The `id` line of an event: the next offset of every partition. Empty if the stream has no ids.
    fn id_line(&self) -> String {
        if self.format == Format::Lines || !self.has_started {
            return String::new();
        }
        let mut entries = Vec::new();
        for (partition, next) in self.next_offsets.iter().flatten() {
            entries.push(match self.compacted_offsets.get(partition) {
                Some(compacted) => format!("{partition}:{next}:{compacted}"),
                None => format!("{partition}:{next}"),
            });
        }
        format!("id: {}\n", entries.join(","))
    }

    fn end(&mut self, outcome: Result<(), Failure>) -> String {
        self.is_finished = true;
        match (outcome, &self.next_offsets) {
            (Ok(()), None) => self.format.line(&json!({ "end": {} }), Some("end")),
            (Ok(()), Some(offsets)) => self.format.line(&json!({ "end": { "next_offsets": offsets } }), Some("end")),
            (Err(failure), offsets) => {
                let mut error = failure.json();
                if self.has_started {
                    error["next_offsets"] = json!(offsets);
                }
                if !self.compacted_offsets.is_empty() {
                    error["compacted_offsets"] = json!(self.compacted_offsets);
                }
                self.format.line(&error, Some("error"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures::{StreamExt, stream};
    use prost::Message as _;
    use quorate_proto::v1;
    use quorate_proto::v1::read_response::{Content, LookedThrough, Messages, Started};
    use tokio::time::Instant;

    use super::*;

    /// The HTTP body of a read whose gRPC stream sends these responses, and then stays open in silence.
    fn read(responses: Vec<Content>, format: Format, is_resumed: bool) -> Body {
        let frames = responses.into_iter().map(|content| {
            let message = v1::ReadResponse { content: Some(content) }.encode_to_vec();
            let frame = [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), &message].concat();
            Ok::<_, Infallible>(Frame::data(Bytes::from(frame)))
        });
        let body = Body::new(StreamBody::new(stream::iter(frames).chain(stream::pending())));
        let route = crate::ROUTES.iter().find(|route| route.form == Form::Read).unwrap();
        response(route, body, format, is_resumed).into_body()
    }

    async fn chunk(body: &mut Body) -> String {
        String::from_utf8(body.frame().await.unwrap().unwrap().into_data().unwrap().to_vec()).unwrap()
    }

    fn started(partitions: u32) -> Content {
        let next_offsets = (0..partitions).map(|partition| (partition, 0)).collect();
        Content::Started(Started { next_offsets, ..Default::default() })
    }

    fn messages(count: u64) -> Content {
        let messages = (0..count).map(|offset| v1::ReceivedMessage { offset, ..Default::default() });
        Content::Messages(Messages { messages: messages.collect() })
    }

    #[tokio::test(start_paused = true)]
    async fn events_have_ids_and_heartbeats_and_lines_have_neither() {
        let skipped = Content::LookedThrough(LookedThrough { partition: 1, next_offset: 9 });
        let responses = vec![started(2), messages(1), skipped];
        let mut events = read(responses.clone(), Format::Events, false);
        assert_eq!(chunk(&mut events).await, "id: 0:0,1:0\n\n");
        assert!(chunk(&mut events).await.starts_with("id: 0:1,1:0\ndata: {"));
        assert_eq!(chunk(&mut events).await, "id: 0:1,1:9\n\n");
        let idle_since = Instant::now();
        assert_eq!((chunk(&mut events).await.as_str(), idle_since.elapsed()), (": heartbeat\n\n", HEARTBEAT));

        let mut lines = read(responses, Format::Lines, false);
        assert!(chunk(&mut lines).await.starts_with('{'));
        assert!(tokio::time::timeout(10 * HEARTBEAT, lines.frame()).await.is_err());
    }

    #[tokio::test]
    async fn long_event_ids_do_not_enlarge_a_chunk() {
        let mut events = read(vec![started(1_000), messages(100)], Format::Events, false);
        let mut count = 0;
        while count < 100 {
            let chunk = chunk(&mut events).await;
            assert!(chunk.len() < 2 * CHUNK_BYTES);
            count += chunk.matches("data: ").count();
        }
    }

    #[tokio::test]
    async fn a_resumed_read_fails_if_the_node_does_not_report_its_start_offsets() {
        assert!(chunk(&mut read(vec![messages(1)], Format::Lines, true)).await.contains("too old to resume"));
        assert!(chunk(&mut read(vec![messages(1)], Format::Events, false)).await.starts_with("data: "));
    }
}
