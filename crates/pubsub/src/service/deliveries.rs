//! `Pull`, `Acknowledge` and `ModifyAckDeadline`, and the code that `StreamingPull` shares with them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_broker::limits::{ACK_IDS_MAX, SETTLEMENT_TIMEOUT};
use quorate_broker::{AckAction, AckOutcome, AckResult, ApiError, Deadline, Delivery, Session, convert};
use quorate_model::meta::catalog::Kind;
use quorate_model::partition::subscription::deliver::Return;
use quorate_model::{AckId, ClusterMap, MessageId, Reason, Record, SubscriptionInfo};

use super::documents::Stored;
use super::errors::of_ack_ids;
use super::settings::RETENTION_MS_DEFAULT;
use super::subscriptions::attached;
use super::{PubSub, Result, fields};
use crate::google as g;
use crate::names::Name;
use crate::stored::TopicSettings;

/// How long `Pull` waits for its first message.
const PULL_WAIT: Duration = Duration::from_secs(10);

const UNCONFIRMED: &str = "the leader didn't confirm all ack ids; send them again";
const EXPIRED: &str = "some ack ids have expired, or follow unacknowledged messages of their ordering key";

/// A subscription that a Google client consumes.
#[derive(Clone)]
pub(super) struct Subscriber {
    pub(super) session: Session,
    pub(super) name: Name,
    pub(super) info: Arc<SubscriptionInfo>,
    pub(super) is_exactly_once: bool,
    /// The age at which messages expire instead of being delivered. `None` if the topic's retention alone decides.
    retention_ms: Option<u64>,
    /// When the subscription was restored or promoted, or 0. The age of older messages counts from this time.
    restored_ms: u64,
}

/// The result of one ack id, in Google's terms.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Done,
    /// The ack id is malformed, or its delivery has expired or was superseded.
    Invalid,
    /// The ack can't take effect yet, because earlier messages of its ordering key are unacknowledged.
    Unordered,
    /// The outcome is unknown, so the client must send the ack id again.
    Temporary,
}

impl PubSub {
    pub(super) async fn pull(&self, request: g::PullRequest, deadline: Deadline) -> Result<g::PullResponse> {
        let consumer = Subscriber::find(&self.session, &request.subscription).await?;
        let most = u32::try_from(ACK_IDS_MAX).unwrap_or(u32::MAX);
        let max_messages = fields::number("max_messages", request.max_messages, 1..=u32::MAX)?.min(most);
        let wait = if request.return_immediately { Duration::ZERO } else { PULL_WAIT.min(deadline.remaining() / 2) };
        let consumer_name = &self.session.consumer_name_from("");
        let options =
            quorate_broker::PullOptions { consumer_name, ..quorate_broker::PullOptions::new(max_messages, wait) };
        let pulled = self.session.pull(&consumer.name.local, options).await?;
        Ok(g::PullResponse { received_messages: consumer.received(pulled.deliveries).await })
    }

    pub(super) async fn acknowledge(&self, request: g::AcknowledgeRequest, deadline: Deadline) -> Result<()> {
        let consumer = Subscriber::find(&self.session, &request.subscription).await?;
        consumer.confirm(&consumer.ack(), request.ack_ids, deadline).await
    }

    pub(super) async fn modify_ack_deadline(
        &self,
        request: g::ModifyAckDeadlineRequest,
        deadline: Deadline,
    ) -> Result<()> {
        let consumer = Subscriber::find(&self.session, &request.subscription).await?;
        consumer.confirm(&modification(request.ack_deadline_seconds)?, request.ack_ids, deadline).await
    }
}

/// The ack action for a new ack deadline in seconds. A deadline of 0 is a nack.
pub(super) fn modification(seconds: i32) -> Result<AckAction> {
    Ok(match fields::number("ack_deadline_seconds", seconds, 0..=600)? {
        0 => AckAction::Nack(Return::Failed { pause_ms: None, error: String::new() }),
        seconds => AckAction::Extend { for_ms: u64::from(seconds) * 1_000 },
    })
}

impl Subscriber {
    pub(super) async fn find(session: &Session, name: &str) -> Result<Self> {
        let name = fields::name(Kind::Subscription, "subscription", name)?;
        let map = session.metadata_with(|map| map.subscription(&name.local).is_some()).await?;
        Self::of(session, &map, name)
    }

