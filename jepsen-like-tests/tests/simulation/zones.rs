//! Three zones with a round trip of 30 ms between them. The client is near to all. Times are simulated.

use std::time::Duration;

use quorate_client::{Message, Publisher, Reason, TopicSpec};
use quorate_jepsen::world::sim::Scale;
use tokio::time::{Instant, sleep};

use crate::scenario::{SECOND, Scenario, simulate_at};

const ROUND_TRIP: Duration = Duration::from_millis(30);

fn in_zones(scale: Scale) -> Scale {
    Scale { zone_packet_ms: Some(15), packet_ms: 1, sync_ms: 1..=1, ..scale }
}

/// The leader and the term of each partition.
async fn leaders(scenario: &Scenario) -> Vec<(u64, u64)> {
    let view = scenario.client.cluster().get().await.unwrap();
    view.topic("log")
        .unwrap()
        .partitions
        .iter()
        .map(|it| (it.leadership.node.unwrap().get(), it.leadership.term))
        .collect()
}

/// Publishes a message every 100 ms. Returns the median latency.
async fn publish(publisher: &Publisher, acknowledged: &mut Vec<String>, seconds: u32) -> Duration {
    let mut latencies = Vec::new();
    for _ in 0..10 * seconds {
        let began = Instant::now();
        let data = format!("{:05}", acknowledged.len());
        publisher.publish(Message::new(data.clone()).ordering_key(data.clone())).await.unwrap();
        latencies.push(began.elapsed());
        acknowledged.push(data);
        sleep((SECOND / 10).saturating_sub(began.elapsed())).await;
    }
    latencies.sort_unstable();
    latencies[latencies.len() / 2]
}

#[test]
fn a_publish_takes_one_round_trip() {
    simulate_at(in_zones, async |scenario| {
        scenario.client.topics().create(TopicSpec::named("log")).await.unwrap();
        let publisher = scenario.client.publisher("log").build().await.unwrap();
        let median = publish(&publisher, &mut Vec::new(), 3).await;
        assert!((ROUND_TRIP..ROUND_TRIP * 3 / 2).contains(&median), "{median:?}");
    });
}

#[test]
fn leaders_leave_a_zone_that_is_cut_off_and_return_once_without_a_loss() {
    simulate_at(
        |scale| Scale { tick_ms: 5, ..in_zones(scale) },
        async |scenario| {
            let cluster = scenario.client.cluster();
            scenario
                .client
                .topics()
                .create(TopicSpec { partitions: Some(4), ..TopicSpec::named("log") })
                .await
                .unwrap();
            assert!(cluster.set_leader_zone(Some("z9")).await.unwrap_err().is(Reason::InvalidArgument));
            cluster.set_leader_zone(Some("z2")).await.unwrap();

            let publisher = scenario.client.publisher("log").build().await.unwrap();
            let mut acknowledged = Vec::new();
            let mut terms = Vec::new();
            for is_cut_off in [false, true, false] {
                let change = scenario.world(move |world| match is_cut_off {
                    true => (world.cut(2, 1), world.cut(2, 3), world.cut_from_clients(2)).0,
                    false => world.heal(2),
                });
                tokio::join!(publish(&publisher, &mut acknowledged, 45), change);
                let settled = leaders(&scenario).await;
                assert!(settled.iter().all(|(node, _)| (*node == 2) != is_cut_off), "{settled:?}");
                publish(&publisher, &mut acknowledged, 15).await;
                assert_eq!(leaders(&scenario).await, settled, "leaders flap");
                terms.push(settled.iter().map(|(_, term)| term).sum::<u64>());
            }

            assert!(terms[2] - terms[0] <= 3 * 4, "{terms:?}");
            let mut read = Vec::from_iter(scenario.read("log").await.iter().map(|it| it.ordering_key().to_owned()));
            read.sort();
            assert_eq!(read, acknowledged);
        },
    );
}

#[test]
fn a_zone_that_a_majority_needs_is_found() {
    simulate_at(
        |scale| Scale { nodes: 5, tick_ms: 10, ..in_zones(scale) },
        async |scenario| {
            sleep(10 * SECOND).await;
            for (name, replicas) in [("spread", 3), ("even", 4)] {
                let spec = TopicSpec { replication_factor: Some(replicas), ..TopicSpec::named(name) };
                scenario.client.topics().create(spec).await.unwrap();
            }
            let found = scenario.findings("without zone").await;
            assert!(
                !found.is_empty() && found.iter().all(|it| it.cause.ends_with("no majority for even/0")),
                "{found:?}"
            );
        },
    );
}
