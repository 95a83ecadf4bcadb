//! The reflection of a fake node. Like an older node, it lacks some fields.

#![allow(clippy::unwrap_used)]

use prost::Message as _;
use prost_types::FileDescriptorSet;
use tonic_reflection::server::Builder;
use tonic_reflection::server::v1::{ServerReflection, ServerReflectionServer};

const UNKNOWN_FIELDS: [(&str, &str); 3] = [("Topic", "queue"), ("Topic", "default_limits"), ("Retention", "messages")];

pub(super) fn service() -> ServerReflectionServer<impl ServerReflection> {
    let mut set = FileDescriptorSet::decode(quorate_proto::FILE_DESCRIPTOR_SET).unwrap();
    for message in set.file.iter_mut().flat_map(|file| &mut file.message_type) {
        let name = message.name().to_owned();
        message.field.retain(|field| !UNKNOWN_FIELDS.contains(&(name.as_str(), field.name())));
    }
    Builder::configure().register_file_descriptor_set(set).build_v1().unwrap()
}
