//! The surface of the API: every RPC, input field, enum value and Kafka request, and which of them a run has used.
//!
//! | part | name |
//! |---|---|
//! | an RPC | `quorate.v1.TopicService.CreateTopic` |
//! | a field of a request, at any depth | `quorate.v1.Topic.queue` |
//! | an enum value | `quorate.v1.PushFormat.PUSH_FORMAT_RAW` |
//! | a Kafka request | `kafka.Produce` |

use std::collections::BTreeSet;

use bytes::Bytes;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage as _, Value,
};
use quorate_kafka_wire::Api;

/// The descriptors of the native API and of Pub/Sub's.
fn pools() -> Vec<DescriptorPool> {
    let sets = [quorate_proto::FILE_DESCRIPTOR_SET, quorate_pubsub::FILE_DESCRIPTOR_SET];
    sets.into_iter().filter_map(|set| DescriptorPool::decode(set).ok()).collect()
}

fn kafka_name(api: Api) -> String {
    format!("kafka.{api:?}")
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
            }
        }
        names
    }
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
                _ => {}
            }
        }
    }
}
