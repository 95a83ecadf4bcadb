//! Streams: writers read a few streams and race to append to them with the versions that they know. A plain publisher
//! writes to the same keys.

use futures::FutureExt as _;
use quorate_client::{ClientError, Executed, Message, ReceivedMessage, Streams, TopicSpec, Version};
use tokio::time::sleep;

use super::log::{Load, REPLICAS};
use super::transactions::{pause, read, text};
use super::{PUBLISH_DEADLINE, RunState, Stage, set_up, until_ok};
use crate::history::{Action, Phase};
use crate::world::World;

const TOPIC: &str = "accounts";
const KEYS: [&str; 3] = ["a", "b", "c"];

/// The metadata group and two partitions.
pub const GROUPS: usize = 3;

/// Adds the processes.
pub fn start(world: &mut dyn World, course: &RunState, load: &Load) {
    world.client("setup", set_up(course.clone(), create).boxed());
    for process in ["w1", "w2", "w3"] {
        world.client(process, write(course.clone(), process, load.clone()).boxed());
    }
    world.client("p1", publish(course.clone(), load.clone()).boxed());
    world.client("f1", read_finally(course.clone()).boxed());
}

async fn create(course: RunState) -> Result<(), ClientError> {
    let spec = TopicSpec { partitions: Some(2), replication_factor: Some(REPLICAS), ..TopicSpec::named(TOPIC) };
    course.client()?.topics().create_keyed_if_missing(spec).await.map(drop)
}

async fn write(course: RunState, process: &'static str, load: Load) {
    let _work = course.begin_work(process);
    course.reached(Stage::Faults).await;
    let Ok(streams) = course.client().map(|client| client.streams(TOPIC)) else { return };
    let mut versions = [Version::NONE; KEYS.len()];
    for count in (1_u64..).take_while(|_| course.stage() <= Stage::Calm) {
        let pick = fastrand::usize(..KEYS.len());
        let key = KEYS[pick];
        let known = &mut versions[pick];
        let event = format!("{process}-{count}");
        if fastrand::u8(..4) > 0 {
            *known = catch_up(&course, process, &streams, key, *known).await.unwrap_or(*known);
        }
        let expected = Some(number(*known));
        let action = |version| Action::StreamAppend { key: key.to_owned(), event: event.clone(), expected, version };
        let op = course.recorder().invoke(process, action(None));
        let (phase, version) = match streams.append(key, *known, [Message::new(event.clone())]).await {
            Ok(version) => (Phase::Ok, Some(version)),
            Err(error) if error.executed() == Executed::No => (Phase::Fail, error.current_version()),
            Err(_) => (Phase::Unknown, None),
        };
        course.recorder().end(&op, phase, action(version.map(number)));
        *known = version.unwrap_or(*known);
        sleep(pause(&course, &load)).await;
    }
}

/// Reads and records the events after a version, and returns the new version.
async fn catch_up(
    course: &RunState,
    process: &str,
    streams: &Streams,
    key: &str,
    after: Version,
) -> Result<Version, ClientError> {
    let action = |events| Action::StreamRead { key: key.to_owned(), after: number(after), events };
    let op = course.recorder().invoke(process, action(Vec::new()));
    let read = streams.read(key, after).await;
    match &read {
        Ok((events, _)) => course.recorder().end(&op, Phase::Ok, action(events.iter().map(numbered).collect())),
        Err(error) => {
            course.recorder().end(&op, Phase::Fail, action(Vec::new()));
            if error.is(quorate_client::Reason::VersionNotFound) {
                course.recorder().remark(process, Action::Broken { what: error.to_string() });
            }
        }
    }
    Ok(read?.1)
}

async fn publish(course: RunState, load: Load) {
    let _work = course.begin_work("p1");
    course.reached(Stage::Faults).await;
    let publisher =
        until_ok(|| async { course.client()?.publisher(TOPIC).delivery_timeout(PUBLISH_DEADLINE).build().await }).await;
    for count in (1_u64..).take_while(|_| course.stage() <= Stage::Calm) {
        let key = KEYS[fastrand::usize(..KEYS.len())];
        let event = format!("p1-{count}");
        let action =
            |version| Action::StreamAppend { key: key.to_owned(), event: event.clone(), expected: None, version };
        let op = course.recorder().invoke("p1", action(None));
        let (phase, version) = match publisher.publish(Message::new(event.clone()).ordering_key(key)).await {
            Ok(published) => (Phase::Ok, Some(published.offset + 1)),
            Err(error) => (if error.is_unknown() { Phase::Unknown } else { Phase::Fail }, None),
        };
        course.recorder().end(&op, phase, action(version));
        sleep(pause(&course, &load)).await;
    }
}

/// Reads every stream through the index, and then from the log.
async fn read_finally(course: RunState) {
    course.reached(Stage::Final).await;
    let Ok(client) = course.client() else { return };
    let streams = client.streams(TOPIC);
    for key in KEYS {
        until_ok(|| catch_up(&course, "f1", &streams, key, Version::NONE)).await;
    }
    let log = until_ok(|| read(&client, TOPIC)).await;
    for key in KEYS {
        let events = log.iter().filter(|event| event.ordering_key() == key).map(numbered).collect();
        course.recorder().remark("f1", Action::StreamLog { key: key.to_owned(), events });
    }
}

fn number(version: Version) -> u64 {
    version.message_id().map_or(0, |id| id.offset.get() + 1)
}

fn numbered(event: &ReceivedMessage) -> (u64, String) {
    (event.offset + 1, text(event))
}
