//! [`TopicRules`]: the one check of a new message, for every path that writes to a topic.
//!
//! [`table`] says what each rule does to a message of each origin. Restores and mirrors copy logs, and pass no rule.
//! An append takes only [`Checked`] messages, which no other module can make.

pub(crate) mod checked;
mod table;
#[cfg(test)]
mod tests;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use quorate_consensus::Repeats;
use quorate_model::batch::kafka::partition_for_record;
use quorate_model::meta::kept_time::KEPT_MS_DEFAULT;
use quorate_model::period::duration_text;
use quorate_model::{
    ClusterMap, DeliveryOptions, Partitioner, Reason, Record, RecordBatch, TopicId, TopicName, TopicState,
};
use tracing::warn;

use self::checked::Checked;
use self::table::{Effect, Rule};
use crate::features::schemas::engine::{enforced_binding, violation};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::kept_times::KeptTimes as _;
use crate::platform::limits::PEER_CALL_TIMEOUT;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;

pub(crate) use self::table::Origin;

/// The rules of one topic for the messages of one origin, from one version of the cluster map.
pub(crate) struct TopicRules<'a> {
    origin: Origin,
    map: Arc<ClusterMap>,
    topic: TopicId,
    name: &'a TopicName,
    max_message_bytes: u64,
    has_tier: bool,
    is_compacted: bool,
    /// `None`: no message of the request has a delay, or the topic keeps messages of any age.
    delay_limit: Option<DelayLimit>,
}

/// The rules for a request whose messages have been through [`TopicRules::screen`]. The remaining checks are
/// synchronous.
pub(crate) struct ScreenedRules<'a>(&'a TopicRules<'a>);

#[derive(Clone, Copy)]
struct DelayLimit {
    now_ms: u64,
    age_ms: u64,
}

impl<'a> TopicRules<'a> {
    pub(crate) fn of_topic(cluster: &Cluster, topic: &'a TopicState, origin: Origin) -> Self {
        Self::new(cluster, topic.id, &topic.name, topic.max_message_bytes, origin)
    }

    pub(crate) fn of_partition(cluster: &Cluster, partition: &'a Partition, origin: Origin) -> Self {
        Self::new(cluster, partition.id.topic, &partition.topic, partition.max_message_bytes, origin)
    }

    fn new(cluster: &Cluster, topic: TopicId, name: &'a TopicName, max_message_bytes: u64, origin: Origin) -> Self {
        let map = cluster.map.current();
        let has_tier = cluster.has_tier(&map, topic);
        let is_compacted = map.kafka_settings(topic).is_compacted();
        Self { origin, map, topic, name, max_message_bytes, has_tier, is_compacted, delay_limit: None }
    }

    /// Looks up the topic's retention, which limits delays. Call this before checking messages, with the latest
    /// delivery time of any of them.
    pub(crate) async fn limit_delays(&mut self, cluster: &Cluster, latest_ms: u64) {
        if latest_ms == 0 || self.effect(Rule::Delay) == Effect::None {
            return;
        }
        self.read_delay_limit(cluster, latest_ms);
        if self.check_delay(latest_ms).is_err() {
            // The retention may just have been lengthened at another node.
            self.map = Box::pin(cluster.fresh_map(Deadline::after(PEER_CALL_TIMEOUT))).await;
            self.read_delay_limit(cluster, latest_ms);
        }
    }

    /// The limit is the topic's limit on age. Without one, it is the kept time, but at least the default, because one
    /// long delay would keep all later messages.
    fn read_delay_limit(&mut self, cluster: &Cluster, latest_ms: u64) {
        let now_ms = cluster.env.wall_clock_ms();
        let mut age_ms = self.map.topic_by_id(self.topic).and_then(|topic| topic.retention.age_ms);
        // Finding the kept time visits every subscription, which a shorter delay needn't pay for.
        if age_ms.is_none() && latest_ms.saturating_sub(now_ms) > KEPT_MS_DEFAULT {
            age_ms = self.map.lifetime_ms(self.topic).map(|kept_ms| kept_ms.max(KEPT_MS_DEFAULT));
        }
        self.delay_limit = age_ms.map(|age_ms| DelayLimit { now_ms, age_ms });
    }

