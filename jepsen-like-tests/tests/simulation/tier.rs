//! Topics whose older messages move to a bucket: reads, replicas, retention, erasure and compaction.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use quorate_client::{
    Compaction, LocalRetention, Message, Reason, ReceivedMessage, Retention, Start, SubscriptionSpec, TierStatus,
    TopicSpec, TopicUpdate,
};
use quorate_jepsen::world::sim::{Bucket, Scale};
use quorate_model::partition::tier::manifest::ObjectName;
use tokio::time::{Instant, sleep};

use crate::scenario::{SECOND, Scenario, jobs, noise, simulate_at};

const AT_ONCE: Option<LocalRetention> = Some(LocalRetention { age: Some(Duration::ZERO), bytes: None });
/// A grace period that no test reaches.
pub(crate) const LONG_GRACE_MS: u64 = 3_600_000;

/// A cluster with the topic `log`, whose messages move at once.
pub(crate) struct Tiered {
    scenario: Scenario,
    pub(crate) bucket: Arc<Bucket>,
}

impl Deref for Tiered {
    type Target = Scenario;

    fn deref(&self) -> &Scenario {
        &self.scenario
    }
}

pub(crate) fn simulate<F: Future<Output = ()> + Send>(grace_ms: u64, steps: impl FnOnce(Tiered) -> F + Send + 'static) {
    let bucket = Arc::<Bucket>::default();
    let tier = Some((Arc::clone(&bucket), grace_ms));
    simulate_at(
        |scale| Scale { tick_ms: 10, tier, ..scale },
        |scenario| async {
            scenario.client.topics().with_local_retention(AT_ONCE).create(TopicSpec::named("log")).await.unwrap();
            steps(Tiered { scenario, bucket }).await;
        },
    );
}

pub(crate) fn content(messages: &[ReceivedMessage]) -> Vec<(u64, Vec<u8>)> {
    messages.iter().map(|it| (it.offset, it.data.to_vec())).collect()
}

impl Tiered {
    /// Publishes messages of 2 KiB, and adds them to `expected`.
    pub(crate) async fn add(&self, expected: &mut Vec<(u64, Vec<u8>)>, count: u64) {
        let first = expected.last().map_or(0, |(last, _)| last + 1);
        let new = Vec::from_iter((first..first + count).map(|offset| (offset, noise(2 << 10))));
        self.publish("log", new.iter().map(|(_, data)| Message::new(data.clone())).collect()).await;
        expected.extend(new);
    }

    /// Publishes so many objects of 200 messages.
    pub(crate) async fn fill(&self, objects: u64) -> Vec<(u64, Vec<u8>)> {
        let mut expected = Vec::new();
        for _ in 0..objects {
            self.add(&mut expected, 200).await;
            self.moved().await;
        }
        expected
    }

    pub(crate) async fn until(&self, wanted: impl Fn(&TierStatus) -> bool) -> TierStatus {
        self.cleanup_until("log", |it| it.tier.as_ref().is_some_and(&wanted)).await.tier.unwrap()
    }

    pub(crate) async fn moved(&self) -> TierStatus {
        self.until(|it| it.local_bytes == 0).await
    }

    pub(crate) async fn assert_holds(&self, expected: &[(u64, Vec<u8>)]) {
        let reading = async { self.client.reader("log").stop_at_end().build().await?.try_collect::<Vec<_>>().await };
        let read =
            tokio::time::timeout(120 * SECOND, reading).await.expect("messages are lost").expect("messages are lost");
        assert!(content(&read) == expected, "messages are lost or changed: {} of {}", read.len(), expected.len());
    }

    /// The names of all objects and manifests.
    pub(crate) fn names(&self) -> Vec<String> {
        self.bucket.state().objects.keys().filter(|name| ObjectName::version_in(name).is_some()).cloned().collect()
    }

    /// The name of an object with these bytes, which don't compress, and their position in it.
    pub(crate) fn find(&self, data: &[u8]) -> Option<(String, usize)> {
        let position = |stored: &[u8]| stored.windows(16).position(|it| it == &data[1_000..1_016]);
        self.bucket.state().objects.iter().find_map(|(name, (stored, _))| Some((name.clone(), position(stored)?)))
    }

    pub(crate) async fn subscribe(&self, name: &str) {
        let spec = SubscriptionSpec { start: Some(Start::Earliest), ..SubscriptionSpec::named(name, "log") };
        self.client.subscriptions().create(spec).await.unwrap();
    }

    async fn set_local_retention(&self, limits: Option<LocalRetention>) {
        self.client.topics().with_local_retention(limits).update("log", TopicUpdate::default()).await.unwrap();
    }

    pub(crate) async fn ids(&self) -> Vec<String> {
        self.read("log").await.iter().map(|it| it.message_id.to_string()).collect()
    }
}

