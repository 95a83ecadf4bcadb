//! The tier with a bucket that fails, objects that are damaged, and leaders that are lost during uploads.

use std::collections::BTreeMap;

use futures::TryStreamExt;
use quorate_client::{Message, Reason, Start};
use tokio::time::{Instant, sleep, timeout};

use crate::scenario::{SECOND, noise};
use crate::tier::{LONG_GRACE_MS, Tiered, simulate};

impl Tiered {
    async fn assert_unreadable(&self, offset: u64) {
        let reader = self.client.reader("log").from(Start::Offset(offset)).patience(20 * SECOND);
        let read = timeout(100 * SECOND, async { reader.build().await?.try_next().await })
            .await
            .expect("the read doesn't fail");
        let error = read.map(|it| it.map(|it| it.offset)).expect_err("the read doesn't fail");
        assert!(error.is(Reason::TierUnavailable), "the read doesn't fail as it should: {error:?}");
    }

    /// Waits until the bucket has got so many new objects or manifests.
    async fn uploaded(&self, count: usize) {
        let before = self.names();
        let began = Instant::now();
        while self.names().iter().filter(|name| !before.contains(name)).count() < count {
            assert!(began.elapsed() < 100 * SECOND, "messages are lost, or nothing is uploaded");
            sleep(SECOND / 100).await;
        }
    }

    async fn assert_no_orphans(&self) {
        sleep(30 * SECOND).await;
        let status = self.until(|_| true).await;
        assert_eq!(status.damage, [""; 0], "messages are lost");
        assert_eq!(
            self.names().len() as u64,
            status.objects + u64::from(status.objects > 0),
            "objects are left behind"
        );
    }
}

#[test]
fn an_outage_of_ten_minutes_fails_no_publish_and_causes_no_gap() {
    simulate(2_000, async |tiered| {
        let mut expected = tiered.fill(1).await;
        tiered.bucket.state().hangs = true;
        tiered.restart_all().await;
        tiered.add(&mut expected, 1).await;
        tiered.subscribe("late").await;
        tiered.assert_unreadable(0).await;
        let publisher = tiered.client.publisher("log").delivery_timeout(SECOND).build().await.unwrap();
        for round in 0..60 {
            let data = noise(100);
            expected.push((publisher.publish(Message::new(data.clone())).await.unwrap().offset, data));
            sleep(10 * SECOND).await;
            // The store refuses in the second half.
            tiered.bucket.state().failing_percent = 100;
            tiered.bucket.state().hangs = round < 30;
        }
        assert_eq!(tiered.findings("tier.store").await[0].kind, "tier_blocked");
        let local = tiered.client.reader("log").from(Start::Offset(200)).stop_at_end().build().await.unwrap();
        assert_eq!(local.try_collect::<Vec<_>>().await.unwrap().len(), 61);
        let recovery = async {
            sleep(20 * SECOND).await;
            tiered.bucket.state().failing_percent = 0;
        };
        let (consumed, (), ()) = tokio::join!(tiered.consume("late", 261), tiered.assert_holds(&expected), recovery);
        assert!(consumed.into_iter().eq(0..261));
        tiered.moved().await;
        tiered.assert_no_orphans().await;
    });
}

#[test]
fn a_missing_or_changed_object_is_reported_until_it_is_back() {
    simulate(LONG_GRACE_MS, async |tiered| {
        let mut expected = tiered.fill(3).await;
        let [(missing, _), (changed, position)] = [0, 200].map(|at| tiered.find(&expected[at].1).unwrap());
        let intact = tiered.bucket.state().objects.clone();
        let mut flipped = intact[&changed].0.to_vec();
        flipped[position] ^= 1;
        tiered.bucket.state().objects.get_mut(&changed).unwrap().0 = flipped.into();
        tiered.bucket.state().objects.remove(&missing);
        tiered.assert_unreadable(200).await;
        tiered.until(|it| it.damage.len() == 2).await;
        tiered.assert_unreadable(0).await;
        for text in [format!("{missing} is missing; it holds offsets 0 to"), format!("{changed} has changed")] {
            assert_eq!(tiered.findings(&text).await[0].kind, "tier_damaged");
        }
        tiered.add(&mut expected, 10).await;
        tiered.moved().await;
        tiered.bucket.state().objects.extend(intact);
        tiered.until(|it| it.damage.is_empty()).await;
        tiered.assert_holds(&expected).await;
    });
}

