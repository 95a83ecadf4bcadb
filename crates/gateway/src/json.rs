//! The JSON form of Protobuf messages. Fields have their names from `proto/`, and numbers are JSON numbers. Bytes are a
//! string if they are UTF-8, and otherwise Base64 in a field with the suffix `_base64`. A topic's messages look like
//! the output of `quorate read -o json`.

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage, Value};
use quorate_model::period::{parse_duration, rfc3339_millis};
use quorate_model::{Reason, text};
use serde_json::{Map, Value as Json};

use crate::encode::{self, Raw};
use crate::error::Failure;
use crate::pubsub;

/// Longest text of a timestamp, duration or field mask. Each name in a field mask becomes a separate allocation.
const WELL_KNOWN_BYTES_MAX: usize = 4_096;

/// Suffix of a field name whose value is in Base64.
const BASE64: &str = "_base64";

/// Message fields whose own fields are printed directly in the parent object.
const FLATTENED: [(&str, &str); 2] = [("quorate.v1.ReceivedMessage", "message"), ("quorate.v1.Delivery", "message")];

/// The field that is omitted when it is empty, as in the output of the command line.
const OMITTED_IF_EMPTY: &str = "quorate.v1.ReceivedMessage.publisher_id";

/// The path of a value in a request, such as `messages[3].attributes`.
pub(crate) enum FieldPath<'a> {
    Root,
    Field(&'a FieldPath<'a>, &'a str),
    Item(&'a FieldPath<'a>, usize),
}

impl fmt::Display for FieldPath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FieldPath::Root => f.write_str("request"),
            FieldPath::Field(FieldPath::Root, name) => f.write_str(name),
            FieldPath::Field(path, name) => write!(f, "{path}.{name}"),
            FieldPath::Item(path, index) => write!(f, "{path}[{index}]"),
        }
    }
}

/// Whether a message field's own fields are printed directly in the parent object.
pub(crate) fn is_flattened(field: &FieldDescriptor) -> bool {
    FLATTENED.contains(&(field.parent_message().full_name(), field.name()))
}

/// Parses a small message. Request bodies go through [`encode::message`], which builds no tree.
pub(crate) fn parse(descriptor: &MessageDescriptor, json: &Json) -> Result<DynamicMessage, Failure> {
    let text = json.to_string();
    let mut encoded = Vec::new();
    encode::message(descriptor, Raw::new(text.as_bytes())?.into(), None, None, &mut encoded)?;
    decode(descriptor, &encoded)
}

/// Decodes the output of [`encode::message`].
pub(crate) fn decode(descriptor: &MessageDescriptor, encoded: &[u8]) -> Result<DynamicMessage, Failure> {
    let message = DynamicMessage::decode(descriptor.clone(), encoded);
    message.map_err(|error| Failure::new(Reason::Internal, format!("the transcoded request is invalid: {error}")))
}

/// The `expected` text of the error for an unknown field.
pub(crate) fn expected_fields(descriptor: &MessageDescriptor) -> String {
    let names: Vec<String> = descriptor.fields().map(|field| field.name().to_owned()).collect();
    format!("one of these fields: {}", names.join(", "))
}

/// Looks up a field by name. Also returns whether its value is in Base64: the name has the suffix `_base64`, or the
/// field has bytes and belongs to Google's API.
pub(crate) fn field(descriptor: &MessageDescriptor, name: &str) -> Option<(FieldDescriptor, bool)> {
    let by_name = |name: &str| descriptor.get_field_by_name(name).or_else(|| descriptor.get_field_by_json_name(name));
    let of_bytes =
        || by_name(name.strip_suffix(BASE64)?).filter(|field| field.kind() == Kind::Bytes && !field.is_list());
    let with_form = |field: FieldDescriptor| {
        let is_base64 = field.kind() == Kind::Bytes && pubsub::is_google(descriptor);
        (field, is_base64)
    };
    by_name(name).map(with_form).or_else(|| of_bytes().map(|field| (field, true)))
}

