//! Settings of topics that don't do what their owner may expect.

use super::{Facts, Finding, Rule, Subject};

pub(super) fn unusable(facts: &Facts) -> Vec<Finding> {
    let deleted = facts.deleted_schemas.iter().map(|topic| {
        Subject::Topic(topic.clone()).found(
            Rule::SchemaDeleted,
            format!("topic {topic} refuses all messages, and routes to it wait: its schema was deleted"),
            format!("run `quorate schema attach SCHEMA {topic}`, or `quorate schema detach {topic}`"),
        )
    });
    let ineffective = facts.ineffective_settings.iter().filter(|(_, all)| !all.is_empty()).map(|(topic, all)| {
        let all = Vec::from_iter(all.iter().map(|(name, why)| format!("{name} {why}")));
        Subject::Topic(topic.clone()).found(
            Rule::SettingIneffective,
            format!("topic {topic}: {}", all.join("; ")),
            format!(
                "`quorate topic update {topic} --kafka-setting NAME=VALUE` sets one, and an empty value removes it"
            ),
        )
    });
    deleted.chain(ineffective).collect()
}
