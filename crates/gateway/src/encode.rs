//! Encodes a JSON request as Protobuf without building a tree of either. Memory use is the input, the output and one
//! scalar at a time.

use std::collections::BTreeMap;

use prost::Message as _;
use prost::encoding::{self, WireType, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor, Value};
use quorate_model::Reason;
use serde::de::IgnoredAny;
use serde_json::Value as Json;

use crate::error::Failure;
use crate::json::{self, FieldPath};
use crate::pubsub;
use crate::trace::{self, TRACED_MESSAGES_MAX, TraceContext};

/// Most list items in one request, over all its lists. It limits what the service has to decode. The largest valid
/// request is a batch of 100 transactions, each with 1,000 messages and 1,000 ack ids.
pub(crate) const LIST_ITEMS_MAX: usize = 250_000;

/// Deepest nesting of messages in a request.
const DEPTH_MAX: usize = 32;

/// The text of one JSON value whose syntax has been checked, without surrounding white space.
#[derive(Clone, Copy)]
pub(crate) struct Raw<'a>(&'a str);

/// The value of a field in the body, and in the URL's path or query. The URL's value replaces a scalar, extends a list,
/// and is merged into an object.
#[derive(Clone, Copy, Default)]
pub(crate) struct Sources<'a> {
    pub(crate) body: Option<Raw<'a>>,
    pub(crate) url: Option<Raw<'a>>,
}

struct Encoder<'a> {
    output: &'a mut Vec<u8>,
    items: usize,
    depth: usize,
    trace: Option<&'a TraceContext>,
    /// The number of messages that were considered for the trace context so far. [`TRACED_MESSAGES_MAX`] limits it.
    traced: usize,
    /// Whether the request creates a subscription.
    subscribes: bool,
}

/// Appends a message to `output`. With `body_field`, the body is the value of that field instead of the whole message.
pub(crate) fn message(
    descriptor: &MessageDescriptor,
    sources: Sources<'_>,
    body_field: Option<&str>,
    trace: Option<&TraceContext>,
    output: &mut Vec<u8>,
) -> Result<(), Failure> {
    let root = &FieldPath::Root;
    let mut members =
        members(descriptor, Sources { body: sources.body.filter(|_| body_field.is_none()), ..sources }, root)?;
    if let Some(name) = body_field {
        members.entry(name.to_owned()).or_default().body = sources.body;
    }
    let subscribes = descriptor.full_name() == "quorate.v1.CreateSubscriptionRequest";
    Encoder { output, items: 0, depth: 0, trace, traced: 0, subscribes }.fields(descriptor, &members, root)
}

/// The members of an object by name. The last duplicate wins. An unknown name fails at once, which keeps the map small.
fn members<'a>(
    descriptor: &MessageDescriptor,
    sources: Sources<'a>,
    path: &FieldPath<'_>,
) -> Result<BTreeMap<String, Sources<'a>>, Failure> {
    let mut members = BTreeMap::<String, Sources<'a>>::new();
    for (object, is_url) in [(sources.body, false), (sources.url, true)] {
        let Some(object) = object else { continue };
        object.for_each_member(path, |name, value| {
            if json::field(descriptor, &name).is_none() {
                if pubsub::is_ignored_field(descriptor, &name) {
                    return Ok(());
                }
                return Err(value.invalid(&FieldPath::Field(path, &name), &json::expected_fields(descriptor)));
            }
            let member = members.entry(name).or_default();
            *(if is_url { &mut member.url } else { &mut member.body }) = Some(value);
            Ok(())
        })?;
    }
    Ok(members)
}