    /// Does those checks of single messages that may have to wait: it finds the limit for delays, and replaces each
    /// message that doesn't match the topic's schema by its error. Pass the remaining messages to
    /// [`ScreenedRules::accept`].
    pub(crate) async fn screen<M: AsRef<Record>>(
        &mut self,
        cluster: &Cluster,
        messages: &mut [Result<M, ApiError>],
    ) -> Result<ScreenedRules<'_>, ApiError> {
        let latest_ms = messages.iter().flatten().map(|it| M::as_ref(it).options.deliver_at_ms).max().unwrap_or(0);
        self.limit_delays(cluster, latest_ms).await;

        if self.has_schema()? {
            let records = records_up_to(self.max_message_bytes, messages);
            let violations = Box::pin(self.violations(cluster, records, usize::MAX)).await?;
            for (position, why) in violations {
                messages[position] = Err(violation("data", &why));
            }
        }
        Ok(ScreenedRules(self))
    }

    /// Accepts a batch that the broker has written itself, such as a dead letter, without decoding it. Fails for an
    /// origin whose messages a rule may refuse: those need [`Self::screen`] or [`Self::check_batch`].
    pub(crate) fn accept_own(&self, batch: RecordBatch) -> Result<Checked<RecordBatch>, ApiError> {
        if Rule::ALL.into_iter().all(|rule| matches!(self.effect(rule), Effect::None | Effect::Adapt)) {
            return Ok(Checked(batch));
        }
        Err(ApiError::internal(format!("messages of the origin {:?} weren't checked; this is a bug", self.origin)))
    }

    /// Changes a message to fit the rules whose effect is `Adapt`: in a topic with a tier, the message loses its
    /// priority.
    pub(crate) fn adapted(&self, mut record: Record) -> Record {
        if self.has_tier && self.effect(Rule::Tier) == Effect::Adapt {
            record.options.priority = DeliveryOptions::default().priority;
        }
        record
    }

    /// Checks a message against each rule that can refuse a single message, except the schema. `partition` is where the
    /// message will be stored, or `None` if the broker chooses that by the key.
    pub(crate) fn check(&self, record: &Record, partition: Option<&Partition>) -> Result<(), ApiError> {
        for rule in Rule::ALL {
            if !self.refuses(rule) {
                continue;
            }
            match rule {
                Rule::Size => record.validate(self.max_message_bytes)?,
                Rule::Delay => self.check_delay(record.options.deliver_at_ms)?,
                Rule::Tier => check_for_tier(record)?,
                Rule::Compaction => check_for_compaction(record)?,
                Rule::KeyPlacement => partition.map_or(Ok(()), |partition| check_placement(record, partition))?,
                // Schema validation is costly and asynchronous, so `violations` does it.
                Rule::Schema => {}
            }
        }
        Ok(())
    }

    /// Checks a message against the topic's schema.
    pub(crate) async fn check_schema(&self, cluster: &Cluster, record: &Record) -> Result<(), ApiError> {
        if !self.has_schema()? {
            return Ok(());
        }
        let found = self.violations(cluster, vec![(0, record)], 1).await?;
        found.first().map_or(Ok(()), |(_, why)| Err(violation("data", why)))
    }

    /// Whether the topic's schema applies.
    pub(crate) fn has_schema(&self) -> Result<bool, ApiError> {
        Ok(self.refuses(Rule::Schema) && enforced_binding(&self.map, self.name.as_str())?.is_some())
    }

    /// The positions of at most `most` messages that don't match the topic's schema, each with the reason.
    pub(crate) async fn violations(
        &self,
        cluster: &Cluster,
        records: Vec<(usize, &Record)>,
        most: usize,
    ) -> Result<Vec<(usize, String)>, ApiError> {
        if !self.refuses(Rule::Schema) {
            return Ok(Vec::new());
        }
        let Some(binding) = enforced_binding(&self.map, self.name.as_str())? else { return Ok(Vec::new()) };
        Box::pin(cluster.schemas.violations(&self.map, &binding, records, most)).await
    }

    /// Checks a batch that its parser has accepted. Decodes it only if a rule of this topic needs its records.
    pub(crate) async fn check_batch(
        mut self,
        cluster: &Cluster,
        batch: RecordBatch,
        partition: &Partition,
    ) -> Result<Checked<RecordBatch>, ApiError> {
        let has_lanes = batch.header().flags.lanes;
        let needs_records = |rule| match rule {
            Rule::Delay | Rule::Tier => has_lanes && self.refuses(rule),
            Rule::Size | Rule::Compaction | Rule::KeyPlacement => self.refuses(rule),
            // The validators decode a batch within their own limit on memory.
            Rule::Schema => false,
        };

        if Rule::ALL.into_iter().any(needs_records) {
            let mut records = batch.records()?;
            let latest_ms = records.iter().map(|record| record.options.deliver_at_ms).max().unwrap_or(0);
            if latest_ms > 0 {
                // Drop the decoded records before a possible wait, because no memory limit counts them.
                drop(records);
                self.limit_delays(cluster, latest_ms).await;
                records = batch.records()?;
            }

            let faults = records.iter().map(|record| self.check(record, Some(partition)).err()).enumerate();
            let mut faults = faults.filter_map(|(position, fault)| Some((position, fault?)));
            match faults.next() {
                Some((first, error)) if self.origin == Origin::Kafka => {
                    let others = faults.map(|(position, _)| position);
                    return Err(error.with_positions(&Vec::from_iter([first].into_iter().chain(others))));
                }
                Some((first, error)) => return Err(error.with("position", &first)),
                None => {}
            }
            self.report_misplaced_keys(cluster, &records, partition.id.index, partition.count);
        }

        if self.refuses(Rule::Schema) {
            cluster.schemas.check_batch(&self.map, self.name.as_str(), &batch).await?;
        }
        Ok(Checked(batch))
    }

    /// Counts and logs the messages with a binary key that aren't in their key's partition, because their publisher
    /// hashed the key's Base64 text instead of its bytes. They are accepted, because released SDKs do that. The
    /// `records` go to partition `index` of `count`.
    pub(crate) fn report_misplaced_keys(&self, cluster: &Cluster, records: &[Record], index: u32, count: u32) {
        static LOGGED: LazyLock<Repeats> = LazyLock::new(Repeats::default);
        if !self.refuses(Rule::KeyPlacement) {
            return;
        }
        let keyed = records.iter().filter(|record| !record.ordering_key.is_empty());
        let misplaced = keyed.filter(|it| partition_for_record(self.topic, it, count).is_some_and(|own| own != index));
        let messages = misplaced.count() as u64;
        let topic = self.name.as_str();
        if messages > 0 {
            cluster.metrics.binary_keys_misplaced.inc_by(messages);
            if let Some(times) = LOGGED.note(0, topic) {
                warn!(topic, times, "a publisher placed a binary key by its Base64, unlike Kafka; name the partition");
            }
        }
    }

    /// Whether a parser must refuse a record without a key.
    pub(crate) fn requires_keys(&self) -> bool {
        self.is_compacted && self.effect(Rule::Compaction) != Effect::None
    }

    fn effect(&self, rule: Rule) -> Effect {
        rule.effect(self.origin)
    }

    /// Whether [`Self::check`] or the schema may refuse a message of this topic for this rule.
    fn refuses(&self, rule: Rule) -> bool {
        let concerns_topic = match rule {
            Rule::Size | Rule::Delay | Rule::Schema => true,
            Rule::Tier => self.has_tier,
            Rule::Compaction => self.is_compacted,
            Rule::KeyPlacement => self.topic.has_fixed_placement(),
        };
        concerns_topic
            && match self.effect(rule) {
                Effect::Refuse => true,
                Effect::RefuseIfKeyed => self.topic.is_keyed(),
                Effect::RefuseInParser | Effect::Adapt | Effect::None => false,
            }
    }

    fn check_delay(&self, deliver_at_ms: u64) -> Result<(), ApiError> {
        let Some(DelayLimit { now_ms, age_ms }) = self.delay_limit else { return Ok(()) };
        let delay_ms = deliver_at_ms.saturating_sub(now_ms);
        if delay_ms <= age_ms {
            return Ok(());
        }
        let [delay, age] =
            [delay_ms.div_ceil(1_000).saturating_mul(1_000), age_ms].map(Duration::from_millis).map(duration_text);
        let text = format!(
            "deliver_at: a delay of {delay} is longer than the topic's retention of {age}; lengthen the retention, \
             or shorten the delay"
        );
        let error = ApiError::new(Reason::InvalidArgument, text).with("field", &"deliver_at").with("value", &delay);
        Err(error.with("limit", &age).with("latest_ms", &(now_ms + age_ms)))
    }
}