#[test]
fn twenty_failovers_during_uploads_lose_nothing_and_leave_nothing_behind() {
    simulate(2_000, async |tiered| {
        let mut expected = Vec::new();
        tiered.bucket.state().delay = SECOND / 10;
        for round in 0..20 {
            tiered.add(&mut expected, 20).await;
            let leader = tiered.leader("log").await;
            tiered.uploaded(1 + round % 2).await;
            let others = [leader % 3 + 1, (leader + 1) % 3 + 1];
            match round % 3 {
                0 => tiered.world(move |world| world.kill(leader)).await,
                _ => tiered.world(move |world| others.into_iter().for_each(|other| world.cut(leader, other))).await,
            }
            sleep(10 * SECOND).await;
            tiered.world(move |world| if round % 3 == 0 { world.start(leader) } else { world.heal(leader) }).await;
            tiered.moved().await;
        }
        tiered.assert_no_orphans().await;
        tiered.restart_all().await;
        tiered.assert_holds(&expected).await;
    });
}

#[test]
fn a_leader_that_is_cut_off_deletes_nothing_of_its_successor() {
    simulate(20_000, async |tiered| {
        let mut expected = tiered.fill(1).await;
        let leader = tiered.leader("log").await;
        let others = [leader % 3 + 1, (leader + 1) % 3 + 1];
        tiered.world(move |world| others.into_iter().for_each(|other| world.cut(leader, other))).await;
        tiered.world(move |world| world.cut_from_clients(leader)).await;
        tiered.add(&mut expected, 10).await;
        tiered.moved().await;
        // Only the deposed leader works on the bucket now.
        tiered.world(move |world| others.into_iter().for_each(|other| world.kill(other))).await;
        sleep(60 * SECOND).await;
        tiered.world(move |world| others.into_iter().for_each(|other| world.start(other))).await;
        tiered.world(move |world| world.heal(leader)).await;
        sleep(20 * SECOND).await;
        tiered.assert_no_orphans().await;
        tiered.assert_holds(&expected).await;
    });
}

#[test]
fn a_manifest_whose_proposal_has_timed_out_is_kept() {
    simulate(2_000, async |tiered| {
        let mut expected = tiered.fill(1).await;
        tiered.bucket.state().delay = SECOND / 10;
        tiered.add(&mut expected, 10).await;
        tiered.uploaded(2).await;
        tiered.world(|world| (1..=3).for_each(|node| world.slow_syncs(node, 35_000))).await;
        tiered.world(|world| (1..=3).for_each(|node| world.slow_syncs(node, 0))).await;
        sleep(40 * SECOND).await;
        tiered.assert_no_orphans().await;
        tiered.assert_holds(&expected).await;
    });
}

#[test]
fn the_upload_of_a_killed_leader_is_deleted_although_no_other_follows() {
    simulate(2_000, async |tiered| {
        let mut expected = Vec::new();
        let leader = tiered.leader("log").await;
        tiered.bucket.state().delay = SECOND;
        tiered.add(&mut expected, 10).await;
        tiered.uploaded(1).await;
        tiered.client.topics().with_local_retention(None).update("log", Default::default()).await.unwrap();
        tiered.world(move |world| world.kill(leader)).await;
        sleep(30 * SECOND).await;
        assert_eq!(tiered.names(), [""; 0], "objects are left behind");
        tiered.assert_holds(&expected).await;
    });
}

#[test]
fn the_grace_period_continues_under_new_leaders() {
    simulate(40_000, async |tiered| {
        tiered.fill(3).await;
        let used = tiered.until(|_| true).await.objects as usize + 1;
        for round in 0..6 {
            assert!(round > 1 || tiered.names().len() > used);
            tiered.restart_all().await;
            sleep(10 * SECOND).await;
        }
        assert_eq!(tiered.names().len(), used);
    });
}

#[test]
fn an_object_that_is_lost_before_the_purge_is_uploaded_again() {
    damage_before_the_purge(|tiered, name, _| drop(tiered.bucket.state().objects.remove(name)));
}

#[test]
fn an_object_that_is_changed_before_the_purge_is_uploaded_again() {
    damage_before_the_purge(|tiered, name, position| {
        let mut state = tiered.bucket.state();
        let (stored, _) = state.objects.get_mut(name).unwrap();
        *stored = [&stored[..position], &[!stored[position]], &stored[position + 1..]].concat().into();
    });
}

fn damage_before_the_purge(damage: fn(&Tiered, &str, usize)) {
    simulate(LONG_GRACE_MS, async move |tiered| {
        let mut expected = tiered.fill(1).await;
        tiered.bucket.state().delay = SECOND / 10;
        tiered.add(&mut expected, 10).await;
        tiered.uploaded(2).await;
        // The manifest is committed only after its proposal has timed out.
        tiered.world(|world| (1..=3).for_each(|node| world.slow_syncs(node, 35_000))).await;
        tiered.world(|world| (1..=3).for_each(|node| world.slow_syncs(node, 0))).await;
        let (name, position) = tiered.find(&expected[200].1).unwrap();
        damage(&tiered, &name, position);
        sleep(40 * SECOND).await;
        tiered.until(|it| it.local_bytes == 0 && it.damage.is_empty()).await;
        tiered.assert_holds(&expected).await;
    });
}

