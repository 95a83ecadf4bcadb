//! Checks that a copy of the cluster has everything that the workload's history requires.

use std::collections::BTreeSet;

use super::workload::{History, KEYS, Site, TOPICS, consume, work};
use crate::support::{eventually, reaches};

impl Site<'_> {
    fn values(&self, topic: &str) -> BTreeSet<String> {
        self.read(topic).into_iter().map(|(.., value)| value).collect()
    }

    /// Checks, before the workload continues, that each log ends at its last record, and that the consumer group's
    /// offset isn't beyond that end.
    pub(super) fn check_ends(&self) {
        let end_of = |topic: &str| self.kafka.fetch(topic, 2).unwrap().end;
        for topic in ["a.accounts", "a.scans", "a.log"] {
            assert_eq!(self.read(topic).last().map(|(_, offset, _)| offset + 1), Some(end_of(topic)), "{topic}");
        }
        let committed =
            self.admin("group get a.reports -o json").object()["partitions"][0]["committed_offset"].as_u64();
        assert!((1..=end_of("a.events")).contains(&committed.unwrap()), "{committed:?}");
    }

    pub(super) fn check(&self, history: &History) {
        let held = self.admin("transaction ls -o json").objects();
        let handle = held.iter().find_map(|it| it["handle"].as_str().filter(|it| !it.is_empty())).unwrap();
        self.admin(&format!("transaction publish {handle}"));
        history.lock().acknowledged.insert(("a.receipts", "held".to_owned()));
        self.check_messages(history);
        self.check_deliveries(history);
        self.check_kafka(history);
        self.check_store(history);
        self.check_schedule();
        assert!(self.values("a.log").iter().eq(["kept"]), "deleted messages are back");
        assert_eq!(self.values("b.copy"), BTreeSet::new(), "team b has got its right back");
        assert_eq!(self.run("admin", "read b.open --exit", "").text(), "", "the transaction was never committed");
        self.run("b.lead", "read a.orders --exit", "").fails(1, &["topics.read"]);
        self.run("a.lead", "pub a.totals 1", "").ok();
        self.run("a.lead", "pub a.totals one", "").fails(1, &["SCHEMA_VIOLATION"]);
        self.admin("cluster verify");
    }

    /// Checks that no acknowledged message is lost, that none appears that nobody sent, and that no id names two
    /// messages.
    fn check_messages(&self, history: &History) {
        let events = history.lock().clone();
        for topic in TOPICS {
            let wanted = events.acknowledged.iter().filter(|(own, _)| *own == topic).map(|(_, value)| value.clone());
            let wanted: BTreeSet<_> = wanted.collect();
            let mut present = BTreeSet::new();
            reaches(&format!("acknowledged messages in {topic}"), wanted.len(), || {
                present = self.values(topic);
                wanted.intersection(&present).count()
            });
            assert_eq!(present.difference(&events.sent).next(), None, "nobody has sent this to {topic}");
        }
        self.note_ids(history);
        let stream = self.admin("stream read a.accounts ada -o json").objects();
        assert_eq!(stream.len(), self.read("a.accounts").len());
    }

    /// Checks that every order is routed, and is either delivered or can be redriven.
    fn check_deliveries(&self, history: &History) {
        let orders = self.values("a.orders");
        reaches("routed orders", orders.len(), || orders.intersection(&self.values("a.invoices")).count());
        reaches("handled orders", orders.len(), || {
            self.admin("subscription redrive a.billing");
            work(self, history, "");
            orders.intersection(&history.lock().handled).count()
        });
    }

    /// Checks that no key of the store has a value that is older than an acknowledged one, or that nobody has put.
    pub(super) fn check_store(&self, history: &History) {
        let events = history.lock().clone();
        for key in 0..KEYS {
            let value = self.admin(&format!("kv get a.settings {key}")).text();
            let newest_first = events.puts.iter().skip(key).step_by(KEYS).rev();
            let mut newer = newest_first.take_while(|put| *put != value.trim());
            let lost = newer.find(|put| events.acknowledged.contains(&("a.settings", (*put).clone())));
            assert!(lost.is_none() && events.sent.contains(value.trim()), "key {key} has {value}, not {lost:?}");
        }
        self.run("admin", "kv get a.settings deleted", "").fails(1, &["has no value"]);
        assert_eq!(self.admin("topic get a.jobs -o json").object()["queue"], true);
    }

    /// Checks that the schedule publishes again, and that each occurrence is either published once or counted as
    /// missed.
    fn check_schedule(&self) {
        let now = jiff::Timestamp::now();
        let planned = |it: &serde_json::Value| it["attributes"]["quorate.planned_time"].as_str()?.parse().ok();
        let times = eventually("a new occurrence", || {
            let messages = self.admin("read a.ticks --from earliest --exit -o json").objects();
            messages.iter().map(planned).collect::<Option<Vec<jiff::Timestamp>>>().filter(|it| it.last() > Some(&now))
        });
        let missed = self.admin("schedule get a.tick -o json").object()["missed_total"].as_i64().unwrap();
        let gaps = Vec::from_iter(times.windows(2).map(|pair| (pair[1].as_second() - pair[0].as_second()) / 2 - 1));
        assert!(gaps.iter().all(|gap| *gap >= 0) && gaps.iter().sum::<i64>() == missed, "{gaps:?}, {missed} missed");
    }

    /// Checks that native and Kafka clients read the same records, and that the Kafka consumer that kept running gets
    /// every new record.
    fn check_kafka(&self, history: &History) {
        let native: Vec<_> = self.read("a.events").into_iter().map(|(_, offset, value)| (offset, value)).collect();
        assert_eq!(self.kafka.read("a.events", 0), native);
        let after_gap = native.iter().skip_while(|(offset, _)| *offset < 100_000).map(|(_, value)| value.clone());
        let new: BTreeSet<_> = after_gap.collect();
        assert!(!new.is_empty());
        eventually("the consumer has all new records", || {
            consume(self, history, "");
            history.lock().consumed.is_superset(&new).then_some(())
        });
    }
}
