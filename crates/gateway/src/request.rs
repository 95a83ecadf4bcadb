//! Builds a gRPC request from the path, query and body of an HTTP request.

use std::borrow::Cow;

use bytes::Bytes;
use form_urlencoded::parse as parse_query;
use http::header::{
    ACCEPT, ACCEPT_ENCODING, AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE, HeaderName, TE, USER_AGENT,
};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Uri, Version};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use percent_encoding::percent_decode;
use prost::Message as _;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, Value};
use quorate_model::Reason;
use quorate_model::limits::MESSAGE_BYTES_CAP;
use serde_json::{Map, Value as Json};
use tonic::Status;
use tonic::body::Body;

use crate::encode::{self, Raw, Sources};
use crate::error::Failure;
use crate::response::FRAME_HEADER_BYTES;
use crate::route::{Form, RequestBody, Route};
use crate::stream::{LAST_EVENT_ID, parse_event_id};
use crate::trace::{self, TraceContext};
use crate::{json, pubsub};

/// Largest JSON body.
const JSON_BYTES_MAX: usize = 8 << 20;

/// Headers that are forwarded to the service. All others concern the HTTP connection.
const FORWARDED_HEADERS: [HeaderName; 5] = [
    AUTHORIZATION,
    USER_AGENT,
    HeaderName::from_static("grpc-timeout"),
    HeaderName::from_static("quorate-routing"),
    HeaderName::from_static("quorate-cluster-id"),
];

/// The header that marks a request as an event in the binary mode of CloudEvents.
const CLOUD_EVENT: &str = "ce-specversion";

/// The CloudEvents header for the partition key. It becomes the ordering key.
const CLOUD_EVENT_KEY: &str = "ce-partitionkey";

/// A marker in the extensions of a gRPC request: the request is a read that resumes from `next_offsets`.
#[derive(Clone, Copy)]
pub(crate) struct Resumed;

pub(crate) async fn transcode(
    route: &Route,
    fields: Vec<(String, String)>,
    request: Request<Body>,
) -> Result<Request<Body>, Failure> {
    let (mut parts, body) = request.into_parts();
    let uri = parts.uri.clone();
    check_utf8("path", uri.path())?;
    check_utf8("query", uri.query().unwrap_or_default())?;
    let query = parse_query(uri.query().unwrap_or_default().as_bytes());

    let frame = match route.form {
        Form::Json | Form::Read | Form::Upload | Form::Download => {
            let body =
                if route.body == RequestBody::None { Bytes::new() } else { read(&parts, body, JSON_BYTES_MAX).await? };
            let frame = from_json(route, &fields, query, &parts.headers, &body)?;
            if route.form == Form::Read {
                let message = json::decode(&route.rpc.input(), &frame[FRAME_HEADER_BYTES..])?;
                if message.get_field_by_name("as_batches").and_then(|it| it.as_bool()) == Some(true) {
                    return Err(Failure::invalid("as_batches", "true", "false: over HTTP, messages come one by one"));
                }
                if message.has_field_by_name("next_offsets") {
                    parts.extensions.insert(Resumed);
                }
            }
            frame
        }
        Form::Send => {
            let limit = usize::try_from(MESSAGE_BYTES_CAP).unwrap_or(usize::MAX);
            let data = read(&parts, body, limit).await?;
            let message = send(&route.rpc.input(), fields, query, &parts.headers, data)?;
            let mut frame = new_frame(message.encoded_len());
            message.encode_raw(&mut frame);
            frame
        }
    };

    Ok(grpc(route, parts, frame))
}

/// An empty gRPC frame with capacity for a message. [`finish_frame`] fills in the length.
pub(crate) fn new_frame(message_bytes: usize) -> Vec<u8> {
    let mut frame = Vec::with_capacity(FRAME_HEADER_BYTES + message_bytes);
    frame.resize(FRAME_HEADER_BYTES, 0);
    frame
}

pub(crate) fn finish_frame(mut frame: Vec<u8>) -> Bytes {
    let length = u32::try_from(frame.len() - FRAME_HEADER_BYTES).unwrap_or(u32::MAX);
    frame[1..FRAME_HEADER_BYTES].copy_from_slice(&length.to_be_bytes());
    frame.into()
}

