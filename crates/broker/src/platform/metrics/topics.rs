//! Messages and bytes in and out per topic, as written and delivered by this node. Sum over all nodes for a topic's
//! total.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;
use prometheus::Registry;
use quorate_model::{BatchHeader, ClusterMap, RecordBatch};
use quorate_proto::v1;
use quorate_proto::v1::read_response::Content;

use super::{MetricFactory, Metrics, encode};
use crate::platform::limits::METRIC_TOPICS_MAX;

/// The label for all topics beyond the series limit. No topic can have this name.
const OTHERS: &str = "(others)";

/// Counters per topic. A topic stays in the series that it was first counted in, so that no counter ever decreases.
#[derive(Default)]
pub(crate) struct Topics {
    known: RwLock<KnownTopics>,
    others: Arc<Traffic>,
}

#[derive(Default)]
struct KnownTopics {
    by_name: BTreeMap<String, Arc<Traffic>>,
    /// How many topics have their own series.
    own: usize,
}

/// Totals of one topic.
#[derive(Debug, Default)]
struct Traffic {
    messages_in: AtomicU64,
    bytes_in: AtomicU64,
    messages_out: AtomicU64,
    bytes_out: AtomicU64,
    messages_imported: AtomicU64,
    messages_exported: AtomicU64,
}

/// A counter's name, its help text, and the function that selects its value.
type Counter = (&'static str, &'static str, fn(&Traffic) -> &AtomicU64);

impl Topics {
    fn of(&self, topic: &str) -> Arc<Traffic> {
        let known = self.known.read().by_name.get(topic).cloned();
        known.unwrap_or_else(|| self.begin(topic))
    }

    /// Assigns a topic its own series, or the shared one if the limit is reached.
    fn begin(&self, topic: &str) -> Arc<Traffic> {
        let mut known = self.known.write();
        if let Some(traffic) = known.by_name.get(topic) {
            return Arc::clone(traffic);
        }
        let is_below_limit = known.own < METRIC_TOPICS_MAX;
        known.own += usize::from(is_below_limit);
        let traffic = if is_below_limit { Arc::default() } else { Arc::clone(&self.others) };
        known.by_name.insert(topic.to_owned(), Arc::clone(&traffic));
        traffic
    }

    /// Forgets the topics that don't exist any more.
    fn keep(&self, exists: impl Fn(&str) -> bool) {
        let mut known = self.known.write();
        known.by_name.retain(|topic, _| exists(topic));
        known.own = known.by_name.values().filter(|traffic| self.is_own(traffic)).count();
    }

    fn is_own(&self, traffic: &Arc<Traffic>) -> bool {
        !Arc::ptr_eq(traffic, &self.others)
    }

    /// Renders every topic of the map in the text format of Prometheus, starting at 0, and drops deleted topics.
    pub(super) fn render(&self, map: &ClusterMap) -> Result<String, prometheus::Error> {
        self.keep(|topic| map.topic(topic).is_some());
        map.topics.values().for_each(|topic| drop(self.of(topic.name.as_str())));

        let registry = Registry::new();
        let make = MetricFactory { registry: &registry };
        let counters: [Counter; 4] = [
            ("messages_in", "Messages published to the topic through this node.", |traffic| &traffic.messages_in),
            ("bytes_in", "Bytes published to the topic through this node, uncompressed.", |traffic| &traffic.bytes_in),
            ("messages_out", "Messages sent to readers and subscribers at this node.", |traffic| &traffic.messages_out),
            ("bytes_out", "Bytes sent to readers and subscribers at this node.", |traffic| &traffic.bytes_out),
        ];
        let known = self.known.read();
        // Few topics are mirrored or backed up, so these counters get a topic's series only with its first message.
        let of_copies: [Counter; 2] = [
            ("messages_imported", "Messages that mirrors and restores have written through this node.", |traffic| {
                &traffic.messages_imported
            }),
            ("messages_exported", "Messages that mirrors and backups have read through this node.", |traffic| {
                &traffic.messages_exported
            }),
        ];

        let all = counters.map(|it| (it, 0)).into_iter().chain(of_copies.map(|it| (it, 1)));
        for ((name, help, number), least) in all {
            let series = make.counters(&format!("topic_{name}_total"), help, &["topic"])?;
            let own = known.by_name.iter().filter(|(_, traffic)| self.is_own(traffic));
            let own = own.filter(|(_, traffic)| number(traffic).load(Ordering::Relaxed) >= least);
            let own = own.map(|(topic, traffic)| (topic.as_str(), traffic));
            for (topic, traffic) in own.chain([(OTHERS, &self.others)]) {
                series.with_label_values(&[topic]).inc_by(number(traffic).load(Ordering::Relaxed));
            }
        }
        encode(&registry)
    }
}

