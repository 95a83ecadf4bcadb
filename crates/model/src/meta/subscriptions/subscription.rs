//! What the metadata group keeps about subscriptions, and the commands that change one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ack_id::AckId;
use crate::ids::{Offset, SubscriptionId, TopicId};
use crate::limits::{ACK_DEADLINE_MS_MAX, ACK_DEADLINE_MS_MIN, DELIVERY_ATTEMPTS_MAX, FILTER_BYTES_MAX};
use crate::meta::labels;
use crate::meta::{MetaRejected, SubscriptionRejected};
use crate::names::SubscriptionName;
use crate::policy::{DeadLetterPolicy, RetryPolicy};

/// A subscription's definition. Each partition keeps the delivery state of its own messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionInfo {
    /// The permanent id.
    pub id: SubscriptionId,
    /// The name, which can be reused after deletion.
    pub name: SubscriptionName,
    /// The topic that the subscription reads.
    pub topic: TopicId,
    /// The start offset per partition. Partitions beyond this list start at 0. See [`SubscriptionInfo::start_of`].
    pub start: Vec<Offset>,
    /// How long a subscriber has to acknowledge a message.
    pub ack_deadline_ms: u64,
    /// The backoff between delivery attempts.
    pub retry: RetryPolicy,
    /// The dead-letter policy. `None`: messages are retried until they are acknowledged.
    pub dead_letter: Option<DeadLetterPolicy>,
    /// Whether messages with the same ordering key are delivered one after another.
    pub ordered: bool,
    /// The filter expression, which this crate stores but doesn't evaluate. Empty: all messages match.
    pub filter: String,
    /// User-defined labels.
    pub labels: BTreeMap<String, String>,
    /// The cluster map version of the subscription's last change.
    pub etag: u64,
    /// Creation time, by the leader's clock.
    pub created_ms: u64,
}

/// A request to create a subscription.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSubscription {
    /// The leader's wall clock when it proposed the command.
    pub time_ms: u64,
    /// Idempotency key, chosen by the caller. A retry with the same id succeeds without being applied again. Empty:
    /// none.
    pub request_id: String,
    /// The subscription's name.
    pub name: SubscriptionName,
    /// The topic's id rather than its name, because the offsets in `start` aren't valid for a recreated topic.
    pub topic: TopicId,
    /// As in [`SubscriptionInfo`].
    pub start: Vec<Offset>,
    /// As in [`SubscriptionInfo`].
    pub ack_deadline_ms: u64,
    /// As in [`SubscriptionInfo`].
    pub retry: RetryPolicy,
    /// As in [`SubscriptionInfo`].
    pub dead_letter: Option<DeadLetterPolicy>,
    /// As in [`SubscriptionInfo`].
    pub ordered: bool,
    /// As in [`SubscriptionInfo`].
    pub filter: String,
    /// As in [`SubscriptionInfo`].
    pub labels: BTreeMap<String, String>,
}

/// An update of a subscription. `None` leaves a field unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionChange {
    /// Idempotency key; see [`NewSubscription::request_id`].
    pub request_id: String,
    /// The subscription.
    pub name: SubscriptionName,
    /// If set, the update fails unless this is the subscription's current etag.
    pub etag: Option<u64>,
    /// How long a subscriber has to acknowledge a message.
    pub ack_deadline_ms: Option<u64>,
    /// The backoff between delivery attempts.
    pub retry: Option<RetryPolicy>,
    /// The dead-letter policy; `Some(None)` removes it.
    pub dead_letter: Option<Option<DeadLetterPolicy>>,
    /// The filter for messages that the subscription hasn't reached yet. Empty: all messages match.
    pub filter: Option<String>,
    /// Replaces all labels.
    pub labels: Option<BTreeMap<String, String>>,
}

impl SubscriptionInfo {
    /// Whether an ack id names this subscription and its topic. Clients can make up ids, so check each one.
    pub fn owns(&self, id: &AckId) -> bool {
        id.subscription == self.id && id.partition.topic == self.topic
    }

    /// The subscription's start offset in a partition.
    pub fn start_of(&self, partition: u32) -> Offset {
        self.start.get(partition as usize).copied().unwrap_or(Offset::ZERO)
    }

