//! The settings that a user gives a topic, on the command line or in the file of `quorate apply`.

use std::time::Duration;

use clap::Args;
use quorate_client::{
    Compaction, LocalRetention, Partitioner, Retention, Topic, TopicOptions, TopicSpec, TopicUpdate, Unhandled,
};
use quorate_model::meta::kafka_settings::table::Setting;
use quorate_model::meta::kept_time::KEPT_MS_DEFAULT;
use quorate_model::period::{duration_text, parse_duration};

use crate::values::{Limit, age_limit, count_limit, pair, pairs, size_limit, size_up_to};

/// The default of `--tombstone-retention`.
const TOMBSTONE_RETENTION: Duration = Duration::from_hours(24);
/// The kept time of a topic that chooses no retention.
const KEPT_TIME_DEFAULT: Duration = Duration::from_millis(KEPT_MS_DEFAULT);

/// Settings that both `create` and `update` accept.
#[derive(Clone, Debug, Default, PartialEq, Args)]
pub(crate) struct Settings {
    /// Number of partitions, which share the load; messages are in order within a partition. The number can grow later,
    /// and then some ordering keys move to other partitions
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) partitions: Option<u32>,
    /// Number of replicas of each partition, on different nodes
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) replication_factor: Option<u32>,
    /// Delete messages older than this, such as 30d, even unfinished ones, or `forever` to keep messages of any age
    #[arg(long, value_name = "AGE", value_parser = age_limit)]
    pub(crate) retention: Option<Limit<Duration>>,
    /// Delete the oldest messages of a partition that is larger than this, such as 10GiB, or `forever` for no limit
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    pub(crate) retention_bytes: Option<Limit<u64>>,
    /// Delete the oldest messages of a partition that has more than this number, or `forever` for no limit
    #[arg(long, value_name = "COUNT", value_parser = count_limit)]
    pub(crate) retention_messages: Option<Limit<u64>>,
    /// Move messages of this age to the nodes' tier.store, such as 1d, or `forever` for no such limit
    #[arg(long, value_name = "AGE", value_parser = acknowledged_limit)]
    pub(crate) local_retention: Option<Limit<Duration>>,
    /// Move a partition's oldest messages there if it has more than this on a node, or `forever` for no such limit
    #[arg(long, value_name = "SIZE", value_parser = local_size_limit)]
    pub(crate) local_retention_bytes: Option<Limit<u64>>,
    /// Maximum size of a message, such as 256KiB; up to 16MiB
    #[arg(long, value_name = "SIZE", value_parser = size_up_to::<u64>(16 << 20))]
    pub(crate) max_message_bytes: Option<u64>,
    /// For how long a message with the same --id and --key counts as a duplicate, from 1s to 7d
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) deduplication_window: Option<Duration>,
    /// Label of the topic; may be repeated. An update replaces all labels
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = pair)]
    pub(crate) labels: Option<Vec<(String, String)>>,
    /// Keep each message until all subscriptions have acknowledged it. There is no limit on age then, and a partition
    /// at --retention-bytes or --retention-messages refuses publishers. Changes only while the topic is empty
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) queue: Option<bool>,
    /// Delete messages of this age once no subscription needs them, such as 0s or 1h, or `forever`
    #[arg(long, value_name = "AGE", value_parser = acknowledged_limit)]
    pub(crate) retention_acknowledged: Option<Limit<Duration>>,
    /// What a queue does with a job that no subscription takes: `keep` it, or `drop` it like an acknowledged one
    #[arg(long, value_name = "ACTION", value_parser = unhandled)]
    pub(crate) unhandled: Option<Unhandled>,
    /// Keep only the last message of each ordering key. A new topic then has no other limits unless they are given
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) compact: Option<bool>,
    /// With compaction: for how long a tombstone stays after the older values of its key are removed
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) tombstone_retention: Option<Duration>,
    /// With compaction: remove no message that is younger
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) min_compaction_lag: Option<Duration>,
    /// With compaction: compact a message of this age even if a subscription still needs it, or `forever`
    #[arg(long, value_name = "AGE", value_parser = age_limit)]
    pub(crate) max_compaction_lag: Option<Limit<Duration>>,
    /// A topic setting of Kafka's that has no option here, or record.limits or keep.source.partition; may be repeated.
    /// An empty value removes it
    #[arg(long = "kafka-setting", value_name = "NAME=VALUE", value_parser = pair)]
    pub(crate) kafka_settings: Vec<(String, String)>,
}

/// Like [`age_limit`], and also accepts zero.
pub(crate) fn acknowledged_limit(text: &str) -> Result<Limit<Duration>, String> {
    parse_duration(text).map(Limit::AtMost).or_else(|_| age_limit(text))
}

