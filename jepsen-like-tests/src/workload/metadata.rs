//! The `metadata` workload: several clients concurrently create, update and delete topics of a few names. Each name is
//! a register: absent, or present with a value. A topic's creator publishes to it, and no later topic of that name may
//! have these messages.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use quorate_client::{ClientError, Executed, Message, Reason, Topic, TopicSpec, TopicUpdate};

use super::log::Load;
use super::{PUBLISH_DEADLINE, RunState, Stage, administrator};
use crate::history::{Action, Phase, TopicOperation};
use crate::world::World;

/// Names of topics.
pub const NAMES: [&str; 3] = ["a", "b", "c"];

/// Clients that change them.
const PROCESSES: [&str; 3] = ["m1", "m2", "m3"];

/// The label that holds the value.
const VALUE: &str = "value";

const REPLICAS: u32 = 3;

/// How long the final read of a topic waits for a leader.
const LOOK_TIMEOUT: Duration = Duration::from_secs(20);

/// Adds the processes.
pub fn start(world: &mut dyn World, course: &RunState, load: &Load) {
    world.client("setup", set_up(course.clone()).boxed());
    for (number, process) in (1..).zip(PROCESSES) {
        world.client(process, change(course.clone(), process, number, load.clone()).boxed());
    }
    world.client("f1", read_finally(course.clone(), "f1").boxed());
}

/// Waits until the nodes have registered, and lets the faults begin.
async fn set_up(course: RunState) {
    administrator::close(&course).await;
    while make(&course, "ready", 0).await.is_err() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    course.enter(Stage::Faults);
}

async fn make(course: &RunState, name: &str, value: u64) -> Result<Topic, ClientError> {
    let spec = TopicSpec { replication_factor: Some(REPLICAS), labels: labels(value), ..TopicSpec::named(name) };
    Ok(course.client()?.topics().create(spec).await?.topic)
}

fn labels(value: u64) -> BTreeMap<String, String> {
    BTreeMap::from([(VALUE.to_owned(), value.to_string())])
}

async fn change(course: RunState, process: &'static str, number: u64, load: Load) {
    let _work = course.begin_work(process);
    course.reached(Stage::Faults).await;
    let mut step = 0;
    while course.stage() <= Stage::Calm {
        step += 1;
        // A unique value, which identifies the client and the step.
        let value = step * 10 + number;
        let name = NAMES[fastrand::usize(..NAMES.len())];
        match fastrand::u8(..10) {
            0..4 => {
                if let Some(topic) = operate(&course, process, name, TopicOperation::Create { value }).await {
                    publish(&course, process, &topic, value).await;
                }
            }
            4..7 => _ = operate(&course, process, name, TopicOperation::Write { value }).await,
            _ => _ = operate(&course, process, name, TopicOperation::Delete).await,
        }
        let pause_ms = if load.is_quiet(&course) { 100..2_000 } else { 10..200 };
        tokio::time::sleep(Duration::from_millis(fastrand::u64(pause_ms))).await;
    }
}

/// Runs and records an operation. Returns the topic, if the response has it.
async fn operate(course: &RunState, process: &str, name: &str, operation: TopicOperation) -> Option<Topic> {
    let action = |exists, why| Action::Topic { name: name.to_owned(), operation, exists, why };
    let op = course.recorder().invoke(process, action(None, String::new()));
    match execute(course, name, operation).await {
        Ok(topic) => {
            course.recorder().end(&op, Phase::Ok, action(None, String::new()));
            topic
        }
        Err(error) => {
            let phase = if error.executed() == Executed::No { Phase::Fail } else { Phase::Unknown };
            let exists = match phase {
                Phase::Fail if error.is(Reason::TopicExists) => Some(true),
                Phase::Fail if error.is(Reason::TopicNotFound) => Some(false),
                _ => None,
            };
            course.recorder().end(&op, phase, action(exists, error.to_string()));
            None
        }
    }
}

async fn execute(course: &RunState, name: &str, operation: TopicOperation) -> Result<Option<Topic>, ClientError> {
    match operation {
        TopicOperation::Create { value } => make(course, name, value).await.map(Some),
        TopicOperation::Write { value } => {
            let update = TopicUpdate { labels: Some(labels(value)), ..TopicUpdate::default() };
            course.client()?.topics().update(name, update).await.map(Some)
        }
        TopicOperation::Delete => course.client()?.topics().delete(name).await.map(|_| None),
        TopicOperation::Look { .. } => course.client()?.topics().get(name).await.map(Some),
    }
}

async fn publish(course: &RunState, process: &str, topic: &Topic, value: u64) {
    let message = format!("{}/{value}", topic.topic_id);
    let action =
        |why| Action::PublishTo { name: topic.name.clone(), topic: topic.topic_id, message: message.clone(), why };
    let op = course.recorder().invoke(process, action(String::new()));
    let sent = async {
        let client = course.client()?;
        let publisher = client.publisher(&topic.name).delivery_timeout(PUBLISH_DEADLINE / 2).build().await?;
        // The topic may have been recreated meanwhile, and this message must not go to the new one.
        if publisher.topic_id() != topic.topic_id {
            return Ok(Phase::Fail);
        }
        let published = publisher.publish(Message::new(message.clone())).await;
        Ok::<Phase, ClientError>(match published {
            Ok(_) => Phase::Ok,
            Err(error) if error.is_unknown() => Phase::Unknown,
            Err(_) => Phase::Fail,
        })
    };
    let (phase, why) = match sent.await {
        Ok(phase) => (phase, String::new()),
        Err(error) => (Phase::Fail, error.to_string()),
    };
    course.recorder().end(&op, phase, action(why));
}

/// Reads each topic's value and messages at the end.
async fn read_finally(course: RunState, process: &'static str) {
    course.reached(Stage::Final).await;
    for name in NAMES {
        let action = |value, why| Action::Topic {
            name: name.to_owned(),
            operation: TopicOperation::Look { value },
            exists: None,
            why,
        };
        let op = course.recorder().invoke(process, action(None, String::new()));
        let topic = match execute(&course, name, TopicOperation::Look { value: None }).await {
            Ok(topic) => topic,
            Err(error) if error.is(Reason::TopicNotFound) => None,
            Err(error) => {
                course.recorder().end(&op, Phase::Unknown, action(None, error.to_string()));
                continue;
            }
        };
        let value = topic.as_ref().and_then(|topic| topic.labels.get(VALUE)?.parse().ok());
        course.recorder().end(&op, Phase::Ok, action(value, String::new()));
        if let Some(topic) = topic {
            find(&course, process, &topic).await;
        }
    }
}

async fn find(course: &RunState, process: &str, topic: &Topic) {
    let action = |id, messages, why| Action::Found { name: topic.name.clone(), topic: id, messages, why };
    let op = course.recorder().invoke(process, action(None, Vec::new(), String::new()));
    let mut messages = Vec::new();
    let read = async {
        let reader = course.client()?.reader(&topic.name).patience(LOOK_TIMEOUT).stop_at_end();
        let mut reader = reader.build().await?;
        while let Some(received) = reader.next().await {
            messages.push(String::from_utf8_lossy(&received?.data).into_owned());
        }
        Ok::<(), ClientError>(())
    };
    match read.await {
        Ok(()) => {
            course.recorder().end(&op, Phase::Ok, action(Some(topic.topic_id), messages, String::new()));
        }
        Err(error) => course.recorder().end(&op, Phase::Unknown, action(None, messages, error.to_string())),
    }
}