    pub(super) fn of(session: &Session, map: &ClusterMap, name: Name) -> Result<Self> {
        let (info, settings) = attached(map, &name.local)?;
        let topic =
            map.topic_by_id(info.topic).map(|topic| TopicSettings::load(map, topic.name.as_str())).transpose()?;
        let is_chosen = ![0, RETENTION_MS_DEFAULT].contains(&settings.retention_ms);
        let retention_ms = topic.flatten().filter(|_| is_chosen).map(|it| it.retention_ms.max(settings.retention_ms));
        let is_exactly_once = settings.exactly_once;
        let restored_ms = settings.restored_ms;
        Ok(Self { session: session.clone(), name, info, is_exactly_once, retention_ms, restored_ms })
    }

    pub(super) fn ack(&self) -> AckAction {
        if self.is_exactly_once || self.info.ordered { AckAction::AckInOrder } else { AckAction::Ack }
    }

    /// Refuses a request with a malformed ack id, or with another subscription's. With exactly-once delivery, each id
    /// gets its own verdict instead.
    pub(super) fn check_ack_ids(&self, field: &str, ack_ids: &[String]) -> Result<()> {
        // An ack id of a deleted subscription counts as expired and not as foreign, because its client may still be
        // running after the subscription was recreated or restored.
        let is_foreign = |id: AckId| {
            !self.info.owns(&id)
                && self.session.metadata().subscription_by_id(id.subscription).is_some_and(|it| it.owns(&id))
        };
        let malformed =
            ack_ids.iter().position(|id| !self.is_exactly_once && AckId::parse(id).map_or(true, is_foreign));
        malformed.map_or(Ok(()), |nth| {
            Err(fields::invalid(
                &format!("{field}[{nth}]"),
                &ack_ids[nth],
                "the ack id of a received message of this subscription",
            ))
        })
    }

    /// Sends the action to the partition leaders, and returns a verdict for each ack id, in any order.
    pub(super) async fn settle(
        &self,
        action: &AckAction,
        ack_ids: Vec<String>,
        deadline: Deadline,
    ) -> Vec<(String, Verdict)> {
        let mut own = Vec::with_capacity(ack_ids.len());
        let mut verdicts = Vec::with_capacity(ack_ids.len());
        for text in ack_ids {
            match AckId::parse(&text) {
                Ok(id) => own.push(id),
                Err(_) => verdicts.push((text, Verdict::Invalid)),
            }
        }
        // Clients send ack ids in arbitrary order. They are sorted by delivery, so that an ordered ack is never
        // deferred for an earlier message whose ack comes later in the same request.
        own.sort_unstable_by_key(|id| id.lease);
        let unknown = |id: &AckId| AckResult { delivery: *id, action: action.action(), outcome: AckOutcome::Unknown };
        let results = self.session.settle(&self.info, action, own.clone(), deadline).await;
        for answered in results.unwrap_or_else(|_| own.iter().map(unknown).collect()) {
            let verdict = match (answered.outcome, action) {
                (AckOutcome::Unknown, _) => Verdict::Temporary,
                (AckOutcome::Deferred, _) => Verdict::Unordered,
                (AckOutcome::AlreadySettled, AckAction::Extend { .. }) => Verdict::Invalid,
                // Repeating an ack or a nack succeeds.
                (AckOutcome::Done | AckOutcome::AlreadySettled, _) | (AckOutcome::LeaseLost, AckAction::Nack(_)) => {
                    Verdict::Done
                }
                (AckOutcome::LeaseLost | AckOutcome::Seeked | AckOutcome::Invalid, _) => Verdict::Invalid,
            };
            verdicts.push((answered.delivery.to_string(), verdict));
        }
        verdicts
    }

