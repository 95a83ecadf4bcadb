//! Changes parts of a dead-letter policy, for `create`, `update` and `quorate apply`.

use quorate_client::DeadLetterPolicy;

/// Merges a new dead-letter topic and a new number of attempts, if given, into the `present` policy. Returns `None` if
/// there is neither a new topic nor a present policy.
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
