//! Builds requests from their descriptors: plausible ones, whose fields are then replaced by boundary values.

use std::collections::HashMap;

use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, ReflectMessage, Value};
use quorate_model::partition::subscription::deliver::LeaseId;
use quorate_model::{AckId, MessageId, Offset, PartitionId, TopicId};

const NUMBERS: [u64; 10] = [0, 1, 2, 1_000, 1 << 31, (1 << 31) - 1, u32::MAX as u64, 1 << 63, (1 << 63) - 1, u64::MAX];

pub(super) struct Values {
    seed: u64,
    random: fastrand::Rng,
    /// Values that the node has returned, by the name of their field.
    seen: HashMap<String, Vec<Value>>,
    /// One field in this many gets a boundary value. With 0, no field does.
    pub(super) hostile_one_in: u32,
}

impl Values {
    pub(super) fn new(seed: u64) -> Self {
        Self { seed, random: fastrand::Rng::with_seed(seed), seen: HashMap::new(), hostile_one_in: 0 }
    }

    /// Seeds the random numbers for one method and round. A response may come too late for `learn` to remember its
    /// ids. With one sequence for the whole run, that would change the requests of all later methods.
    pub(super) fn begin(&mut self, round: u64, method: &str) {
        let mix = |hash: u64, byte: u8| hash.wrapping_mul(31).wrapping_add(byte.into());
        self.random.seed(method.bytes().fold(self.seed ^ (round << 32), mix));
    }

    /// Remembers the ids, handles and tokens in a response.
    pub(super) fn learn(&mut self, message: &DynamicMessage) {
        for (field, value) in message.fields() {
            for value in value.as_list().unwrap_or(std::slice::from_ref(value)) {
                match value {
                    Value::Message(inner) => self.learn(inner),
                    Value::String(_) | Value::Bytes(_) | Value::U64(_) => {
                        let seen = self.seen.entry(stem(field.name()).to_owned()).or_default();
                        seen.insert(0, value.clone());
                        seen.truncate(8);
                    }
                    _ => {}
                }
            }
        }
    }

    pub(super) fn message(&mut self, descriptor: &MessageDescriptor, depth: u32) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        for field in descriptor.fields() {
            let is_hostile = self.hostile_one_in > 0 && self.random.u32(..self.hostile_one_in) == 0;
            let value = if field.is_map() {
                let entry = field.kind().as_message().unwrap().map_entry_value_field();
                let count = if is_hostile { *self.random.choice(&[1, 101]).unwrap() } else { 0 };
                let is_text = field.kind().as_message().unwrap().map_entry_key_field().kind() == Kind::String;
                let keys = (0..count)
                    .filter(|_| is_text)
                    .map(|n| MapKey::String(if n == 0 { self.text() } else { n.to_string() }));
                let keys: Vec<_> = keys.collect();
                Some(Value::Map(
                    keys.into_iter().filter_map(|key| Some((key, self.value(&entry, true, depth)?))).collect(),
                ))
            } else if field.is_list() {
                let count = if is_hostile { *self.random.choice(&[0, 1, 2, 17, 1_001]).unwrap() } else { 1 };
                let item = self.value(&field, is_hostile, depth).filter(|_| count < 17 || depth > 1);
                let is_small = |item: &Value| format!("{item:?}").len() < 20_000;
                item.map(|item| Value::List(vec![item.clone(); if is_small(&item) { count } else { 1 }]))
            } else {
                self.value(&field, is_hostile, depth)
            };
            let is_chosen = field
                .containing_oneof()
                .is_none_or(|oneof| oneof.fields().all(|other| !message.has_field(&other)) || self.random.u8(..3) == 0);
            if let Some(value) = value.filter(|_| is_chosen) {
                message.set_field(&field, value);
            }
        }
        message
    }

    /// Flips and cuts bytes of an encoded request.
    pub(super) fn damage(&mut self, mut bytes: Vec<u8>) -> Vec<u8> {
        if !bytes.is_empty() {
            let at = self.random.usize(..bytes.len());
            bytes[at] ^= 1 << self.random.u8(..8);
            bytes.truncate(if self.random.bool() { at + 1 } else { usize::MAX });
        }
        bytes
    }

    fn value(&mut self, field: &FieldDescriptor, is_hostile: bool, depth: u32) -> Option<Value> {
        let kind = field.kind();
        let seen = self.seen.get(stem(field.name())).and_then(|seen| self.random.choice(seen)).cloned();
        let seen = seen.filter(|value| value.is_valid(&kind));
        let number = if is_hostile { *self.random.choice(&NUMBERS).unwrap() } else { plausible_number(field)? };
        let [a, b, c, d, ..] = number.to_le_bytes();
        Some(match kind {
            Kind::Message(inner) => Value::Message(self.message(&inner, depth.checked_sub(1)?)),
            Kind::String if is_hostile => {
                let forged = seen.and_then(|seen| forge(seen.as_str()?, number));
                Value::String(forged.unwrap_or_else(|| self.text()))
            }
            Kind::String => plausible_text(field).map(Value::String).or(seen.filter(|_| is_id(field)))?,
            Kind::Bytes => match seen.as_ref().and_then(Value::as_bytes) {
                Some(bytes) if is_hostile => Value::Bytes(self.damage(bytes.to_vec()).into()),
                _ if field.name() == "data" => Value::Bytes("{\"n\":1}".into()),
                _ => seen?,
            },
            Kind::Bool => Value::Bool(is_hostile || field.name() == "stop_at_end"),
            Kind::Enum(_) => Value::EnumNumber(if is_hostile { self.random.i32(-1..6) } else { 1 }),
            Kind::Uint64 | Kind::Fixed64 => seen.filter(|_| !is_hostile && is_id(field)).unwrap_or(Value::U64(number)),
            Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Value::I64(number.cast_signed()),
            Kind::Uint32 | Kind::Fixed32 => Value::U32(u32::from_le_bytes([a, b, c, d])),
            Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Value::I32(i32::from_le_bytes([a, b, c, d])),
            Kind::Double => Value::F64(f64::from_bits(number)),
            Kind::Float => Value::F32(f32::from_le_bytes([a, b, c, d])),
        })
    }

    fn text(&mut self) -> String {
        let texts =
            ["", "_audit", "*", "a.*", "key:a", "\0\n\u{1b}[2J", "é\u{202e}", "-1", "18446744073709551615", "//"];
        match self.random.u8(..6) {
            0 => "é".repeat(*self.random.choice(&[125, 513, 40_000]).unwrap()),
            1 => "(".repeat(1_000),
            _ => (*self.random.choice(&texts).unwrap()).to_owned(),
        }
    }
}