impl ScreenedRules<'_> {
    /// Checks a message against the remaining rules. `partition` is where the message will be stored, or `None` if the
    /// broker chooses that by the key.
    pub(crate) fn accept(&self, record: Record, partition: Option<&Partition>) -> Result<Checked<Record>, ApiError> {
        self.0.check(&record, partition)?;
        Ok(Checked(record))
    }
}

/// The valid messages with at most `bytes_max` of data, each with its position. A larger one is refused for its size,
/// so validating its schema would be wasted.
fn records_up_to<M: AsRef<Record>>(bytes_max: u64, messages: &[Result<M, ApiError>]) -> Vec<(usize, &Record)> {
    let valid = messages.iter().enumerate().filter_map(|(position, it)| Some((position, M::as_ref(it.as_ref().ok()?))));
    valid.filter(|(_, record)| record.data.len() as u64 <= bytes_max).collect()
}

fn check_for_tier(record: &Record) -> Result<(), ApiError> {
    if !record.options.needs_lane() {
        return Ok(());
    }
    let text = "options: the topic has a local retention, so a message can't have a priority or a delay";
    Err(ApiError::new(Reason::InvalidArgument, text).with("field", &"options"))
}

fn check_for_compaction(record: &Record) -> Result<(), ApiError> {
    let (reason, field, rule) = if record.ordering_key.is_empty() {
        (Reason::InvalidOrderingKey, "ordering_key", "needs an ordering key")
    } else if record.options != DeliveryOptions::default() {
        (Reason::InvalidArgument, "options", "can't have a priority, a delay or an expiry")
    } else {
        return Ok(());
    };
    let text = format!("{field}: the topic has cleanup.policy=compact, so a message {rule}");
    Err(ApiError::new(reason, text).with("field", &field))
}

/// Refuses a message whose key belongs to another partition. Readers of a stream look only in the key's partition.
fn check_placement(record: &Record, partition: &Partition) -> Result<(), ApiError> {
    let topic = partition.id.topic;
    let key = &record.ordering_key;
    let Some(index) = partition_for_record(topic, record, partition.count).filter(|_| !key.is_empty()) else {
        return Ok(());
    };
    // Also accept the partition of the key's Base64 text, which is what an SDK hashes for a binary key.
    if index == partition.id.index || topic.partition_for_key(key, partition.count) == partition.id.index {
        return Ok(());
    }
    let why = match topic.partitioner() {
        Partitioner::Xxh3 => "is keyed, so the ordering key decides".to_owned(),
        other => format!("places ordering keys with {other}; name no partition, and use a current SDK"),
    };
    let expected = format!("{index}: topic {} {why}", partition.topic);
    Err(ApiError::invalid(Reason::InvalidArgument, "partition", &partition.id.index, &expected))
}
