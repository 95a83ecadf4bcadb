//! Kafka's protocol: idempotent producers and a consumer group share one topic, and transactions write to another.

mod group;
pub(super) mod link;
mod producer;
mod reader;
mod transactions;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_client::{ClientError, TopicSpec};

use self::link::Link;
use self::producer::Progress;
use self::transactions::Protocol;
use super::log::{Load, REPLICAS};
use super::{RunState, set_up};
use crate::history::{Action, Phase};
use crate::world::World;

/// The topic of the idempotent producers.
const PLAIN: &str = "plain";
/// The topic of the transactions. Its name is one that only Kafka's syntax allows.
const ORDERS: &str = "_orders";

/// Partitions of each topic.
pub const PARTITIONS: u32 = 2;

/// The metadata group, both topics, and the coordinators.
pub const GROUPS: usize = 1 + (2 * PARTITIONS + quorate_model::coordinator::PARTITIONS) as usize;

/// Adds the processes.
pub fn start(world: &mut dyn World, course: &RunState, load: &Load) {
    let progress = Arc::new(Progress::default());
    world.client("setup", set_up(course.clone(), create).boxed());
    for process in ["p1", "p2"] {
        world.client(process, producer::run(course.clone(), process, load.clone(), Arc::clone(&progress)).boxed());
    }
    world.client("seeker", reader::seek_to_end(course.clone(), progress).boxed());
    world.client("r1", reader::take_snapshots(course.clone(), load.clone()).boxed());
    for (process, topic) in [("r2", PLAIN), ("r3", ORDERS)] {
        world.client(process, reader::follow(course.clone(), process, topic).boxed());
    }
    let recovery = Arc::new(group::Recovery::default());
    for process in ["c1", "c2", "c3"] {
        world.client(process, group::run(course.clone(), process, load.clone(), Arc::clone(&recovery)).boxed());
    }
    for (process, protocol) in [("t1", Protocol::Classic), ("t2", Protocol::EpochPerTransaction)] {
        world.client(process, transactions::run(course.clone(), process, protocol, load.clone()).boxed());
    }
    world.client("t3", transactions::abandon(course.clone(), "t3").boxed());
    world.client("f1", reader::read_finally(course.clone()).boxed());
    world.client("f2", group::read_finally(course.clone()).boxed());
}

async fn create(course: RunState) -> Result<(), ClientError> {
    let topics = course.client()?.topics();
    for name in [PLAIN, ORDERS] {
        // A clock that is days ahead must not make retention remove records.
        let retention = Some(quorate_client::Retention::default());
        let partitions = Some(PARTITIONS);
        let replication_factor = Some(REPLICAS);
        topics
            .create_if_missing(TopicSpec { partitions, replication_factor, retention, ..TopicSpec::named(name) })
            .await?;
    }
    // The other runs create the coordinators' topic under faults.
    if fastrand::u8(..4) > 0 {
        let _ = group::committed(&mut Link::new(&course, "setup"), "unused", 0).await;
    }
    let action = || Action::Create { partitions: PARTITIONS, keep_messages: None, is_queue: false };
    course.recorder().end(&course.recorder().invoke("setup", action()), Phase::Ok, action());
    Ok(())
}

/// Sleeps for a random time in this range of milliseconds.
async fn pause(ms: std::ops::Range<u64>) {
    tokio::time::sleep(Duration::from_millis(fastrand::u64(ms))).await;
}