/// The name under which a field's values are remembered. So `ack_ids` takes the values of `ack_id`, and `page_token`
/// those of `next_page_token`.
fn stem(name: &str) -> &str {
    name.trim_start_matches("next_").trim_end_matches('s')
}

fn is_id(field: &FieldDescriptor) -> bool {
    ["ack_id", "message_id", "handle", "topic_id", "group_id", "node_id"].contains(&stem(field.name()))
}

/// Returns a well-formed ack id or message id, in which `number` replaces one part of `id`.
fn forge(id: &str, number: u64) -> Option<String> {
    let offset = Offset::new(number);
    if let Ok(mut id) = AckId::parse(id) {
        match number % 3 {
            0 => id.position.place.offset = offset,
            1 => (id.position.place.due_ms, id.lease, id.term) = (number, LeaseId(number), number),
            _ => id.partition = PartitionId::new(TopicId::new(number), u32::MAX),
        }
        return Some(id.to_string());
    }
    MessageId::parse(id).ok().map(|id| MessageId { offset, ..id }.to_string())
}

/// A plausible value for a numeric field, or 0 for a field of another type. Returns `None` if the field should stay
/// unset.
fn plausible_number(field: &FieldDescriptor) -> Option<u64> {
    const REQUIRED: [&str; 11] = [
        "topic",
        "subscription",
        "message",
        "messages",
        "events",
        "open",
        "credit",
        "grant",
        "quota",
        "schema",
        "schedule",
    ];
    match field.name() {
        "max_messages" | "stream_ack_deadline_seconds" | "requests_per_second" | "at_once" => Some(10),
        name if matches!(field.kind(), Kind::Message(_)) => {
            let is_list_of_requests =
                name == "transactions" || field.containing_oneof().is_some_and(|it| it.fields().len() > 1);
            (REQUIRED.contains(&name) || is_list_of_requests || name == "position").then_some(0)
        }
        _ if field.supports_presence() && field.containing_oneof().is_some_and(|it| it.fields().len() == 1) => None,
        "partitions" => None,
        _ => Some(0),
    }
}

fn plausible_text(field: &FieldDescriptor) -> Option<String> {
    let parent = field.parent_message();
    let has = |word| parent.name().contains(word);
    let kind = match field.name() {
        "name" if has("Subscription") => "subscription",
        "name" if has("Schema") => "schema",
        "name" if has("Schedule") => "subscription",
        "name" if has("Snapshot") => "snapshot",
        "name" if has("Compact") => "store",
        "name" if has("ConsumerGroup") => "consumer_group",
        "name" | "resource" => "topic",
        name => name,
    };

    let is_google = parent.full_name().starts_with("google.");
    Some(match kind {
        "topic" | "subscription" | "schema" | "snapshot" if is_google => format!("projects/p/{kind}s/{kind}"),
        "topic" if has("Stream") => "events".to_owned(),
        "topic" | "subscription" => format!("p.{kind}"),
        "project" | "parent" => "projects/p".to_owned(),
        "store" => "settings".to_owned(),
        "bus" => "shop".to_owned(),
        "cron" => "* * * * *".to_owned(),
        "consumer_group" => "readers".to_owned(),
        "schema_id" => "schema".to_owned(),
        "definition" => "syntax = \"proto3\"; message M { int32 n = 1; }".to_owned(),
        "key" | "caller" | "scope" => "key:other".to_owned(),
        "role" => "reader".to_owned(),
        "pattern" => "p.*".to_owned(),
        "permission" => "topics.read".to_owned(),
        "expected_version" => "any".to_owned(),
        "filter" if has("Test") => "json.n > 0".to_owned(),
        _ => return None,
    })
}

/// The first message of a response body.
pub(super) fn first_message(descriptor: MessageDescriptor, body: &[u8]) -> Option<DynamicMessage> {
    let length = u32::from_be_bytes(*body.get(1..)?.first_chunk()?) as usize;
    let message = DynamicMessage::decode(descriptor, body.get(5..5 + length)?).expect("the response is valid");
    Some(message).filter(|message| message.descriptor().fields().len() > 0)
}
