//! The attributes that Google's clients expect on a dead letter. They aren't stored, but derived from the `quorate.*`
//! attributes, so a filter has to derive them, too.

use quorate_model::{Record, pubsub_names};

/// The beginning of the attributes' names.
pub(crate) const SOURCE_PREFIX: &str = "CloudPubSubDeadLetterSource";

/// The attributes of a dead letter in `topic`; `None` if the message isn't one.
pub(crate) fn source_attributes(topic: &str, record: &Record) -> Option<impl Iterator<Item = (String, String)>> {
    let get = |name: &str| record.attributes.iter().find(|(key, _)| key == name).map(|(_, value)| value);
    let source = get("quorate.subscription")?;
    let attempts = get("quorate.attempts")?;
    let _ = get("quorate.last_returned_ms")?;
    // In the default project, a dot in the subscription's name is part of its id, and doesn't separate a project.
    let (project, id) = match pubsub_names::split(topic) {
        (project, _) if project == pubsub_names::DEFAULT_PROJECT => (project, pubsub_names::unescape_id(source)),
        _ => pubsub_names::split(source),
    };
    let ms = record.timestamp_ms.max(record.options.deliver_at_ms);
    let seconds = i64::try_from(ms / 1_000).ok()?;
    let nanos = i32::try_from(ms % 1_000 * 1_000_000).ok()?;
    let attributes = [
        ("DeliveryCount", attempts.clone()),
        ("Subscription", id),
        ("SubscriptionProject", project),
        ("TopicPublishTime", prost_types::Timestamp { seconds, nanos }.to_string()),
    ];
    Some(attributes.into_iter().map(|(name, value)| (format!("{SOURCE_PREFIX}{name}"), value)))
}