impl Metrics {
    /// Frees the counters of deleted topics. Rendering does that too, but a node's metrics may never be read.
    pub(crate) fn forget_deleted_topics(&self, map: &ClusterMap) {
        self.topics.keep(|topic| map.topic(topic).is_some());
    }

    /// Counts a batch that was appended to a topic. Not called for duplicates.
    pub(crate) fn topic_in(&self, topic: &str, batch: &BatchHeader) {
        let traffic = self.topics.of(topic);
        traffic.messages_in.fetch_add(batch.count.into(), Ordering::Relaxed);
        traffic.bytes_in.fetch_add(batch.uncompressed_len.into(), Ordering::Relaxed);
    }

    /// Counts the messages that a mirror or a restore has written.
    pub(crate) fn topic_imported(&self, topic: &str, messages: u64) {
        self.topics.of(topic).messages_imported.fetch_add(messages, Ordering::Relaxed);
    }

    /// Counts the messages that a mirror or a backup has read.
    pub(crate) fn topic_exported(&self, topic: &str, messages: u64) {
        self.topics.of(topic).messages_exported.fetch_add(messages, Ordering::Relaxed);
    }

    /// Counts messages of a topic that are sent to a client.
    pub(crate) fn topic_out<'a>(&self, topic: &str, messages: impl IntoIterator<Item = &'a v1::ReceivedMessage>) {
        let mut count = 0;
        let mut bytes = 0;
        for message in messages.into_iter().filter_map(|received| received.message.as_ref()) {
            count += 1;
            bytes += content_bytes(&message.data, &message.ordering_key, &message.attributes);
        }
        self.count_out(topic, count, bytes);
    }

    /// Counts the messages in a read response.
    pub(crate) fn read(&self, topic: &str, response: &v1::ReadResponse) {
        match &response.content {
            Some(Content::Messages(messages)) => self.topic_out(topic, &messages.messages),
            Some(Content::Batch(batch)) => {
                if let Ok(batch) = RecordBatch::trusted(batch.batch.clone()) {
                    let header = batch.header();
                    self.count_out(topic, header.count.into(), header.uncompressed_len.into());
                }
            }
            _ => {}
        }
    }

    /// Counts messages of a topic that a client gets, and the bytes of their content.
    pub(crate) fn count_out(&self, topic: &str, messages: u64, bytes: u64) {
        if messages > 0 {
            let traffic = self.topics.of(topic);
            traffic.messages_out.fetch_add(messages, Ordering::Relaxed);
            traffic.bytes_out.fetch_add(bytes, Ordering::Relaxed);
        }
    }
}

fn content_bytes(data: &[u8], ordering_key: &str, attributes: &BTreeMap<String, String>) -> u64 {
    let attributes: usize = attributes.iter().map(|(name, value)| name.len() + value.len()).sum();
    (data.len() + ordering_key.len() + attributes) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_beyond_the_series_limit_stay_in_the_shared_series() {
        let topics = Topics::default();
        let first = topics.of("topic-0");
        for number in 1..METRIC_TOPICS_MAX + 10 {
            topics.of(&format!("topic-{number}"));
        }
        assert!(Arc::ptr_eq(&topics.of("topic-0"), &first));
        assert!(Arc::ptr_eq(&topics.of("one more"), &topics.others));
        // A freed series goes only to a new topic: moving an existing one would look like a counter reset.
        topics.keep(|topic| topic != "topic-0");
        assert!(Arc::ptr_eq(&topics.of("one more"), &topics.others));
        assert!(!Arc::ptr_eq(&topics.of("a new one"), &topics.others));
    }
}