/// Refuses a compressed body.
pub(crate) fn check_encoding(headers: &HeaderMap) -> Result<(), Failure> {
    let is_compressed = |encoding: &&HeaderValue| !encoding.as_bytes().eq_ignore_ascii_case(b"identity");
    if let Some(encoding) = headers.get(CONTENT_ENCODING).filter(is_compressed) {
        let encoding = String::from_utf8_lossy(encoding.as_bytes());
        let failure = Failure::invalid("content-encoding", &encoding, "a body that isn't compressed");
        return Err(failure.unsupported_media_type(ACCEPT_ENCODING, "identity"));
    }
    Ok(())
}

async fn read(parts: &Parts, body: Body, limit: usize) -> Result<Bytes, Failure> {
    check_encoding(&parts.headers)?;
    match Limited::new(body, limit).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => {
            let (reason, advice) = if limit > JSON_BYTES_MAX {
                (Reason::MessageTooLarge, "no topic takes larger messages; PUT it to /v1/topics/TOPIC/blobs")
            } else if pubsub::is_pubsub(parts.uri.path()) {
                (Reason::BatchTooLarge, "split it, or use gRPC")
            } else {
                (Reason::BatchTooLarge, "split it, or send a large message with :send")
            };
            let text = format!("the body has more than {limit} bytes; {advice}");
            Err(Failure::new(reason, text).with("limit", &limit.to_string()))
        }
        Err(error) => Err(match error.downcast_ref::<Status>() {
            Some(status) => Failure::from(status),
            None => Failure::new(Reason::InvalidArgument, format!("the body can't be read: {error}")),
        }),
    }
}

fn from_json<'a>(
    route: &Route,
    fields: &[(String, String)],
    query: impl Iterator<Item = (Cow<'a, str>, Cow<'a, str>)>,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<Vec<u8>, Failure> {
    let body_bytes = body.len();
    let (body, body_field) = match (&route.body, parse_body(headers, body)?) {
        (RequestBody::Field(field), body) => (body, Some(field.as_str())),
        (_, body) => (body.map(Raw::require_object).transpose()?, None),
    };

    let mut request = Map::new();
    let input = route.rpc.input();
    for (name, text) in fields {
        set(&input, &mut request, name, text, name)?;
    }
    for (name, text) in query {
        if pubsub::is_google(&input) && pubsub::is_system_parameter(&name, &text)? {
            continue;
        }
        check_path_is_kept(&input, fields, &name, &text)?;
        // A flag such as `start.latest` is a message without fields. With the value `false`, it stays unset.
        if text != "false" || !resolve(&input, &name).and_then(|mut path| path.pop()).is_some_and(|it| is_flag(&it)) {
            set(&input, &mut request, &name, &text, &name)?;
        }
    }

    if route.form == Form::Read {
        request.insert("report_start".to_owned(), true.into());
    }
    // `Last-Event-ID` overrides the URL's position. The header is more recent, because `EventSource` repeats the URL
    // unchanged when it reconnects.
    if let Some(id) = headers.get(LAST_EVENT_ID).filter(|id| !id.is_empty()) {
        let id = String::from_utf8_lossy(id.as_bytes());
        if route.form == Form::Read {
            request.extend(parse_event_id(&id)?);
        } else if input.get_field_by_name("resume_token").is_some() {
            request.insert("resume_token".to_owned(), id.into_owned().into());
        }
    }

    let url = Json::Object(request).to_string();
    let mut frame = new_frame(body_bytes + url.len());
    let sources = Sources { body, url: Some(Raw::new(url.as_bytes())?) };
    encode::message(&input, sources, body_field, TraceContext::of(headers).as_ref(), &mut frame)?;
    Ok(frame)
}

/// Refuses a part of a URL whose escapes aren't UTF-8. Replacing those bytes would make different keys equal.
fn check_utf8(part: &str, encoded: &str) -> Result<(), Failure> {
    let decoded = percent_decode(encoded.as_bytes()).decode_utf8();
    decoded.map(drop).map_err(|_| Failure::invalid(part, encoded, "text whose percent escapes are UTF-8"))
}

