//! Settings of topics and subscriptions that don't do what their owner may expect.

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

pub(super) fn converting(facts: &Facts) -> Vec<Finding> {
    let finding = |(topic, loses_limit): (&String, &bool)| {
        let (change, remedy) = if *loses_limit {
            (
                "keeps messages beyond 7 days while a subscription has yet to finish them",
                "delete forgotten subscriptions. If 7 days are a deadline, set `--retention 167h` until then",
            )
        } else {
            (
                "loses its retention of acknowledged messages, because it has no subscription",
                "set `--retention-acknowledged` again afterwards, if its messages may go after 7 days or more",
            )
        };
        let cause = format!("once the upgrade is finished, topic {topic} {change}");
        Subject::Topic(topic.clone()).found(Rule::RetentionWillChange, cause, remedy)
    };
    facts.converting_topics.iter().map(finding).collect()
}

pub(super) fn risky_dead_letters(facts: &Facts) -> Vec<Finding> {
    let finding = |name: &String, cause: String| {
        let remedy = format!("name another topic with `quorate subscription update {name} --dead-letter-topic TOPIC`");
        Subject::Subscription(name.clone()).found(Rule::DeadLettersAtRisk, cause, remedy)
    };
    let compacted = facts.compacted_dead_letters.iter().map(|(name, topic)| {
        finding(name, format!("topic {topic} is compacted, so it keeps only the last dead letter of {name} per key"))
    });
    let circulating = facts.circulating_dead_letters.iter().map(|name| {
        finding(name, format!("the dead letters of {name} can return to its topic, and so circulate forever"))
    });
    compacted.chain(circulating).collect()
}