    /// Upper estimate of the subscription's size in a checkpoint.
    pub(in crate::meta) fn bytes(&self) -> u64 {
        const NUMBER: usize = 9;
        let labels: usize = self.labels.iter().map(|(key, value)| key.len() + value.len() + 2).sum();
        let pauses = match &self.retry {
            RetryPolicy::Explicit { pauses_ms } => pauses_ms.len(),
            _ => 0,
        };
        // The name is encoded twice, as the map key and in the value. The other fields are about a dozen numbers.
        let texts = 2 * self.name.as_str().len() + self.filter.len() + labels;
        (texts + (self.start.len() + pauses + 16) * NUMBER) as u64
    }
}

impl NewSubscription {
    /// Runs the checks that need no cluster state.
    pub fn check(&self) -> Result<(), MetaRejected> {
        check_ack_deadline(self.ack_deadline_ms)?;
        check_retry(&self.retry)?;
        if let Some(policy) = &self.dead_letter {
            check_dead_letter(policy, self.topic)?;
        }
        check_filter(&self.filter)?;
        labels::check(&self.labels)
    }

    /// Builds the stored subscription.
    pub(in crate::meta) fn into_info(self, id: SubscriptionId, etag: u64) -> SubscriptionInfo {
        let NewSubscription {
            time_ms,
            name,
            topic,
            start,
            ack_deadline_ms,
            retry,
            dead_letter,
            ordered,
            filter,
            labels,
            ..
        } = self;
        SubscriptionInfo {
            id,
            name,
            topic,
            start,
            ack_deadline_ms,
            retry,
            dead_letter,
            ordered,
            filter,
            labels,
            etag,
            created_ms: time_ms,
        }
    }
}

impl SubscriptionChange {
    /// Validates the update, and returns the updated subscription.
    pub(in crate::meta) fn applied_to(self, present: &SubscriptionInfo) -> Result<SubscriptionInfo, MetaRejected> {
        let mut changed = present.clone();
        if let Some(ms) = self.ack_deadline_ms {
            check_ack_deadline(ms)?;
            changed.ack_deadline_ms = ms;
        }
        if let Some(retry) = self.retry {
            check_retry(&retry)?;
            changed.retry = retry;
        }
        if let Some(dead_letter) = self.dead_letter {
            if let Some(policy) = &dead_letter {
                check_dead_letter(policy, present.topic)?;
            }
            changed.dead_letter = dead_letter;
        }
        if let Some(filter) = self.filter {
            check_filter(&filter)?;
            changed.filter = filter;
        }
        if let Some(labels) = self.labels {
            labels::check(&labels)?;
            changed.labels = labels;
        }
        Ok(changed)
    }
}

fn check_ack_deadline(ms: u64) -> Result<(), SubscriptionRejected> {
    if (ACK_DEADLINE_MS_MIN..=ACK_DEADLINE_MS_MAX).contains(&ms) {
        return Ok(());
    }
    Err(SubscriptionRejected::AckDeadline { asked_ms: ms })
}

fn check_retry(retry: &RetryPolicy) -> Result<(), SubscriptionRejected> {
    retry.check().map_err(SubscriptionRejected::RetryPolicy)
}

fn check_filter(filter: &str) -> Result<(), SubscriptionRejected> {
    if filter.len() > FILTER_BYTES_MAX {
        return Err(SubscriptionRejected::FilterTooLong { bytes: filter.len() as u64 });
    }
    Ok(())
}

fn check_dead_letter(policy: &DeadLetterPolicy, topic: TopicId) -> Result<(), SubscriptionRejected> {
    if policy.max_attempts == 0 || policy.max_attempts > DELIVERY_ATTEMPTS_MAX {
        return Err(SubscriptionRejected::DeliveryAttempts { asked: policy.max_attempts });
    }
    if policy.topic == topic {
        return Err(SubscriptionRejected::DeadLettersToOwnTopic);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{FILTER_BYTES_MAX, SubscriptionRejected, check_filter};

    #[test]
    fn a_filter_above_the_length_limit_is_rejected() {
        assert_eq!(check_filter(&"x".repeat(FILTER_BYTES_MAX)), Ok(()));
        let bytes = FILTER_BYTES_MAX as u64 + 1;
        assert_eq!(check_filter(&"x".repeat(FILTER_BYTES_MAX + 1)), Err(SubscriptionRejected::FilterTooLong { bytes }));
    }
}