impl Encoder<'_> {
    fn fields(
        &mut self,
        descriptor: &MessageDescriptor,
        members: &BTreeMap<String, Sources<'_>>,
        path: &FieldPath<'_>,
    ) -> Result<(), Failure> {
        // A request may name a field in several spellings, such as `ackDeadline` and `ack_deadline`. The last in
        // alphabetical order wins. That is the spelling of the URL's path, so the body can't override the path.
        let mut fields = BTreeMap::new();
        for (name, sources) in members {
            // An empty object in the URL replaces the body's value.
            let body = sources.body.filter(|body| body.0 != "null" && sources.url.is_none_or(|url| url.0 != "{}"));
            let sources = Sources { body, url: sources.url.filter(|url| url.0 != "null") };
            let (Some((field, is_base64)), Some(last)) = (json::field(descriptor, name), sources.last()) else {
                continue;
            };
            let oneof = field.containing_oneof();
            if let Some(other) = oneof.and_then(|it| it.fields().find(|other| fields.contains_key(&other.number()))) {
                return Err(last.invalid(&FieldPath::Field(path, name), &format!("nothing beside {}", other.name())));
            }
            fields.insert(field.number(), (field, is_base64, name, sources, last));
        }
        // A new subscription is ordered unless the request says otherwise. A route keeps the order by itself.
        if self.subscribes
            && let Some(ordered) = descriptor.get_field_by_name("ordered")
            && !fields.values().any(|(field, ..)| matches!(field.name(), "ordered" | "route"))
        {
            encoding::bool::encode(ordered.number(), &true, self.output);
        }
        for (field, is_base64, name, sources, last) in fields.into_values() {
            let path = FieldPath::Field(path, name);
            if pubsub::stands_for_message(&field) {
                if !last.is_empty(&path)? {
                    encoding::bytes::encode(field.number(), &vec![1], self.output);
                }
            } else if is_base64 {
                let bytes = json::parse_base64(&last.scalar(&path, "Base64")?, &path)?;
                encoding::bytes::encode(field.number(), &bytes, self.output);
            } else {
                self.field(&field, sources, &path)?;
            }
        }
        self.trace(descriptor, members.get("attributes").copied().unwrap_or_default(), path)
    }

    /// Adds the request's trace context to the message that is being written, whose `attributes` have been checked.
    fn trace(
        &mut self,
        descriptor: &MessageDescriptor,
        attributes: Sources<'_>,
        path: &FieldPath<'_>,
    ) -> Result<(), Failure> {
        let context = self.trace.filter(|_| self.traced < TRACED_MESSAGES_MAX && trace::is_traced(descriptor));
        let Some((context, field)) = context.and_then(|it| Some((it, descriptor.get_field_by_name("attributes")?)))
        else {
            return Ok(());
        };
        self.traced += 1;
        let mut count = 0;
        let mut has_context = false;
        for object in [attributes.body, attributes.url].into_iter().flatten().filter(|it| it.0.starts_with('{')) {
            object.for_each_member(path, |name, _| {
                count += 1;
                has_context |= trace::is_context(&name);
                Ok(())
            })?;
        }
        context.attributes(count, has_context).iter().try_for_each(|(name, value)| {
            self.delimited(field.number(), |this| {
                encoding::string::encode(1, &(*name).to_owned(), this.output);
                encoding::string::encode(2, value, this.output);
                Ok(())
            })
        })
    }

    fn field(&mut self, field: &FieldDescriptor, sources: Sources<'_>, path: &FieldPath<'_>) -> Result<(), Failure> {
        let number = field.number();
        let kind = field.kind();
        let mut both = [sources.body, sources.url].into_iter().flatten();

        if let Some(entry) = kind.as_message().filter(|_| field.is_map()) {
            let key_kind = entry.map_entry_key_field().kind();
            let value_kind = entry.map_entry_value_field().kind();
            return both.try_for_each(|object| {
                object.for_each_member(path, |key, value| {
                    self.delimited(number, |this| {
                        let path = FieldPath::Field(path, &key);
                        this.scalar(1, &key_kind, json::parse_scalar(&key_kind, key.as_str().into(), &path)?);
                        this.value(2, &value_kind, value.into(), &path)
                    })
                })
            });
        }

        if !field.is_list() {
            return self.value(number, &kind, sources, path);
        }

        let mut index = 0;
        for list in both {
            let mut rest = list.0.strip_prefix('[').ok_or_else(|| list.invalid(path, "a list"))?;
            while let Some(item) = Raw::next(&mut rest) {
                self.items += 1;
                if self.items > LIST_ITEMS_MAX {
                    let text = format!("{path}: the request has more than {LIST_ITEMS_MAX} list items; split it");
                    let failure = Failure::new(Reason::BatchTooLarge, text).with("field", &path.to_string());
                    return Err(failure.with("limit", &LIST_ITEMS_MAX.to_string()));
                }
                self.value(number, &kind, item.into(), &FieldPath::Item(path, index))?;
                index += 1;
            }
        }
        Ok(())
    }

    fn value(&mut self, number: u32, kind: &Kind, sources: Sources<'_>, path: &FieldPath<'_>) -> Result<(), Failure> {
        let Some(last) = sources.last() else { return Ok(()) };
        let Some(descriptor) = kind.as_message().filter(|it| !json::is_well_known(it)) else {
            // No scalar accepts null, so it stands in for a list or an object to get the error without parsing them.
            let scalar = last.parse_scalar().unwrap_or(Json::Null);
            let is_null = scalar.is_null();
            let value = json::parse_scalar(kind, scalar, path);
            let value = value.map_err(|error| if is_null { last.invalid(path, error.expected()) } else { error })?;
            self.scalar(number, kind, value);
            return Ok(());
        };
        if self.depth == DEPTH_MAX {
            return Err(last.invalid(path, &format!("objects nested at most {DEPTH_MAX} deep")));
        }
        let members = members(descriptor, sources, path)?;
        self.depth += 1;
        self.delimited(number, |this| this.fields(descriptor, &members, path))?;
        self.depth -= 1;
        Ok(())
    }

    /// Writes a length-delimited field whose content `write` appends.
    fn delimited(&mut self, number: u32, write: impl FnOnce(&mut Self) -> Result<(), Failure>) -> Result<(), Failure> {
        encode_key(number, WireType::LengthDelimited, self.output);
        let start = self.output.len();
        write(self)?;
        let end = self.output.len();
        encode_varint((end - start) as u64, self.output);
        let length_bytes = self.output.len() - end;
        self.output[start..].rotate_right(length_bytes);
        Ok(())
    }

    fn scalar(&mut self, number: u32, kind: &Kind, value: Value) {
        let output = &mut *self.output;
        match (value, kind) {
            (Value::Bool(value), _) => encoding::bool::encode(number, &value, output),
            (Value::I32(value), Kind::Sint32) => encoding::sint32::encode(number, &value, output),
            (Value::I32(value), Kind::Sfixed32) => encoding::sfixed32::encode(number, &value, output),
            (Value::I32(value) | Value::EnumNumber(value), _) => encoding::int32::encode(number, &value, output),
            (Value::I64(value), Kind::Sint64) => encoding::sint64::encode(number, &value, output),
            (Value::I64(value), Kind::Sfixed64) => encoding::sfixed64::encode(number, &value, output),
            (Value::I64(value), _) => encoding::int64::encode(number, &value, output),
            (Value::U32(value), Kind::Fixed32) => encoding::fixed32::encode(number, &value, output),
            (Value::U32(value), _) => encoding::uint32::encode(number, &value, output),
            (Value::U64(value), Kind::Fixed64) => encoding::fixed64::encode(number, &value, output),
            (Value::U64(value), _) => encoding::uint64::encode(number, &value, output),
            (Value::F32(value), _) => encoding::float::encode(number, &value, output),
            (Value::F64(value), _) => encoding::double::encode(number, &value, output),
            (Value::String(value), _) => encoding::string::encode(number, &value, output),
            (Value::Bytes(value), _) => encoding::bytes::encode(number, &value, output),
            (Value::Message(value), _) => encoding::bytes::encode(number, &value.encode_to_vec(), output),
            // These can't occur, because `json::parse_scalar` returns neither a list nor a map.
            (Value::List(_) | Value::Map(_), _) => {}
        }
    }
}