#[test]
fn readers_subscriptions_and_searches_by_time_find_moved_messages_at_their_offsets() {
    simulate(2_000, async |tiered| {
        let mut expected = tiered.fill(3).await;
        // A replica frees its disk after the leader has reported the purge.
        let freed = async { while tiered.footprint(1).await.disk_bytes >= 100 << 10 {} };
        tokio::time::timeout(5 * SECOND, freed).await.expect("the moved messages are still on the disk");
        tiered.set_local_retention(None).await;
        sleep(SECOND).await;
        tiered.add(&mut expected, 10).await;
        tiered.restart_all().await;
        tiered.assert_holds(&expected).await;
        assert_eq!(tiered.until(|_| true).await.local_start_offset, 600);
        let all = tiered.read("log").await;
        for offset in [0, 200, 400, 600] {
            let time = all[offset].publish_time_ms;
            let mut reader = tiered.client.reader("log").from(Start::Time(time)).build().await.unwrap();
            assert_eq!(reader.try_next().await.unwrap().unwrap().offset, offset as u64);
        }
        tiered.subscribe("late").await;
        assert!(tiered.consume("late", 610).await.into_iter().eq(0..610));
    });
}

#[test]
fn a_replica_that_was_away_gets_only_the_local_part_and_serves_everything() {
    simulate(2_000, async |tiered| {
        let absent = tiered.leader("log").await % 3 + 1;
        tiered.world(move |world| world.kill(absent)).await;
        // The local part lies between the snapshot and the entry that names the manifest.
        tiered.set_local_retention(Some(LocalRetention { age: None, bytes: Some(4 << 20) })).await;
        let mut expected = Vec::new();
        while tiered.until(|_| true).await.local_start_offset == 0 {
            tiered.add(&mut expected, 1_100).await;
            sleep(3 * SECOND).await;
        }
        tiered.world(move |world| (world.slow_syncs(absent, 400), world.start(absent)).1).await;
        // The reads must cover the whole time from the snapshot to that entry.
        let read_at_follower = async |nth| {
            let began = Instant::now();
            while began.elapsed() < 10 * SECOND {
                let reader = tiered.client.reader("log").from_nth_follower(nth);
                let first = async { reader.build().await?.try_next().await }.await.expect("a follower lacks the tier");
                assert_eq!(first.map(|it| it.offset), Some(0), "a follower lacks the tier");
                sleep(SECOND / 10).await;
            }
        };
        tokio::join!(read_at_follower(0), read_at_follower(1));
        tiered.world(move |world| world.slow_syncs(absent, 0)).await;
        tiered.lead_by("log", absent).await;
        tiered.assert_holds(&expected).await;
        assert!(tiered.footprint(absent).await.disk_bytes < 5 << 20);
    });
}

#[test]
fn retention_and_the_deletion_of_the_topic_empty_the_bucket() {
    simulate(2_000, async |tiered| {
        tiered.subscribe("idle").await;
        let expected = tiered.fill(3).await;
        let retention = Some(Retention { messages: Some(200), ..Retention::default() });
        tiered.client.topics().update("log", TopicUpdate { retention, ..TopicUpdate::default() }).await.unwrap();
        sleep(10 * SECOND).await;
        tiered.assert_holds(&expected[400..]).await;
        assert_eq!([399, 400].map(|at| tiered.find(&expected[at].1).is_some()), [false, true]);
        assert_eq!(tiered.client.subscriptions().get("idle").await.unwrap().numbers().lost_total, 400);
        tiered.client.topics().delete("log").await.unwrap();
        sleep(10 * SECOND).await;
        assert!(tiered.bucket.state().objects.keys().all(|name| name.contains("/markers/")));
    });
}

#[test]
fn an_erasure_covers_the_bucket_without_a_grace_period() {
    simulate(LONG_GRACE_MS, async |tiered| {
        let mut expected = tiered.fill(3).await;
        let ids = tiered.ids().await;
        tiered.client.messages().delete(&[ids[7].clone(), ids[599].clone()]).await.unwrap();
        let deleted = [expected.remove(599).1, expected.remove(7).1];
        tiered.assert_holds(&expected).await;
        assert!(deleted.iter().all(|data| tiered.find(data).is_some()));
        tiered.erase().await;
        assert!(deleted.iter().all(|data| tiered.find(data).is_none()), "an object holds an erased message");
        tiered.restart_all().await;
        tiered.assert_holds(&expected).await;
        tiered.client.topics().delete("log").await.unwrap();
        tiered.erase().await;
        assert_eq!(tiered.names(), [""; 0]);
    });
}

#[test]
fn scattered_deletions_in_the_tier_never_run_out_and_are_counted_by_a_new_leader() {
    simulate(2_000, async |tiered| {
        tiered.publish("log", jobs(24_000)).await;
        tiered.moved().await;
        let absent = tiered.leader("log").await % 3 + 1;
        tiered.world(move |world| world.kill(absent)).await;
        for ids in Vec::from_iter(tiered.ids().await.into_iter().skip(1).step_by(2)).chunks(1_000) {
            tiered.client.messages().delete(ids).await.unwrap();
        }
        tiered.world(move |world| world.start(absent)).await;
        tiered.lead_by("log", absent).await;
        assert!(tiered.offsets("log").await.into_iter().eq((0..24_000).step_by(2)));
        sleep(5 * SECOND).await;
        assert_eq!(tiered.client.topics().get("log").await.unwrap().partition_status[0].deleted_messages, 12_000);
        tiered.subscribe("late").await;
        assert!(tiered.consume("late", 12_000).await.into_iter().eq((0..24_000).step_by(2)));
        assert_eq!(tiered.client.subscriptions().get("late").await.unwrap().numbers().backlog_messages, 0);
    });
}