/// Converts a JSON scalar. A message `kind` must be a well-known type.
pub(crate) fn parse_scalar(kind: &Kind, json: Json, path: &FieldPath<'_>) -> Result<Value, Failure> {
    let integer = |min: i128, max: i128| {
        let number = match &json {
            Json::Number(number) => number.to_string().parse().ok(),
            Json::String(text) => text.parse().ok(),
            _ => None,
        };
        let expected = || invalid(path, &json, &format!("a whole number from {min} to {max}"));
        number.filter(|number: &i128| (min..=max).contains(number)).ok_or_else(expected)
    };
    let text = |json: Json, expected: &str| match json {
        Json::String(text) => Ok(text),
        other => Err(invalid(path, &other, expected)),
    };

    Ok(match kind {
        Kind::Bool => Value::Bool(json.as_bool().ok_or_else(|| invalid(path, &json, "true or false"))?),
        Kind::String => Value::String(text(json, "text")?),
        Kind::Bytes => Value::Bytes(text(json, "text, or Base64 in a field whose name ends in _base64")?.into()),
        Kind::Uint32 | Kind::Fixed32 => Value::U32(narrow(integer(0, u32::MAX.into())?)),
        Kind::Uint64 | Kind::Fixed64 => Value::U64(narrow(integer(0, u64::MAX.into())?)),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Value::I32(narrow(integer(i32::MIN.into(), i32::MAX.into())?)),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Value::I64(narrow(integer(i64::MIN.into(), i64::MAX.into())?)),
        Kind::Double | Kind::Float => {
            let number = json.as_f64().ok_or_else(|| invalid(path, &json, "a number"))?;
            #[allow(clippy::cast_possible_truncation)]
            if *kind == Kind::Float { Value::F32(number as f32) } else { Value::F64(number) }
        }
        Kind::Enum(kind) => {
            let named = json.as_str().and_then(|name| kind.get_value_by_name(name));
            // In a URL's query, the number of an enum value arrives as text.
            let number = || json.as_i64().or_else(|| json.as_str()?.parse().ok());
            let numbered = || kind.get_value(number()?.try_into().ok()?);
            let value = named.or_else(numbered).ok_or_else(|| {
                let names: Vec<String> = kind.values().map(|value| value.name().to_owned()).collect();
                invalid(path, &json, &format!("one of {}", names.join(", ")))
            })?;
            Value::EnumNumber(value.number())
        }
        Kind::Message(descriptor) => Value::Message(parse_well_known(descriptor, &json, path)?),
    })
}

/// Converts a number that was checked against the range of its type.
fn narrow<T: TryFrom<i128> + Default>(number: i128) -> T {
    T::try_from(number).unwrap_or_default()
}

/// Decodes a JSON string in Base64.
pub(crate) fn parse_base64(json: &Json, path: &FieldPath<'_>) -> Result<Bytes, Failure> {
    let decoded = json.as_str().and_then(text::parse_base64);
    Ok(decoded.ok_or_else(|| invalid(path, json, "Base64"))?.into())
}

fn invalid(path: &FieldPath<'_>, json: &Json, expected: &str) -> Failure {
    let value = json.as_str().map_or_else(|| json.to_string(), str::to_owned);
    Failure::invalid(&path.to_string(), &value, expected)
}

/// Whether a message is a well-known type. Timestamps, durations and field masks are JSON strings.
pub(crate) fn is_well_known(descriptor: &MessageDescriptor) -> bool {
    descriptor.package_name() == "google.protobuf"
}