pub(crate) fn unhandled(text: &str) -> Result<Unhandled, String> {
    Unhandled::named(text).ok_or_else(|| "expected keep or drop".to_owned())
}

/// Like [`size_limit`], and also accepts zero.
pub(crate) fn local_size_limit(text: &str) -> Result<Limit<u64>, String> {
    if text == "0" { Ok(Limit::AtMost(0)) } else { size_limit(text) }
}

impl Settings {
    /// The arguments that create a topic. Retention limits that weren't given take the cluster's defaults.
    pub(crate) fn creation(&self, name: &str, partitioner: Partitioner) -> Result<(TopicSpec, TopicOptions), String> {
        let mut settings = self.clone();
        // The API can't tell an absent kept time from `forever`, and gives the default age a kept time.
        if self.retention_acknowledged == Some(Limit::Unlimited) {
            settings.retention.get_or_insert(Limit::Unlimited);
        }
        let (given, mut options) = settings.changes(Retention::default(), None, false)?;
        let TopicUpdate { partitions, replication_factor, retention, max_message_bytes, labels, etag: _ } = given;
        options.local_retention = self.local_retention_over(None);
        options.partitioner = partitioner;
        options.default_limits.extend(settings.retention.is_none().then(|| "age".to_owned()));
        options.default_limits.extend(self.retention_bytes.is_none().then(|| "bytes".to_owned()));
        let name = name.to_owned();
        let labels = labels.unwrap_or_default();
        Ok((TopicSpec { name, partitions, replication_factor, retention, max_message_bytes, labels }, options))
    }

    /// The arguments that update a topic. Retention is replaced as a whole, so a change of one limit needs the others.
    pub(crate) fn update(&self, present: &Topic) -> Result<(TopicUpdate, TopicOptions), String> {
        let mut settings = self.clone();
        if self.queue == Some(true) && present.retention.age.is_some() {
            settings.retention.get_or_insert(Limit::Unlimited);
        }
        let (update, mut options) = settings.changes(present.retention, present.compaction, present.queue)?;
        options.local_retention = self.local_retention_over(present.local_retention);

        // An update of the limits removes the default kept time unless it names that. Only a new age should do so.
        let has_default = !present.queue && present.acknowledged_retention == Some(KEPT_TIME_DEFAULT);
        let compacts = self.compact == Some(true);
        if has_default && self.queue != Some(true) && (update.retention.is_some() || compacts) {
            let stays = self.retention.is_none() && !compacts;
            options.acknowledged_retention.get_or_insert(stays.then_some(KEPT_TIME_DEFAULT));
        }
        Ok((update, options))
    }

    /// Merges the options of local retention into the current limits; `None` if they stay as they are.
    fn local_retention_over(&self, present: Option<LocalRetention>) -> Option<Option<LocalRetention>> {
        let LocalRetention { age, bytes } = present.unwrap_or_default();
        let age = self.local_retention.map_or(age, Limit::limit);
        let bytes = self.local_retention_bytes.map_or(bytes, Limit::limit);
        let after = Some(LocalRetention { age, bytes }).filter(|limits| *limits != LocalRetention::default());
        (after != present).then_some(after)
    }

    /// Converts the given settings to an update of a topic that now has this `retention` and `compaction`.
    fn changes(
        &self,
        retention: Retention,
        compaction: Option<Compaction>,
        is_queue: bool,
    ) -> Result<(TopicUpdate, TopicOptions), String> {
        let Self {
            partitions,
            replication_factor,
            retention: _,
            retention_bytes: _,
            retention_messages: _,
            local_retention: _,
            local_retention_bytes: _,
            max_message_bytes,
            deduplication_window,
            labels,
            queue,
            retention_acknowledged,
            unhandled,
            compact: _,
            tombstone_retention: _,
            min_compaction_lag: _,
            max_compaction_lag: _,
            kafka_settings,
        } = self.clone();

        if queue.unwrap_or(is_queue) && retention_acknowledged == Some(Limit::Unlimited) {
            return Err("a queue frees acknowledged messages, so their retention can't be `forever`".to_owned());
        }

        let retention = self.retention_over(retention);
        let labels = labels.map(FromIterator::from_iter);
        let mut options = TopicOptions::default();
        options.deduplication_window = deduplication_window;
        options.queue = queue;
        options.unhandled = unhandled;
        for (name, value) in kafka_settings {
            let value = if value.is_empty() { value } else { Setting::named(&name)?.parse(&value)? };
            options.kafka_settings.insert(name, value);
        }
        options.acknowledged_retention = retention_acknowledged.map(Limit::limit);

        let compaction_after = self.compaction_over(compaction)?;
        // The broker accepts the first retention limit of a compacted topic only in an update that also sets its
        // compaction. So `--compact` with a limit sends the compaction even if that is unchanged.
        let is_meant = compaction_after != compaction || (self.compact == Some(true) && retention.is_some());
        options.compaction = is_meant.then_some(compaction_after);
        let update = TopicUpdate { partitions, replication_factor, retention, max_message_bytes, labels, etag: None };
        Ok((update, options))
    }

