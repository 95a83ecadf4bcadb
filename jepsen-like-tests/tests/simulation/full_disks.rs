//! Small disks: a backlog stops only its own publishers, and a drained queue frees a full disk.

use futures::future::join_all;
use quorate_client::{DeadLetterPolicy, Message, SubscriptionSpec, TopicSpec};
use quorate_jepsen::world::sim::Scale;

use crate::scenario::{SECOND, Scenario, noise, simulate_at};

/// A disk of 12 MiB has a reserve of 4 MiB. It is short from 4 MiB of data on, and stops all publishers at 7 MiB.
fn with_small_disks(scale: Scale) -> Scale {
    Scale { tick_ms: 10, disk_bytes: Some(12 << 20), ..scale }
}

fn job() -> Message {
    Message::new(noise(16 << 10))
}

impl Scenario {
    async fn create_queue(&self, name: &str) {
        self.client.topics().with_queue(true).create(TopicSpec::named(name)).await.unwrap();
    }

    async fn subscribe(&self, name: &str, topic: &str) {
        self.client.subscriptions().create(SubscriptionSpec::named(name, topic)).await.unwrap();
    }

    /// Publishes until a disk refuses it. Returns the number of stored messages, and the refusal.
    async fn fill(&self, topic: &str) -> (usize, String) {
        let publisher = self.client.publisher(topic).delivery_timeout(3 * SECOND).build().await.unwrap();
        for stored in 0..1_000 {
            if let Err(refusal) = publisher.publish(job()).await {
                assert!(refusal.to_string().contains("DISK_FULL"), "{refusal}");
                return (stored, refusal.to_string());
            }
        }
        panic!("{topic} is never refused");
    }

    /// Passes 1 MiB through a queue whose subscription has the same name. No publish may wait for long.
    async fn work(&self, queue: &str) {
        let publisher = self.client.publisher(queue).delivery_timeout(3 * SECOND).build().await.unwrap();
        for _ in 0..16 {
            for _ in 0..4 {
                publisher.publish(job()).await.unwrap();
            }
            self.consume(queue, 4).await;
            tokio::time::sleep(SECOND).await;
        }
    }
}

#[test]
fn forgotten_backlogs_stop_only_their_own_publishers_and_only_until_they_are_drained() {
    simulate_at(with_small_disks, async |scenario| {
        let busy = ["orders", "mails", "invoices", "parcels"];
        for queue in busy {
            scenario.create_queue(queue).await;
            scenario.subscribe(queue, queue).await;
        }
        scenario.create_queue("exports").await;
        scenario.client.topics().create(TopicSpec::named("events")).await.unwrap();
        scenario.subscribe("forgotten", "events").await;

        let (exports, refusal) = scenario.fill("exports").await;
        assert!(
            exports > 200 && refusal.contains("backlog is above the limit of 262144 bytes"),
            "{exports}: {refusal}"
        );
        let (events, refusal) = scenario.fill("events").await;
        assert!(refusal.contains("subscription forgotten owes"), "{refusal}");

        // Together, the busy queues write more than the disks have room for.
        join_all(busy.map(|queue| scenario.work(queue))).await;

        // The topic keeps its finished messages, so the disks stay short. Its publishers go on nevertheless.
        scenario.consume("forgotten", events).await;
        scenario.publish("events", vec![job()]).await;
        assert_eq!(scenario.read("events").await.len(), events + 1);
        assert_eq!(scenario.fill("exports").await.0, 0);

        scenario.subscribe("exporters", "exports").await;
        scenario.consume("exporters", exports).await;
        scenario.publish("exports", vec![job(); 50]).await;
    });
}

#[test]
fn a_drained_queue_frees_full_disks_although_its_oldest_job_becomes_a_dead_letter() {
    simulate_at(with_small_disks, async |scenario| {
        scenario.create_queue("jobs").await;
        for topic in ["failed", "history"] {
            scenario.client.topics().create(TopicSpec::named(topic)).await.unwrap();
        }
        let dead_letter_policy = Some(DeadLetterPolicy { topic: "failed".to_owned(), max_delivery_attempts: None });
        let workers = SubscriptionSpec { dead_letter_policy, ..SubscriptionSpec::named("workers", "jobs") };
        scenario.client.subscriptions().create(workers).await.unwrap();

        let (jobs, _) = scenario.fill("jobs").await;
        // A topic without a subscription has no backlog, so it can take the rest of the room.
        let (_, refusal) = scenario.fill("history").await;
        assert!(refusal.contains("nearly full"), "{refusal}");

        let mut worker = scenario.client.subscriber("workers").build().await.unwrap();
        let oldest = worker.fetch(1, 10 * SECOND).await.unwrap().remove(0);
        oldest.dead_letter("malformed").await.unwrap();
        worker.close(5 * SECOND).await;
        // A rewrite begins when more than half of the jobs are finished.
        let first_part = jobs * 53 / 100;
        scenario.consume("workers", first_part).await;
        tokio::time::sleep(15 * SECOND).await;
        assert_eq!(scenario.read("failed").await.len(), 1);
        scenario.consume("workers", jobs - 1 - first_part).await;

        scenario.publish("history", vec![job(); 50]).await;
        scenario.publish("jobs", vec![job()]).await;
    });
}