fn parse_well_known(
    descriptor: &MessageDescriptor,
    json: &Json,
    path: &FieldPath<'_>,
) -> Result<DynamicMessage, Failure> {
    let expected = match descriptor.name() {
        "Timestamp" => "a time such as 2030-01-31T08:00:00Z",
        "Duration" => "a duration such as 30s or 7d",
        _ => "names of fields, separated by commas",
    };
    if json.as_str().is_some_and(|text| text.len() > WELL_KNOWN_BYTES_MAX) {
        return Err(invalid(path, json, &format!("at most {WELL_KNOWN_BYTES_MAX} bytes")));
    }
    // Protobuf's JSON form allows only camel case in a field mask. The snake case of `proto/` is accepted too.
    if let Some(names) = json.as_str().filter(|_| descriptor.name() == "FieldMask") {
        let names = names.split(',').map(str::trim).filter(|name| !name.is_empty());
        let mut mask = DynamicMessage::new(descriptor.clone());
        mask.set_field_by_name("paths", Value::List(names.map(|name| Value::String(snake_case(name))).collect()));
        return Ok(mask);
    }
    // Protobuf's JSON form gives a duration only in seconds. The units of the command line and the configuration, such
    // as `7d`, are accepted too.
    let with_units =
        json.as_str().filter(|_| descriptor.name() == "Duration").and_then(|text| parse_duration(text).ok());
    let standard = match with_units {
        Some(duration) => Json::String(format!("{}.{:09}s", duration.as_secs(), duration.subsec_nanos())),
        None => json.clone(),
    };
    DynamicMessage::deserialize(descriptor.clone(), standard).map_err(|_| invalid(path, json, expected))
}

/// Converts a name such as `ackDeadline` to `ack_deadline`.
pub(crate) fn snake_case(name: &str) -> String {
    let mut converted = String::with_capacity(name.len());
    for letter in name.chars() {
        if letter.is_ascii_uppercase() {
            converted.push('_');
        }
        converted.push(letter.to_ascii_lowercase());
    }
    converted
}

/// Converts a message to JSON.
pub(crate) fn print(message: &DynamicMessage) -> Json {
    let descriptor = message.descriptor();
    if is_well_known(&descriptor) {
        return print_well_known(message);
    }
    let mut object = Map::new();
    for field in descriptor.fields() {
        if (field.supports_presence() || field.full_name() == OMITTED_IF_EMPTY) && !message.has_field(&field) {
            continue;
        }
        let value = message.get_field(&field);
        match &*value {
            Value::Bytes(bytes) => {
                match str::from_utf8(bytes) {
                    Ok(text) => object.insert(field.name().to_owned(), text.into()),
                    Err(_) => object.insert(format!("{}{BASE64}", field.name()), STANDARD.encode(bytes).into()),
                };
            }
            // An unspecified enum value is omitted.
            Value::EnumNumber(0) => {}
            value => match print_value(value, &field.kind()) {
                Json::Object(inner) if is_flattened(&field) => object.extend(inner),
                value => {
                    object.insert(field.name().to_owned(), value);
                }
            },
        }
    }
    Json::Object(object)
}

fn print_value(value: &Value, kind: &Kind) -> Json {
    match value {
        Value::Bool(value) => (*value).into(),
        Value::I32(value) => (*value).into(),
        Value::I64(value) => (*value).into(),
        Value::U32(value) => (*value).into(),
        Value::U64(value) => (*value).into(),
        Value::F32(value) => (*value).into(),
        Value::F64(value) => (*value).into(),
        Value::String(value) => value.as_str().into(),
        Value::Bytes(value) => STANDARD.encode(value).into(),
        Value::EnumNumber(number) => {
            let name = kind.as_enum().and_then(|kind| Some(kind.get_value(*number)?.name().to_owned()));
            name.map_or_else(|| (*number).into(), Json::String)
        }
        Value::Message(message) => print(message),
        Value::List(items) => items.iter().map(|item| print_value(item, kind)).collect(),
        Value::Map(entries) => {
            let value = kind.as_message().map(|entry| entry.map_entry_value_field().kind());
            let entries = entries.iter().map(|(key, item)| {
                let key = match print_value(&key.clone().into(), kind) {
                    Json::String(text) => text,
                    number => number.to_string(),
                };
                (key, print_value(item, value.as_ref().unwrap_or(kind)))
            });
            Json::Object(entries.collect())
        }
    }
}