    /// Merges the options of compaction into the current settings.
    fn compaction_over(&self, present: Option<Compaction>) -> Result<Option<Compaction>, String> {
        if !self.compact.unwrap_or(present.is_some()) {
            let has_option =
                self.tombstone_retention.or(self.min_compaction_lag).is_some() || self.max_compaction_lag.is_some();
            let why = "the tombstone retention and the compaction lags need a topic with `compact`";
            return if has_option { Err(why.to_owned()) } else { Ok(None) };
        }
        let mut compaction = present.unwrap_or_default();
        compaction.tombstone_retention = self.tombstone_retention.or(compaction.tombstone_retention);
        compaction.min_lag = self.min_compaction_lag.or(compaction.min_lag);
        compaction.max_lag = self.max_compaction_lag.map_or(compaction.max_lag, Limit::limit);
        Ok(Some(compaction))
    }

    /// Merges the retention options into the current limits; `None` if none was given.
    fn retention_over(&self, present: Retention) -> Option<Retention> {
        if self.retention.is_none() && self.retention_bytes.is_none() && self.retention_messages.is_none() {
            return None;
        }
        Some(Retention {
            age: self.retention.map_or(present.age, Limit::limit),
            bytes: self.retention_bytes.map_or(present.bytes, Limit::limit),
            messages: self.retention_messages.map_or(present.messages, Limit::limit),
        })
    }
}

/// The changeable settings as text, under their keys in the file of `quorate apply`.
pub(crate) fn texts(topic: &Topic) -> Vec<(&'static str, String)> {
    let Topic { deduplication_window, queue, acknowledged_retention, compaction, .. } = topic;
    let of_compaction = |text: &dyn Fn(Compaction) -> String| compaction.map(text).unwrap_or_default();
    let forever = || "forever".to_owned();
    let local = topic.local_retention.unwrap_or_default();
    vec![
        ("partitions", topic.partitions.to_string()),
        ("replication_factor", topic.replication_factor.to_string()),
        ("retention", topic.retention.age.map_or_else(forever, duration_text)),
        ("retention_bytes", topic.retention.bytes.map_or_else(forever, |bytes| bytes.to_string())),
        ("retention_messages", topic.retention.messages.map_or_else(forever, |count| count.to_string())),
        ("local_retention", local.age.map_or_else(forever, duration_text)),
        ("local_retention_bytes", local.bytes.map_or_else(forever, |bytes| bytes.to_string())),
        ("max_message_bytes", topic.max_message_bytes.to_string()),
        ("deduplication_window", duration_text(*deduplication_window)),
        ("labels", pairs(&topic.labels)),
        ("kafka_settings", pairs(&topic.kafka_settings)),
        ("queue", queue.to_string()),
        ("retention_acknowledged", acknowledged_retention.map_or_else(forever, duration_text)),
        ("unhandled", topic.unhandled.filter(|it| *it == Unhandled::Drop).unwrap_or_default().name().to_owned()),
        ("compact", compaction.is_some().to_string()),
        (
            "tombstone_retention",
            of_compaction(&|it| duration_text(it.tombstone_retention.unwrap_or(TOMBSTONE_RETENTION))),
        ),
        ("min_compaction_lag", of_compaction(&|it| duration_text(it.min_lag.unwrap_or_default()))),
        ("max_compaction_lag", of_compaction(&|it| it.max_lag.map_or_else(forever, duration_text))),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_retention_limit_can_be_changed_alone() {
        let present = Retention { age: Some(Duration::from_secs(60)), bytes: Some(5), messages: None };
        let none = Settings::default();
        assert_eq!(none.retention_over(present), None);
        let forever = Settings { retention: Some(Limit::Unlimited), ..none };
        assert_eq!(forever.retention_over(present), Some(Retention { age: None, ..present }));
        let any_size = Settings { retention: None, retention_bytes: Some(Limit::Unlimited), labels: None, ..forever };
        assert_eq!(any_size.retention_over(present), Some(Retention { bytes: None, ..present }));
    }
}
