//! The attributes that record where a dead letter came from.

/// The names of those attributes, without their prefix `quorate.`.
const NAMES: [&str; 9] = [
    "source_topic",
    "claimed_source_topic",
    "source_partition",
    "source_offset",
    "subscription",
    "attempts",
    "last_error",
    "first_delivered_ms",
    "last_returned_ms",
];

/// The prefix of the headers that Kafka gives the dead letters of a share group.
pub const SHARE_GROUP_PREFIX: &str = "__dlq.errors.";

/// Whether an attribute records where a dead letter came from. A new dead letter replaces these attributes, and a
/// redrive removes them. All other attributes stay, including those that name a blob.
pub fn is_provenance(name: &str) -> bool {
    name.strip_prefix("quorate.").is_some_and(|name| NAMES.contains(&name))
}