impl<'a> Sources<'a> {
    fn last(self) -> Option<Raw<'a>> {
        self.url.or(self.body)
    }
}

impl<'a> From<Raw<'a>> for Sources<'a> {
    fn from(body: Raw<'a>) -> Self {
        Self { body: Some(body), url: None }
    }
}

impl<'a> Raw<'a> {
    /// Checks the encoding and syntax of a JSON text.
    pub(crate) fn new(json: &'a [u8]) -> Result<Self, Failure> {
        let invalid = |error: &dyn std::error::Error| {
            let start = String::from_utf8_lossy(&json[..json.len().min(100)]);
            Failure::invalid("body", &start, &format!("JSON in UTF-8 ({error})"))
        };
        let text = str::from_utf8(json).map_err(|error| invalid(&error))?;
        serde_json::from_str::<IgnoredAny>(text).map_err(|error| invalid(&error))?;
        Ok(Self(text.trim_ascii()))
    }

    /// Fails with an error about the field `body` unless the value is an object.
    pub(crate) fn require_object(self) -> Result<Self, Failure> {
        if self.0.starts_with('{') { Ok(self) } else { Err(Failure::invalid("body", self.0, "an object")) }
    }

    /// Whether an object or a list is empty. Fails for a scalar.
    fn is_empty(self, path: &FieldPath<'_>) -> Result<bool, Failure> {
        let mut rest = self.0.strip_prefix(['{', '[']).ok_or_else(|| self.invalid(path, "an object or a list"))?;
        Ok(Self::next(&mut rest).is_none())
    }

    /// Takes the next value or member name from the inside of a list or object. `None` at the closing bracket.
    fn next(rest: &mut &'a str) -> Option<Self> {
        let text = rest.trim_start_matches([' ', '\t', '\r', '\n', ',', ':']);
        if text.starts_with([']', '}']) {
            return None;
        }
        let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
        values.next()?.ok()?;
        let (value, after) = text.split_at_checked(values.byte_offset())?;
        *rest = after;
        Some(Self(value))
    }

    fn for_each_member(
        self,
        path: &FieldPath<'_>,
        mut visit: impl FnMut(String, Self) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut rest = self.0.strip_prefix('{').ok_or_else(|| self.invalid(path, "an object"))?;
        while let Some(name) = Self::next(&mut rest) {
            let name = serde_json::from_str(name.0).map_err(|_| name.invalid(path, "a name in valid Unicode"))?;
            let value = Self::next(&mut rest).ok_or_else(|| self.invalid(path, "an object"))?;
            visit(name, value)?;
        }
        Ok(())
    }

    /// Parses the value as a scalar. `None` for a list, an object, a number out of range, or a string with half a
    /// surrogate pair.
    fn parse_scalar(self) -> Option<Json> {
        if self.0.starts_with(['[', '{']) { None } else { serde_json::from_str(self.0).ok() }
    }

    fn scalar(self, path: &FieldPath<'_>, expected: &str) -> Result<Json, Failure> {
        self.parse_scalar().ok_or_else(|| self.invalid(path, expected))
    }

    fn invalid(self, path: &FieldPath<'_>, expected: &str) -> Failure {
        let unquoted = self.0.strip_prefix('"').and_then(|text| text.strip_suffix('"'));
        Failure::invalid(&path.to_string(), unquoted.unwrap_or(self.0), expected)
    }
}
