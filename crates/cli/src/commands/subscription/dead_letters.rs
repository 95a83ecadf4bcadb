//! Changes parts of a dead-letter policy, for `create`, `update` and `quorate apply`.

use quorate_client::DeadLetterPolicy;

/// Merges the given parts into the present policy. `None` if neither has a topic.
pub(crate) fn merged(
    topic: Option<&str>,
    max_attempts: Option<u32>,
    present: Option<&DeadLetterPolicy>,
) -> Option<DeadLetterPolicy> {
    Some(DeadLetterPolicy {
        topic: topic.or(present.map(|policy| policy.topic.as_str()))?.to_owned(),
        max_delivery_attempts: max_attempts.or(present.and_then(|policy| policy.max_delivery_attempts)),
    })
}
