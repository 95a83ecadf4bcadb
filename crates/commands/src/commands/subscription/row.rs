//! The basic settings of a subscription, as text and JSON.

use std::collections::BTreeMap;

use quorate_client::Subscription;
use serde::Serialize;

use super::retry;
use crate::failure::Failure;
use crate::output::Output;
use crate::values::counted;

/// A subscription as JSON.
#[derive(Serialize)]
pub(super) struct Row {
    name: String,
    subscription_id: u64,
    topic: String,
    ack_deadline: String,
    /// The policy in the syntax of `--retry`; absent if this version doesn't know it.
    #[serde(skip_serializing_if = "Option::is_none")]
    retry: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dead_letter_topic: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_attempts: Option<u32>,
    ordered: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    filter: String,
    labels: BTreeMap<String, String>,
    etag: String,
}

impl Row {
    pub(super) fn of(subscription: &Subscription) -> Row {
        let dead_letters = subscription.dead_letter_policy.as_ref();
        Row {
            name: subscription.name.clone(),
            subscription_id: subscription.subscription_id,
            topic: subscription.topic.clone(),
            ack_deadline: retry::written(subscription.ack_deadline),
            retry: subscription.retry_policy.as_ref().map(retry::text),
            dead_letter_topic: dead_letters.map(|policy| policy.topic.clone()),
            max_attempts: dead_letters.and_then(|policy| policy.max_delivery_attempts),
            ordered: subscription.ordered,
            filter: subscription.filter.clone(),
            labels: subscription.labels.clone(),
            etag: subscription.etag.clone(),
        }
    }

    pub(super) fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.topic.clone(),
            self.ack_deadline.clone(),
            self.retry_text().to_owned(),
            self.dead_letter_topic.clone().unwrap_or_else(|| "–".to_owned()),
            if self.filter.is_empty() { "–".to_owned() } else { self.filter.clone() },
        ]
    }

    fn retry_text(&self) -> &str {
        self.retry.as_deref().unwrap_or("unknown to this version")
    }

    fn dead_letter_text(&self) -> String {
        match (&self.dead_letter_topic, self.max_attempts) {
            (Some(topic), Some(attempts)) => format!("to {topic} after {}", counted(attempts, "attempt")),
            (Some(topic), None) => format!("to {topic}"),
            (None, _) => "none: messages are redelivered until they are acknowledged".to_owned(),
        }
    }
}

pub(super) fn report(subscription: &Subscription, done: &str, output: Output) -> Result<(), Failure> {
    output.result(&Row::of(subscription), || {
        format!("subscription {} of topic {} {done}", subscription.name, subscription.topic)
    })
}

pub(super) fn describe(subscription: &Subscription) -> Vec<String> {
    let row = Row::of(subscription);
    let labels: Vec<String> = row.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let facts = [
        format!("subscription  {} (id {})", row.name, row.subscription_id),
        format!("topic         {}", row.topic),
        format!("ack deadline  {}", row.ack_deadline),
        format!("retry         {}", row.retry_text()),
        format!("dead letters  {}", row.dead_letter_text()),
        format!("order         {}", if row.ordered { "by ordering key" } else { "none" }),
        format!("filter        {}", if row.filter.is_empty() { "none" } else { row.filter.as_str() }),
        format!("labels        {}", if labels.is_empty() { "none".to_owned() } else { labels.join(" ") }),
        format!("etag          {}", row.etag),
    ];
    facts.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_client::DeadLetterPolicy;

    #[test]
    fn a_dead_letter_policy_with_one_attempt_is_described_in_the_singular() {
        for (attempts, expected) in [(1, "to dead after 1 attempt"), (2, "to dead after 2 attempts")] {
            let policy = DeadLetterPolicy { topic: "dead".to_owned(), max_delivery_attempts: Some(attempts) };
            let mut subscription = Subscription::default();
            subscription.dead_letter_policy = Some(policy);
            assert_eq!(Row::of(&subscription).dead_letter_text(), expected);
        }
    }
}
