//! The offsets that a restore skips, with an absent replica, failovers and restarts.

use quorate_archive::{Store, backup, restore};
use quorate_client::{Client, Message, Retention};
use tokio::task::{JoinHandle, spawn_local};

use crate::scenario::{jobs, simulate};

const SKIPPED: u64 = 1_000;

/// Backs up the topic `orders`, loses it with one further message, and restores it. That future isn't `Send`.
fn lose_and_restore(client: Client) -> JoinHandle<()> {
    spawn_local(async move {
        let store = Store::in_memory();
        Box::pin(backup::create(&client, &store, backup::Options::default())).await.unwrap();
        client.publisher("orders").build().await.unwrap().publish(Message::new("lost")).await.unwrap();
        client.topics().delete("orders").await.unwrap();
        let options = restore::Options { skip_offsets: Some(SKIPPED), ..restore::Options::default() };
        Box::pin(restore::restore(&store, &client, &options, |_| {})).await.unwrap();
    })
}

#[test]
fn every_replica_keeps_the_gap_of_a_restore_while_it_is_pending_and_afterwards() {
    simulate(10, async |scenario| {
        scenario.queue("orders", Retention::default()).await;
        scenario.publish("orders", jobs(3)).await;
        lose_and_restore(scenario.client.clone()).await.unwrap();
        scenario.restart_all().await;
        for node in 1..=3 {
            scenario.lead_by("orders", node).await;
            assert_eq!(scenario.offsets("orders").await, [0, 1, 2], "node {node}");
        }

        // The leader misses the first record after the gap.
        scenario.world(|world| world.kill(3)).await;
        scenario.publish("orders", jobs(1)).await;
        scenario.world(|world| world.start(3)).await;
        scenario.restart_all().await;
        let mut expected = vec![0, 1, 2, 3 + SKIPPED];
        for node in 1..=3 {
            scenario.lead_by("orders", node).await;
            scenario.publish("orders", jobs(1)).await;
            expected.push(3 + SKIPPED + node);
            assert_eq!(scenario.offsets("orders").await, expected, "node {node}");
        }
        assert_eq!(scenario.consume("orders", expected.len()).await, expected);
    });
}