fn print_well_known(message: &DynamicMessage) -> Json {
    let part =
        |name| message.get_field_by_name(name).and_then(|value| value.as_i64().or(value.as_i32().map(i64::from)));
    if message.descriptor().name() == "Timestamp"
        && let (Some(Ok(seconds)), Some(Ok(nanos))) =
            (part("seconds").map(u64::try_from), part("nanos").map(u32::try_from))
        && let Some(time) = UNIX_EPOCH.checked_add(Duration::new(seconds, nanos))
    {
        return rfc3339_millis(time).into();
    }
    serde_json::to_value(message).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use prost_reflect::DescriptorPool;
    use serde_json::json;

    use super::*;

    fn descriptor(name: &str) -> MessageDescriptor {
        let pool = DescriptorPool::decode(quorate_proto::FILE_DESCRIPTOR_SET).unwrap();
        pool.get_message_by_name(&format!("quorate.v1.{name}")).unwrap()
    }

    fn round_trip(name: &str, json: impl Into<Json>) -> Json {
        print(&parse(&descriptor(name), &json.into()).unwrap())
    }

    fn refused(name: &str, json: impl Into<Json>) -> String {
        parse(&descriptor(name), &json.into()).unwrap_err().line()
    }

    #[test]
    fn message_data_round_trips_through_json_as_text_or_base64() {
        let message = |data: Json| {
            let mut whole = json!({"attributes": {"a": "1"}, "ordering_key": "k", "priority": 3});
            whole.as_object_mut().unwrap().extend(data.as_object().unwrap().clone());
            whole
        };
        for data in [json!({"data": "grüße"}), json!({"data_base64": "/wA="}), json!({"data": ""})] {
            assert_eq!(round_trip("Message", message(data.clone())), message(data));
        }
        assert_eq!(round_trip("Message", message(json!({"data_base64": "aGk="}))), message(json!({"data": "hi"})));
    }

    #[test]
    fn base64_may_have_line_breaks() {
        for text in ["aGVs\nbG8=\n", "aGVs\r\nbG8\r\n"] {
            assert_eq!(round_trip("Message", json!({"data_base64": text}))["data"], "hello");
        }
        assert!(refused("Message", json!({"data_base64": "aGVs\n?G8="})).contains("Base64"));
    }

    #[test]
    fn times_and_durations_use_the_command_line_format() {
        let topic = json!({"name": "a", "retention": {"age": "7d"}, "labels": {}});
        assert_eq!(round_trip("Topic", topic)["retention"], json!({"age": "604800s"}));
        let message = json!({"deliver_at": "2030-01-31T08:00:00Z"});
        assert_eq!(round_trip("Message", message)["deliver_at"], "2030-01-31T08:00:00.000Z");
    }

    #[test]
    fn a_delivery_is_printed_as_one_flat_object() {
        let received = json!({"message": {"data": "x"}, "message_id": "id", "topic": "t", "partition": 1, "offset": 7});
        let delivery = json!({"message": received, "ack_id": "a", "delivery_attempt": 1});
        let flat = json!({
            "ack_id": "a", "attributes": {}, "data": "x", "delivery_attempt": 1, "last_error": "", "message_id": "id",
            "offset": 7, "ordering_key": "", "partition": 1, "priority": 0, "run_alone": false, "topic": "t"
        });
        assert_eq!(round_trip("Delivery", delivery), flat);
    }

    #[test]
    fn errors_name_the_field_its_value_and_the_expected_form() {
        let wrong = json!({"topic": "t", "messages": [{}, {"priority": -1}]});
        let text = refused("PublishRequest", wrong);
        assert!(
            text.contains(r#"messages[1].priority: \"-1\" isn't accepted; expected a whole number from 0"#),
            "{text}"
        );
        let text = refused("Topic", json!({"partition": 3}));
        assert!(text.contains("partition: ") && text.contains("partitions, replication_factor"), "{text}");
        let text = refused("Position", json!({"offset": 3, "last": 4}));
        assert!(text.contains("nothing beside"), "{text}");
        let text = refused("Topic", json!({"retention": {"age": "soon"}}));
        assert!(text.contains("retention.age: \\\"soon\\\"") && text.contains("30s or 7d"), "{text}");
        assert!(refused("Topic", json!([])).contains("an object"));
    }
}