#[test]
fn a_quiet_partition_keeps_few_objects() {
    simulate(2_000, async |tiered| {
        let mut expected = Vec::new();
        for _ in 0..80 {
            tiered.add(&mut expected, 1).await;
            assert!(tiered.moved().await.objects <= 16);
        }
        tiered.assert_holds(&expected).await;
    });
}

#[test]
fn a_priority_is_refused_and_an_earlier_one_stays_local() {
    simulate(2_000, async |tiered| {
        let publisher = tiered.client.publisher("log").build().await.unwrap();
        let urgent = Message::new("job").priority(5);
        assert!(publisher.publish(urgent.clone()).await.unwrap_err().error().is(Reason::InvalidArgument));
        tiered.set_local_retention(None).await;
        sleep(SECOND).await;
        tiered.publish("log", [jobs(2), vec![urgent], jobs(2)].concat()).await;
        tiered.set_local_retention(AT_ONCE).await;
        assert_eq!(tiered.until(|it| it.blocked_for > 4 * SECOND).await.local_start_offset, 0);
        assert_eq!(tiered.findings("offset 2 has a priority").await[0].kind, "tier_blocked");
        tiered.client.messages().delete(&tiered.ids().await[2..3]).await.unwrap();
        tiered.moved().await;
        assert_eq!(tiered.offsets("log").await, [0, 1, 3, 4]);
    });
}

#[test]
fn a_later_compaction_copies_the_survivors_back() {
    simulate(2_000, async |tiered| {
        tiered.publish("log", ["a", "b", "a"].map(|key| Message::new("1").ordering_key(key)).into()).await;
        tiered.moved().await;
        let compacting = tiered.client.topics().with_compaction(Some(Compaction::default()));
        assert!(compacting.update("log", TopicUpdate::default()).await.unwrap_err().is(Reason::InvalidArgument));
        compacting.with_local_retention(None).update("log", TopicUpdate::default()).await.unwrap();
        tiered.publish("log", vec![Message::new("2").ordering_key("b")]).await;
        tiered.compact("log").await;
        assert_eq!(tiered.offsets("log").await, [2, 3]);
        tiered.restart_all().await;
        sleep(10 * SECOND).await;
        assert_eq!((tiered.offsets("log").await, tiered.names()), (vec![2, 3], Vec::new()));
    });
}

#[test]
fn an_erasure_before_the_first_compaction_removes_replaced_values_from_the_bucket() {
    simulate(LONG_GRACE_MS, async |tiered| {
        let values = [noise(2 << 10), noise(2 << 10)];
        tiered.publish("log", values.clone().map(|value| Message::new(value).ordering_key("a")).into()).await;
        tiered.moved().await;
        assert!(tiered.find(&values[0]).is_some());
        let compacting = tiered.client.topics().with_compaction(Some(Compaction::default()));
        compacting.with_local_retention(None).update("log", TopicUpdate::default()).await.unwrap();
        tiered.erase().await;
        assert_eq!((tiered.offsets("log").await, tiered.find(&values[0])), (vec![1], None));
    });
}

#[test]
fn an_erasure_keeps_a_manifest_whose_objects_stay() {
    simulate(LONG_GRACE_MS, |tiered| async move {
        tiered.fill(2).await;
        let names = || Vec::from_iter(tiered.bucket.state().objects.keys().filter(|it| it.contains('-')).cloned());
        tiered.erase().await;
        let before = names();
        tiered.erase().await;
        assert!(before.len() >= 3 && names() == before, "{before:?} became {:?}", names());
    });
}

#[test]
fn the_retry_of_a_moved_message_stops_no_local_one_during_an_outage() {
    simulate(LONG_GRACE_MS, |tiered| async move {
        tiered.client.subscriptions().create(SubscriptionSpec::named("work", "log")).await.unwrap();
        let mut expected = Vec::new();
        tiered.add(&mut expected, 1).await;
        let mut subscriber = tiered.client.subscriber("work").build().await.unwrap();
        let first = subscriber.fetch(1, 10 * SECOND).await.unwrap().remove(0);
        first.nack_after(20 * SECOND, "later").await.unwrap();
        subscriber.close(SECOND).await;
        tiered.add(&mut expected, 199).await;
        assert_eq!(tiered.consume("work", 199).await, Vec::from_iter(1..200));
        tiered.moved().await;
        tiered.bucket.state().failing_percent = 100;
        // No cache has the moved message afterwards.
        tiered.restart_all().await;
        sleep(20 * SECOND).await;
        tiered.add(&mut expected, 3).await;
        assert_eq!(tiered.consume("work", 3).await, [200, 201, 202]);
        tiered.bucket.state().failing_percent = 0;
        assert_eq!(tiered.consume("work", 1).await, [0]);
    });
}