/// Refuses a query parameter that would change a field of the path, or replace a message that holds one. Proxies and
/// logs rely on the path to identify the resource that a request acts on.
fn check_path_is_kept(
    input: &MessageDescriptor,
    path_fields: &[(String, String)],
    name: &str,
    text: &str,
) -> Result<(), Failure> {
    let Some(target) = resolve(input, name) else { return Ok(()) };
    for (path_name, path_text) in path_fields {
        let Some(in_path) = resolve(input, path_name) else { continue };
        let repeats_path = in_path == target && path_text == text;
        if in_path.starts_with(&target) && !repeats_path {
            return Err(Failure::invalid(name, text, &format!("no such parameter: the path sets {path_name}")));
        }
    }
    Ok(())
}

/// Resolves a name such as `topic.name`, in any accepted spelling, to its fields. `None` if it names no field.
fn resolve(descriptor: &MessageDescriptor, name: &str) -> Option<Vec<FieldDescriptor>> {
    let mut parent = Some(descriptor.clone());
    let field = |part| {
        let (field, _) = json::field(parent.as_ref()?, part)?;
        parent = field.kind().as_message().cloned();
        Some(field)
    };
    name.split('.').map(field).collect()
}

/// Whether a field is a message without fields, which a query sets like a boolean.
pub(crate) fn is_flag(field: &FieldDescriptor) -> bool {
    field.kind().as_message().is_some_and(|message| message.fields().len() == 0)
}

/// Checks the syntax of the body. `None` if it is empty: for many methods the path is enough.
///
/// JSON is accepted with any content type, because `curl` and others declare a form by default.
fn parse_body<'a>(headers: &HeaderMap, body: &'a [u8]) -> Result<Option<Raw<'a>>, Failure> {
    // Some programs begin their files with a byte-order mark.
    let body = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body);
    let Some(first) = body.trim_ascii().first() else { return Ok(None) };
    Raw::new(body).map(Some).map_err(|failure| {
        let declared = headers.get(CONTENT_TYPE).map(|it| String::from_utf8_lossy(it.as_bytes()).to_ascii_lowercase());
        match declared.filter(|declared| !declared.contains("json") && !b"{[".contains(first)) {
            Some(declared) => Failure::invalid("content-type", &declared, "a body in JSON")
                .unsupported_media_type(ACCEPT, "application/json"),
            None => failure,
        }
    })
}

/// Sets the field `name`, such as `start.last`, in a JSON object to a value from the path or the query.
fn set(
    descriptor: &MessageDescriptor,
    object: &mut Map<String, Json>,
    name: &str,
    text: &str,
    full_name: &str,
) -> Result<(), Failure> {
    let (first, rest) = name.split_once('.').map_or((name, None), |(first, rest)| (first, Some(rest)));
    let Some((field, _)) = json::field(descriptor, first) else {
        if pubsub::is_ignored_field(descriptor, first) {
            return Ok(());
        }
        return Err(Failure::invalid(full_name, text, &json::expected_fields(descriptor)));
    };

    let kind = field.kind();
    if let Some(rest) = rest {
        let inner = kind.as_message().filter(|inner| !field.is_list() && !json::is_well_known(inner));
        let inner = inner.ok_or_else(|| Failure::invalid(full_name, text, &format!("no field below {first}")))?;
        let value = object.entry(first).or_insert_with(|| Json::Object(Map::new()));
        let Json::Object(value) = value else { return Err(Failure::invalid(first, &value.to_string(), "an object")) };
        if field.is_map() {
            value.insert(rest.to_owned(), text.into());
            return Ok(());
        }
        return set(inner, value, rest, text, full_name);
    }

    let value = match (&kind, text) {
        (Kind::Bool, "true") => true.into(),
        (Kind::Bool, "false") => false.into(),
        // An empty value or `true` sets a message without fields, such as `start.earliest`.
        (Kind::Message(inner), "" | "true") if !json::is_well_known(inner) => Json::Object(Map::new()),
        (Kind::Message(_), _) if field.is_map() => {
            let invalid = |_| Failure::invalid(full_name, text, &format!("a JSON object, or {full_name}.KEY=VALUE"));
            let entries: Map<String, Json> = serde_json::from_str(text).map_err(invalid)?;
            if let Some(Json::Object(known)) = object.get_mut(first) {
                known.extend(entries);
                return Ok(());
            }
            Json::Object(entries)
        }
        // `partitions=3` names a partition without a position of its own.
        (Kind::Message(inner), _) if is_partition(inner) => serde_json::json!({ "partition": text }),
        _ => text.into(),
    };

    if field.is_list() {
        match object.entry(first).or_insert_with(|| Json::Array(Vec::new())) {
            Json::Array(items) => items.push(value),
            other => return Err(Failure::invalid(first, &other.to_string(), "a list")),
        }
    } else {
        object.insert(first.to_owned(), value);
    }
    Ok(())
}

