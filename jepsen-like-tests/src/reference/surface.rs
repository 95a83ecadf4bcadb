//! The surface of the API: every RPC, input field, enum value and Kafka request, and which of them a run has used.
//!
//! | part | name |
//! |---|---|
//! | an RPC | `quorate.v1.TopicService.CreateTopic` |
//! | a field of a request, at any depth | `quorate.v1.Topic.queue` |
//! | the change of a setting by an update | `quorate.v1.Topic.queue, updated` |
//! | an enum value | `quorate.v1.PushFormat.PUSH_FORMAT_RAW` |
//! | a Kafka request | `kafka.Produce` |
//! | a marker in a field of text or bytes, for which an erasure's check searches | `quorate.v1.Message.data, erased` |

use std::collections::BTreeSet;

use bytes::Bytes;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage as _, Value,
};
use prost_types::FieldMask;
use quorate_kafka_wire::Api;

use super::model::Marker;

const UPDATE_MASK: &str = "update_mask";

/// The descriptors of the native API and of Pub/Sub's.
fn pools() -> Vec<DescriptorPool> {
    let sets = [quorate_proto::FILE_DESCRIPTOR_SET, quorate_pubsub::FILE_DESCRIPTOR_SET];
    sets.into_iter().filter_map(|set| DescriptorPool::decode(set).ok()).collect()
}

fn kafka_name(api: Api) -> String {
    format!("kafka.{api:?}")
}

fn update_name(setting: &FieldDescriptor) -> String {
    format!("{}, updated", setting.full_name())
}

fn erasure_name(field: &FieldDescriptor) -> String {
    format!("{}, erased", field.full_name())
}

/// Whether a field is a string or bytes, or a list or a map of those.
fn holds_text(field: &FieldDescriptor) -> bool {
    match field.kind() {
        Kind::Message(entry) if entry.is_map_entry() => entry.fields().any(|part| holds_text(&part)),
        kind => matches!(kind, Kind::String | Kind::Bytes),
    }
}

fn holds_marker(value: &Value) -> bool {
    match value {
        Value::String(text) => Marker::parse(text).is_some(),
        Value::Bytes(bytes) => Marker::parse(&String::from_utf8_lossy(bytes)).is_some(),
        Value::Map(entries) => entries.values().any(holds_marker),
        _ => false,
    }
}

/// The resource whose settings a request of the native API changes, if the request has an update mask.
fn updated_resource(request: &MessageDescriptor) -> Option<MessageDescriptor> {
    request.get_field_by_name(UPDATE_MASK).filter(|_| request.package_name() == "quorate.v1")?;
    request.fields().find_map(|field| field.kind().as_message().cloned().filter(is_own))
}

/// Protobuf's own types, such as a duration, count as one value.
fn is_own(message: &MessageDescriptor) -> bool {
    message.package_name() != "google.protobuf" && !message.is_map_entry()
}

/// Returns the names of all parts of the API that a client can send.
#[must_use]
pub fn whole_surface() -> BTreeSet<String> {
    let mut names = BTreeSet::from_iter(Api::ALL.iter().copied().map(kafka_name));
    for pool in pools() {
        for service in pool.services() {
            for method in service.methods() {
                names.insert(method.full_name().to_owned());
                add_fields(&method.input(), &mut names);
                let settings = updated_resource(&method.input()).into_iter().flat_map(|it| Vec::from_iter(it.fields()));
                names.extend(settings.filter(|field| !is_output_only(field)).map(|field| update_name(&field)));
            }
        }
    }
    names
}

fn add_fields(message: &MessageDescriptor, names: &mut BTreeSet<String>) {
    for field in message.fields().filter(|field| !is_output_only(field)) {
        if !names.insert(field.full_name().to_owned()) {
            continue;
        }
        match field.kind() {
            Kind::Message(inner) if is_own(&inner) => add_fields(&inner, names),
            _ if holds_text(&field) => drop(names.insert(erasure_name(&field))),
            Kind::Enum(values) => {
                let named = values.values().filter(|value| value.number() != 0);
                names.extend(named.map(|value| format!("{}.{}", values.full_name(), value.name())));
            }
            _ => {}
        }
    }
}

/// Whether a field's comment, or the heading of its section, says that a client doesn't set it.
fn is_output_only(field: &FieldDescriptor) -> bool {
    let file = field.parent_file();
    let locations = file.file_descriptor_proto().source_code_info.iter().flat_map(|info| &info.location);
    let Some((position, of_message)) = field.path().split_last() else { return false };
    let mut of_siblings = locations.filter(|it| it.path.split_last().is_some_and(|(_, parent)| parent == of_message));
    of_siblings.any(|location| {
        let comment = location.leading_comments().trim_start();
        let is_own =
            location.path == field.path() && comment.starts_with("Output only") && !comment.contains("on update");
        let begins_section = location.leading_detached_comments.iter().any(|it| it.contains("fields are output only"));
        is_own || (begins_section && location.path.last() <= Some(position))
    })
}

/// The accepted requests of a run.
#[derive(Default)]
pub(super) struct Usage {
    /// The path and the encoded request of each different call.
    calls: BTreeSet<(String, Bytes)>,
    kafka_requests: BTreeSet<String>,
}

impl Usage {
    pub(super) fn note_rpc(&mut self, path: &str, request: Bytes) {
        self.calls.insert((path.to_owned(), request));
    }

    pub(super) fn note_kafka(&mut self, api: Api) {
        self.kafka_requests.insert(kafka_name(api));
    }

    /// The names of the parts that have occurred.
    pub(super) fn names(&self) -> BTreeSet<String> {
        let pools = pools();
        let mut names = self.kafka_requests.clone();
        for (path, request) in &self.calls {
            let Some((service, method)) = path.trim_start_matches('/').split_once('/') else { continue };
            let service = pools.iter().find_map(|pool| pool.get_service_by_name(service));
            let Some(method) = service.and_then(|service| service.methods().find(|it| it.name() == method)) else {
                continue;
            };
            names.insert(method.full_name().to_owned());
            if let Ok(request) = DynamicMessage::decode(method.input(), request.clone()) {
                add_set_fields(&request, &mut names);
                names.extend(updated_settings(&request).unwrap_or_default());
            }
        }
        names
    }
}

/// The names of the changes that a request's update mask asks for.
fn updated_settings(request: &DynamicMessage) -> Option<Vec<String>> {
    let resource = updated_resource(&request.descriptor())?;
    let mask: FieldMask = request.get_field_by_name(UPDATE_MASK)?.as_message()?.transcode_to().ok()?;
    Some(mask.paths.iter().filter_map(|path| resource.get_field_by_name(path)).map(|it| update_name(&it)).collect())
}

fn add_set_fields(message: &DynamicMessage, names: &mut BTreeSet<String>) {
    for (field, value) in message.fields().filter(|_| is_own(&message.descriptor())) {
        names.insert(field.full_name().to_owned());
        for value in value.as_list().unwrap_or(std::slice::from_ref(value)) {
            match (value, field.kind()) {
                (Value::Message(inner), _) => add_set_fields(inner, names),
                (Value::EnumNumber(number), Kind::Enum(values)) => {
                    names.extend(
                        values.get_value(*number).map(|value| format!("{}.{}", values.full_name(), value.name())),
                    );
                }
                _ => names.extend(holds_marker(value).then(|| erasure_name(&field))),
            }
        }
    }
}