    /// Settles ack ids for a unary call. An expired ack id is an error only with exactly-once delivery.
    async fn confirm(&self, action: &AckAction, ack_ids: Vec<String>, deadline: Deadline) -> Result<()> {
        if ack_ids.is_empty() {
            return Err(ApiError::missing("ack_ids"));
        }
        self.check_ack_ids("ack_ids", &ack_ids)?;
        let verdicts = self.settle(action, ack_ids, deadline).await;
        let has = |wanted| verdicts.iter().any(|(_, verdict)| *verdict == wanted);
        if self.is_exactly_once && verdicts.iter().any(|(_, verdict)| *verdict != Verdict::Done) {
            let (reason, text) = if has(Verdict::Temporary) {
                (Reason::CommitUnknown, UNCONFIRMED)
            } else {
                (Reason::InvalidArgument, EXPIRED)
            };
            // If the error omits an ack id, some of Google's clients take that id as acknowledged, and others as
            // failed. So the ids that succeeded are listed too, as transient failures; retrying them is harmless.
            let code = |verdict| {
                if verdict == Verdict::Invalid { "PERMANENT_FAILURE_INVALID_ACK_ID" } else { "TRANSIENT_FAILURE" }
            };
            let all = verdicts.into_iter().map(|(id, verdict)| (id, code(verdict).to_owned())).collect();
            return Err(of_ack_ids(reason, text, all));
        }
        if has(Verdict::Temporary) {
            return Err(ApiError::new(Reason::CommitUnknown, UNCONFIRMED));
        }
        Ok(())
    }

    /// Converts deliveries, and expires those that are older than the subscription's retention.
    pub(super) async fn received(&self, deliveries: Vec<Delivery>) -> Vec<g::ReceivedMessage> {
        let retention_ms = self.retention_ms.filter(|_| !self.session.is_time_uncertain());
        let oldest_ms = retention_ms.map(|ms| self.session.now_ms().saturating_sub(ms));
        let oldest = oldest_ms.filter(|ms| *ms > self.restored_ms).map_or(0, |ms| ms / 1_000).cast_signed();
        let is_kept = |it: &g::ReceivedMessage| {
            it.message.as_ref().and_then(|it| it.publish_time).is_none_or(|it| it.seconds >= oldest)
        };
        let (kept, old): (Vec<_>, Vec<_>) = deliveries.into_iter().map(|it| self.converted(it)).partition(is_kept);
        if !old.is_empty() {
            self.settle(
                &AckAction::Expire,
                old.into_iter().map(|it| it.ack_id).collect(),
                Deadline::after(SETTLEMENT_TIMEOUT),
            )
            .await;
        }
        kept
    }

    fn converted(&self, delivery: Delivery) -> g::ReceivedMessage {
        let Delivery {
            ack_id,
            attempt,
            record: Record { timestamp_ms, ordering_key, attributes, data, options, .. },
            ..
        } = delivery;
        let message_id = MessageId::new(ack_id.partition, ack_id.position.offset()).to_string();
        let mut attributes = BTreeMap::from_iter(attributes);
        let ordering_key = String::from_utf8_lossy(&ordering_key).into_owned();
        // A delayed message's publish time is the time at which it is due, because its retention counts from then.
        let mut publish_time = Some(convert::timestamp(timestamp_ms.max(options.deliver_at_ms)));

        // A dead letter shows Pub/Sub's attributes about its source in place of Quorate's.
        let provenance = ["subscription", "attempts", "last_returned_ms"];
        if attributes.contains_key("quorate.subscription")
            && let [Some(source), Some(attempts), Some(at)] =
                provenance.map(|it| attributes.get(&format!("quorate.{it}")).cloned())
        {
            let (project, id) = self.name.project.split(&source);
            let time = publish_time.unwrap_or_default().to_string();
            let facts = [
                ("DeliveryCount", attempts),
                ("Subscription", id),
                ("SubscriptionProject", project),
                ("TopicPublishTime", time),
            ];
            attributes.retain(|key, _| !quorate_model::provenance::is_provenance(key));
            attributes.extend(facts.map(|(key, value)| (format!("CloudPubSubDeadLetterSource{key}"), value)));
            // In Pub/Sub a dead letter is a new message, so its retention starts again.
            publish_time = at.parse().ok().map(convert::timestamp).or(publish_time);
        }

        g::ReceivedMessage {
            ack_id: ack_id.to_string(),
            message: Some(g::PubsubMessage { data, attributes, message_id, publish_time, ordering_key }),
            delivery_attempt: if self.info.dead_letter.is_some() { attempt.cast_signed() } else { 0 },
        }
    }
}
