//! A year of steady use, by clock jumps. A cluster must not grow with its age.

use std::time::Duration;

use futures::future::join_all;
use quorate_client::{Bus, Message, NodeId, Retention, SagaStatus, TopicSpec, TopicUpdate, step};
use quorate_jepsen::world::sim::SimWorld;
use tokio::time::sleep;

use crate::scenario::{HEAP_BYTES, SECOND, Scenario, jobs, simulate};

const DAY_S: i64 = 86_400;

fn week() -> Retention {
    Retention { age: Some(Duration::from_hours(7 * 24)), ..Retention::default() }
}

/// Half a month: short jobs with a producer each, consumers, a temporary topic, and sagas.
async fn work(scenario: &Scenario, bus: &Bus, round: i64) {
    join_all((0..150).map(|_| scenario.publish("log", vec![Message::new("result")]))).await;
    for _ in 0..3 {
        scenario.consume("log", 50).await;
    }
    let name = format!("temporary-{round:02}");
    scenario.queue(&name, week()).await;
    scenario.publish(&name, jobs(20)).await;
    scenario.consume(&name, 20).await;
    scenario.client.topics().delete(&name).await.unwrap();
    let saga = bus.create_saga("order", [step("ship")]).unwrap();
    for number in 0..5 {
        let ended = bus.execute_saga(&saga, &format!("order-{round:02}-{number}"), &number).await.unwrap();
        assert_eq!(ended.status, SagaStatus::Completed);
    }
}

/// The heap of about 20 MB still grows by 6 % between the compared months, because this load fills none of the
/// following:
///
/// | growth | part | limit |
/// |---|---|---|
/// | 70 % | the cache of decoded batches | 2 MiB for each reader of a partition |
/// | 10 % | the simulated disks, and the newest log entries in memory | the next trim of the log |
/// | 5 % | the nodes' history of activity | one hour, which clock jumps don't shorten |
/// | 5 % | the ids of requests that have created or deleted a resource | 10,000 for each kind of resource |
/// | 5 % | HTTP/2's tables of headers, and the buffers that they refer to | a fixed size for each connection |
///
/// The id of each deleted replica stays until its node restarts, as `docs/reference/limits.md` says.
#[test]
fn state_memory_and_work_after_twelve_months_are_those_after_two() {
    simulate(20, async |scenario| {
        scenario.queue("log", week()).await;
        let bus = Bus::open(scenario.client.clone(), "shop", "orders").await.unwrap();
        bus.register_action_handler("ship", |order: u64, _| async move { Ok::<_, String>(order) }).unwrap();
        bus.start().await.unwrap();
        let limited = TopicUpdate { retention: Some(week()), ..TopicUpdate::default() };
        scenario.client.topics().update("shop.sagas", limited).await.unwrap();

        let mut months = Vec::new();
        let mut operations = 0;
        for round in 1..=24 {
            work(&scenario, &bus, round).await;
            scenario.world(move |world| (1..=3).for_each(|node| world.set_clock(node, round * 15 * DAY_S))).await;
            sleep(40 * SECOND).await;
            if round % 2 == 0 {
                scenario.world(SimWorld::forget_checked_entries).await;
                let now = scenario.footprint(1).await;
                let work = now.disk_operations - std::mem::replace(&mut operations, now.disk_operations);
                // The state lists the keys of the last 32,768 saga messages in 5 bytes each, and that list isn't full.
                let keys = scenario.client.topics().get("shop.sagas").await.unwrap().partition_status[0].end_offset;
                months.push([now.state_bytes - 5 * keys, now.disk_bytes, HEAP_BYTES.get().unsigned_abs(), work]);
            }
        }
        bus.stop().await;
        println!("state, disk, heap and disk operations by month: {months:?}");
        // The disk also has that list, and the metadata's log, which is still too short for its first trim.
        let limits = [("state", 120), ("disk", 200), ("heap", 110), ("work", 120)];
        for (at, (what, percent)) in limits.into_iter().enumerate() {
            // Trims and checkpoints follow a cycle of two months.
            let [early, late] = [1, 10].map(|month| months[month][at].max(months[month + 1][at]));
            assert!(late * 100 <= early * percent, "the {what} has grown from {early} to {late}");
        }
    });
}

#[test]
fn the_counters_of_a_deleted_topic_are_freed_although_nobody_reads_the_metrics() {
    simulate(20, async |scenario| {
        scenario.queue("brief", week()).await;
        scenario.publish("brief", jobs(20)).await;
        scenario.client.topics().delete("brief").await.unwrap();
        sleep(15 * SECOND).await;

        // The counters are kept by name, so a new topic would continue those that weren't freed.
        scenario.client.topics().create(TopicSpec::named("brief")).await.unwrap();
        scenario.publish("brief", jobs(1)).await;
        let series = r#"quorate_topic_messages_in_total{topic="brief"} "#;
        let mut published = 0;
        for node in 1..=3 {
            let metrics = scenario.client.cluster().metrics(NodeId::new(node)).await.unwrap().text;
            let count = metrics.lines().find_map(|line| line.strip_prefix(series));
            published += count.map_or(0, |count| count.parse::<u64>().unwrap());
        }
        assert_eq!(published, 1);
    });
}
