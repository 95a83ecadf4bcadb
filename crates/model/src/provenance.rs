//! The attributes that record where a dead letter came from.

pub use quorate_types::record::REDRIVEN_TO;

use crate::Record;

/// The names of those attributes, without their prefix `quorate.`.
const NAMES: [&str; 10] = [
    "source_topic",
    "claimed_source_topic",
    "source_partition",
    "source_offset",
    "subscription",
    "attempts",
    "last_error",
    "first_delivered_ms",
    "last_returned_ms",
    "redriven_to",
];

/// The prefix of the headers that Kafka gives the dead letters of a share group.
pub const SHARE_GROUP_PREFIX: &str = "__dlq.errors.";

/// Whether an attribute records where a dead letter came from. A new dead letter replaces these attributes, and a
/// redrive removes them. All other attributes stay, including those that name a blob.
pub fn is_provenance(name: &str) -> bool {
    name.strip_prefix("quorate.").is_some_and(|name| NAMES.contains(&name))
}

/// The only subscription of `topic` that gets this record, if the record is a redriven copy. The address has no effect
/// in another topic, such as a route's destination.
pub fn addressee<'a>(record: &'a Record, topic: &str) -> Option<&'a str> {
    let (_, address) = record.attributes.iter().find(|(name, _)| name == REDRIVEN_TO)?;
    address.strip_prefix(topic)?.strip_prefix('/')
}
