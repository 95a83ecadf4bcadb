//! Google's REST API for Pub/Sub. Unlike Quorate's API, it uses Protobuf's standard JSON form and Google's error body.

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

use crate::error::Failure;
use crate::json::snake_case;

/// Fields of Google's messages that `proto/google` leaves out. They are ignored, as they are in gRPC.
const IGNORED_FIELDS: [(&str, &[&str]); 7] = [
    ("Topic", &["satisfies_pzs"]),
    ("Subscription", &["analytics_hub_subscription_info"]),
    ("CreateSnapshotRequest", &["tags"]),
    ("Schema", &["compiled_proto_schema"]),
    ("Policy", &["audit_configs"]),
    ("GetIamPolicyRequest", &["options"]),
    ("SetIamPolicyRequest", &["update_mask"]),
];

/// Query parameters that every API of Google takes, and that change nothing here. Each may begin with `$`.
const IGNORED_PARAMETERS: [&str; 6] = [".xgafv", "fields", "key", "prettyPrint", "quotaUser", "userProject"];

/// Whether an HTTP path belongs to Google's REST API.
#[must_use]
pub fn is_pubsub(path: &str) -> bool {
    path.starts_with("/v1/projects/")
}

/// Whether a message belongs to Google's API.
pub(crate) fn is_google(message: &MessageDescriptor) -> bool {
    matches!(message.package_name(), "google.pubsub.v1" | "google.iam.v1")
}

/// Whether `name` is a field of Google's message that `proto/google` leaves out.
pub(crate) fn is_ignored_field(message: &MessageDescriptor, name: &str) -> bool {
    let ignored = IGNORED_FIELDS.iter().find(|(known, _)| is_google(message) && *known == message.name());
    ignored.is_some_and(|(_, fields)| fields.contains(&snake_case(name).as_str()))
}

/// Whether `proto/google` declares a field as `bytes` where Google has a message type that Quorate doesn't support. The
/// service refuses such a field unless it is empty.
pub(crate) fn stands_for_message(field: &FieldDescriptor) -> bool {
    let parent = field.parent_message();
    is_google(parent) && matches!(parent.name(), "Topic" | "Subscription" | "Binding") && field.kind() == Kind::Bytes
}

/// Whether a query parameter is one that every API of Google takes. Fails if it asks for a format other than JSON.
pub(crate) fn is_system_parameter(name: &str, value: &str) -> Result<bool, Failure> {
    match name.strip_prefix('$').unwrap_or(name) {
        // The option in `json;enum-encoding=int` can be ignored: clients that ask for it also accept the names of enum
        // values.
        "alt" if value.split(';').next() == Some("json") => Ok(true),
        "alt" => Err(Failure::invalid(name, value, "json")),
        other => Ok(IGNORED_PARAMETERS.contains(&other)),
    }
}