#[test]
fn a_late_purge_reads_no_intact_object_again_after_a_failed_read() {
    simulate(LONG_GRACE_MS, async |tiered| {
        let mut expected = tiered.fill(1).await;
        // Without a listing of the partition's directory, objects are uploaded, but nothing is purged.
        let directory = tiered.names()[0].rsplit_once('/').unwrap().0.to_owned();
        tiered.bucket.state().unreadable = Some(directory);
        for last in [209, 219] {
            tiered.add(&mut expected, 10).await;
            while tiered.find(&expected[last].1).is_none() {
                sleep(SECOND).await;
            }
            // The upload is read back and committed.
            sleep(5 * SECOND).await;
        }
        let [first, second] = [200, 219].map(|at| tiered.find(&expected[at].1).unwrap().0);
        assert_ne!(first, second);
        tiered.bucket.state().reads = Some(BTreeMap::new());
        tiered.bucket.state().unreadable = Some(second.clone());
        sleep(60 * SECOND).await;
        assert_eq!(tiered.until(|_| true).await.local_start_offset, 200);

        tiered.bucket.state().unreadable = None;
        tiered.moved().await;
        let reads = tiered.bucket.state().reads.take().unwrap();
        assert!(reads[&second] > 2, "the purge wasn't repeated: {reads:?}");
        assert_eq!(reads[&first], 1, "{reads:?}");
        tiered.assert_holds(&expected).await;
    });
}

#[test]
fn an_empty_store_gets_no_uploads_until_the_lost_messages_are_deleted() {
    simulate(2_000, async |tiered| {
        let mut expected = tiered.fill(1).await;
        let ids = tiered.ids().await;
        tiered.bucket.state().objects.clear();
        tiered.add(&mut expected, 10).await;
        sleep(20 * SECOND).await;
        tiered.restart_all().await;
        assert_eq!(tiered.until(|it| !it.damage.is_empty()).await.local_start_offset, 200);
        assert_eq!(tiered.names(), [""; 0]);
        tiered.client.messages().delete(&ids).await.unwrap();
        tiered.until(|it| it.local_bytes == 0 && it.damage.is_empty()).await;
        tiered.assert_holds(&expected[200..]).await;
    });
}

#[test]
fn a_retry_waits_for_the_store_without_using_up_attempts() {
    simulate(2_000, async |tiered| {
        tiered.fill(1).await;
        tiered.subscribe("late").await;
        let mut subscriber = tiered.client.subscriber("late").build().await.unwrap();
        subscriber.fetch(1, 10 * SECOND).await.unwrap().remove(0).nack("failed").await.unwrap();
        subscriber.close(SECOND).await;
        tiered.bucket.state().failing_percent = 100;
        tiered.restart_all().await;
        let mut subscriber = tiered.client.subscriber("late").build().await.unwrap();
        assert!(subscriber.fetch(1, 60 * SECOND).await.unwrap().is_empty());
        tiered.bucket.state().failing_percent = 0;
        let retried = subscriber.fetch(1, 20 * SECOND).await.unwrap().remove(0);
        assert_eq!((retried.message.offset, retried.attempt), (0, 2));
    });
}

#[test]
fn an_erasure_that_waits_for_a_lost_object_repeats_no_upload() {
    simulate(2_000, async |tiered| {
        let expected = tiered.fill(2).await;
        let ids = tiered.ids().await;
        tiered.client.messages().delete(&[ids[0].clone(), ids[399].clone()]).await.unwrap();
        let (lost, _) = tiered.find(&expected[399].1).unwrap();
        let object = tiered.bucket.state().objects.remove(&lost).unwrap();
        tiered.restart_all().await;
        assert!(timeout(20 * SECOND, tiered.erase()).await.is_err());
        let before = tiered.names();
        sleep(45 * SECOND).await;
        assert_eq!(tiered.names(), before);
        tiered.bucket.state().objects.insert(lost, object);
        tiered.erase().await;
        tiered.assert_holds(&expected[1..399]).await;
    });
}

#[test]
fn uploads_continue_if_only_the_objects_and_their_manifest_are_put_back() {
    simulate(2_000, async |tiered| {
        let mut expected = tiered.fill(1).await;
        let names = tiered.names();
        tiered.bucket.state().objects.retain(|name, _| names.contains(name));
        tiered.add(&mut expected, 10).await;
        tiered.moved().await;
        tiered.assert_holds(&expected).await;
    });
}