/// Whether a message type is `PartitionPosition`, which a query writes as just the number of the partition.
pub(crate) fn is_partition(message: &MessageDescriptor) -> bool {
    message.full_name() == "quorate.v1.PartitionPosition"
}

/// Builds a publish request for one message whose data is the body. The query parameter `partition` applies to the
/// request, and all others to the message.
pub(crate) fn send<'a>(
    input: &MessageDescriptor,
    fields: Vec<(String, String)>,
    query: impl Iterator<Item = (Cow<'a, str>, Cow<'a, str>)>,
    headers: &HeaderMap,
    data: Bytes,
) -> Result<DynamicMessage, Failure> {
    let unexpected = || Failure::new(Reason::Internal, "the publish request has no list of messages");
    let messages = input.get_field_by_name("messages").ok_or_else(unexpected)?;
    let Kind::Message(descriptor) = messages.kind() else { return Err(unexpected()) };
    let mut request = Map::new();
    let mut message = Map::new();
    for (name, text) in fields {
        set(input, &mut request, &name, &text, &name)?;
    }
    for (name, text) in query {
        match &*name {
            "partition" => set(input, &mut request, &name, &text, &name)?,
            "data" | "data_base64" => return Err(Failure::invalid(&name, &text, "the data in the body")),
            _ => set(&descriptor, &mut message, &name, &text, &name)?,
        }
    }
    let mut message = json::parse(&descriptor, &Json::Object(message))?;
    cloud_event(&mut message, headers);
    trace_context(&mut message, headers);
    message.set_field_by_name("data", Value::Bytes(data));
    let mut request = json::parse(input, &Json::Object(request))?;
    request.set_field(&messages, Value::List(vec![Value::Message(message)]));
    Ok(request)
}

/// Copies the headers of a CloudEvent into the message's attributes.
fn cloud_event(message: &mut DynamicMessage, headers: &HeaderMap) {
    if !headers.contains_key(CLOUD_EVENT) {
        return;
    }
    let event = headers.iter().filter(|(name, _)| name.as_str().starts_with("ce-") || *name == CONTENT_TYPE);
    let decoded = |value: &HeaderValue| percent_decode(value.as_bytes()).decode_utf8_lossy().into_owned();
    let attributes: Vec<(String, String)> = event.map(|(name, value)| (name.to_string(), decoded(value))).collect();
    let key = headers.get(CLOUD_EVENT_KEY).map(decoded);
    let has_key = message.get_field_by_name("ordering_key").is_some_and(|key| key.as_str() != Some(""));
    if let Some(key) = key.filter(|_| !has_key) {
        message.set_field_by_name("ordering_key", Value::String(key));
    }
    if let Some(Value::Map(known)) = message.get_field_by_name_mut("attributes") {
        for (name, value) in attributes {
            known.entry(MapKey::String(name)).or_insert(Value::String(value));
        }
    }
}

/// Copies the request's trace context into the message's attributes.
fn trace_context(message: &mut DynamicMessage, headers: &HeaderMap) {
    let Some(context) = TraceContext::of(headers) else { return };
    let Some(Value::Map(known)) = message.get_field_by_name_mut("attributes") else { return };
    let has_context = known.keys().filter_map(MapKey::as_str).any(trace::is_context);
    for (name, value) in context.attributes(known.len(), has_context) {
        known.insert(MapKey::String((*name).to_owned()), Value::String(value.clone()));
    }
}

/// Builds the gRPC request, whose body is one uncompressed frame.
pub(crate) fn grpc(route: &Route, parts: Parts, frame: Vec<u8>) -> Request<Body> {
    let mut request = Request::new(Body::new(Full::new(finish_frame(frame))));
    let path = format!("/{}/{}", route.rpc.parent_service().full_name(), route.rpc.name());
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::try_from(path).unwrap_or_default();
    *request.version_mut() = Version::HTTP_2;
    *request.extensions_mut() = parts.extensions;
    let headers = request.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(TE, HeaderValue::from_static("trailers"));
    for name in FORWARDED_HEADERS {
        if let Some(value) = parts.headers.get(&name) {
            headers.insert(name, value.clone());
        }
    }
    request
}
