//! Rewrites that remove deleted messages and streams. Real processes check the files.

use quorate_client::{Expected, Message, Reason, SubscriptionSpec, TopicSpec, Version};
use tokio::time::sleep;

use crate::scenario::{SECOND, jobs, noise, simulate, simulate_with_rewrite_rate};

#[test]
fn a_message_that_is_deleted_during_a_rewrite_stays_deleted() {
    simulate_with_rewrite_rate(10, Some(512 << 10), async |scenario| {
        scenario.client.topics().create(TopicSpec::named("log")).await.unwrap();
        scenario.publish("log", (0..300).map(|_| Message::new(noise(10 << 10))).collect()).await;
        let ids: Vec<_> = scenario.read("log").await.iter().map(|it| it.message_id.to_string()).collect();
        scenario.client.messages().delete(&ids[7..8]).await.unwrap();
        scenario.client.cluster().erase(None).await.unwrap();
        scenario.cleanup_until("log", |it| it.activity == "copying" && it.percent >= 30).await;
        scenario.client.messages().delete(&[ids[3].clone(), ids[290].clone()]).await.unwrap();
        scenario.cleanup_until("log", |it| !it.requested).await;
        let expected: Vec<u64> = (0..300).filter(|offset| ![3, 7, 290].contains(offset)).collect();
        assert_eq!(scenario.offsets("log").await, expected, "a deleted message has returned");
        scenario.erase().await;
        assert_eq!(scenario.offsets("log").await, expected);
    });
}

#[test]
fn an_erased_stream_keeps_its_version() {
    simulate(10, async |scenario| {
        scenario.client.topics().create_keyed(TopicSpec::named("accounts")).await.unwrap();
        let streams = scenario.client.streams("accounts");
        let version = streams.append("a", Version::NONE, jobs(3)).await.unwrap();
        streams.append("b", Version::NONE, jobs(2)).await.unwrap();
        streams.delete("a", Expected::Any).await.unwrap();
        for _ in 0..2 {
            scenario.erase().await;
            assert_eq!(streams.last("a").await.unwrap().1, version, "the version is forgotten");
            assert!(streams.append("a", Version::NONE, jobs(1)).await.unwrap_err().is(Reason::VersionMismatch));
            assert_eq!(streams.read("b", Version::NONE).await.unwrap().0.len(), 2);
            // The next erasure needs a deletion, or it copies nothing.
            streams.append("c", Expected::Any, jobs(1)).await.unwrap();
            streams.delete("c", Expected::Any).await.unwrap();
            scenario.restart_all().await;
        }
        streams.append("a", version, jobs(1)).await.unwrap();
        assert_eq!(streams.read("a", Version::NONE).await.unwrap().0.len(), 1);
    });
}

#[test]
fn scattered_deletions_never_run_out() {
    simulate(10, async |scenario| {
        scenario.client.topics().create(TopicSpec::named("log")).await.unwrap();
        scenario.publish("log", jobs(50_000)).await;
        let ids: Vec<_> = scenario.read("log").await.iter().step_by(2).map(|it| it.message_id.to_string()).collect();
        for ids in ids.chunks(1_000) {
            scenario.client.messages().delete(ids).await.unwrap();
        }
        assert!(scenario.offsets("log").await.into_iter().eq((1..50_000).step_by(2)));
    });
}

#[test]
fn a_rewrite_keeps_priorities_and_due_times() {
    simulate(10, async |scenario| {
        scenario.client.topics().create(TopicSpec::named("jobs")).await.unwrap();
        scenario.client.subscriptions().create(SubscriptionSpec::named("jobs", "jobs")).await.unwrap();
        let job = || Message::new("job");
        scenario.publish("jobs", vec![job(), job().deliver_after(80 * SECOND), job(), job().priority(5), job()]).await;
        let deleted = scenario.read("jobs").await[2].message_id.to_string();
        scenario.client.messages().delete(&[deleted]).await.unwrap();
        scenario.erase().await;
        scenario.restart_all().await;
        let mut subscriber = scenario.client.subscriber("jobs").build().await.unwrap();
        let mut offsets = Vec::new();
        while let Some(delivery) = subscriber.fetch(1, 10 * SECOND).await.unwrap().pop() {
            offsets.push(delivery.message.offset);
            delivery.ack().await.unwrap();
        }
        subscriber.close(SECOND).await;
        assert_eq!(offsets, [3, 0, 4]);
        sleep(30 * SECOND).await;
        assert_eq!(scenario.consume("jobs", 1).await, [1]);
    });
}

#[test]
fn an_erasure_names_an_absent_node_and_ends_when_it_is_back() {
    simulate(10, async |scenario| {
        scenario.client.topics().create(TopicSpec::named("log")).await.unwrap();
        scenario.publish("log", jobs(3)).await;
        let deleted = scenario.read("log").await[1].message_id.to_string();
        scenario.client.messages().delete(&[deleted]).await.unwrap();
        scenario.world(|world| world.kill(3)).await;
        let cluster = scenario.client.cluster();
        let number = cluster.erase(None).await.unwrap();
        sleep(60 * SECOND).await;
        let nodes = cluster.erasure().await.unwrap().nodes;
        assert_eq!(Vec::from_iter(nodes.iter().map(|it| (it.answers, it.erased))), [(true, 1), (true, 1), (false, 0)]);
        scenario.world(|world| world.start(3)).await;
        sleep(60 * SECOND).await;
        assert!(cluster.erasure().await.unwrap().has_reached(number));
    });
}
