//! The `routes` workload: one route copies a topic, and another distributes it over two topics while its strategy
//! changes. Each must forward every message exactly once, and the copy must keep each partition's order. A third
//! route has expressions that fail for some messages, which must become dead letters.

use std::time::Duration;

use futures::FutureExt as _;
use quorate_client::{ClientError, Message, Reason, ReceivedMessage, Route, RouteStrategy, Start, TopicSpec};
use tokio::time::{Instant, sleep};

use super::log::{Load, REPLICAS};
use super::transactions::{LAST_TIMEOUT, pause, read, text};
use super::{PUBLISH_DEADLINE, RunState, Stage, counting, set_up};
use crate::history::{Action, Counters, Phase};
use crate::world::World;

/// Topics with their partition counts. The copy has as many as the source, so that their partitions correspond.
const SOURCE: (&str, u32) = ("source", 2);
const COPY: (&str, u32) = ("copy", 2);
const SPREAD: [(&str, u32); 2] = [("left", 1), ("right", 1)];
const SELECTED: (&str, u32) = ("selected", 1);
const REJECTED: (&str, u32) = ("rejected", 1);

/// A route to [`SELECTED`] that takes the key `a`, filters out messages without a key, and fails for `b` and `c`.
const REJECTING: &str = "rejecting";

/// The metadata group, and the partitions of all topics.
pub const GROUPS: usize = 9;

const STRATEGIES: [RouteStrategy; 4] =
    [RouteStrategy::First, RouteStrategy::Turns, RouteStrategy::Weight, RouteStrategy::Key];

/// A publisher's allowance of messages that become dead letters: at the start, and for each second. A partition
/// publishes its dead letters one at a time, so it would never finish those of a heavy load.
const FAILING_AT_FIRST: u64 = 1_000;
const FAILING_PER_SECOND: u64 = 10;

/// Pause after a failure.
const PAUSE: Duration = Duration::from_millis(100);

/// Adds the processes.
pub fn start(world: &mut dyn World, course: &RunState, load: &Load) {
    world.client("setup", set_up(course.clone(), create).boxed());
    for process in ["p1", "p2"] {
        world.client(process, publish(course.clone(), process, load.clone()).boxed());
    }
    world.client("r1", change_strategy(course.clone()).boxed());
    world.client("f1", read_finally(course.clone()).boxed());
}

fn spreading(strategy: RouteStrategy) -> Route {
    Route { strategy, ..Route::new("spreading", SOURCE.0, SPREAD.map(|(topic, _)| topic)) }
}

fn rejecting() -> Route {
    Route {
        filter: "{'': false, 'a': true, 'b': true}[ordering_key]".to_owned(),
        ordering_key: "{'a': 'a'}[ordering_key]".to_owned(),
        dead_letter_topic: Some(REJECTED.0.to_owned()),
        ..Route::new(REJECTING, SOURCE.0, [SELECTED.0])
    }
}

async fn create(course: RunState) -> Result<(), ClientError> {
    let client = course.client()?;
    for (name, partitions) in [SOURCE, COPY, SELECTED, REJECTED].into_iter().chain(SPREAD) {
        let spec =
            TopicSpec { partitions: Some(partitions), replication_factor: Some(REPLICAS), ..TopicSpec::named(name) };
        client.topics().create_if_missing(spec).await?;
    }
    for route in [Route::new("copying", SOURCE.0, [COPY.0]), spreading(RouteStrategy::First), rejecting()] {
        match client.routes().create(route, Some(Start::Earliest)).await {
            Err(error) if !error.is(Reason::SubscriptionExists) => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

async fn publish(course: RunState, process: &'static str, load: Load) {
    let _work = course.begin_work(process);
    course.reached(Stage::Faults).await;
    let publisher = loop {
        match async { course.client()?.publisher(SOURCE.0).delivery_timeout(PUBLISH_DEADLINE).build().await }.await {
            Ok(publisher) => break publisher,
            Err(_) => sleep(PAUSE).await,
        }
    };

    let action = |message: &String, why| Action::Input { message: message.clone(), why };
    let mut numbers = 1_u64..;
    let mut failing = 0;
    let began = Instant::now();
    while course.stage() <= Stage::Calm {
        let mut begun = Vec::new();
        let mut messages = Vec::new();
        for number in numbers.by_ref().take(fastrand::usize(load.burst.clone())) {
            let text = format!("{process}-{number}");
            let key = ["", "", "a", "b", "c"][fastrand::usize(..5)];
            let may_fail = failing < FAILING_AT_FIRST + FAILING_PER_SECOND * began.elapsed().as_secs();
            let key = if may_fail || key.is_empty() { key } else { "a" };
            failing += u64::from(matches!(key, "b" | "c"));
            messages.push(Message::new(text.clone()).ordering_key(key));
            begun.push((course.recorder().invoke(process, action(&text, String::new())), text));
        }

        for ((op, text), outcome) in begun.into_iter().zip(publisher.publish_all(messages).await) {
            let (phase, why) = match outcome {
                Ok(_) => (Phase::Ok, String::new()),
                Err(error) => (if error.is_unknown() { Phase::Unknown } else { Phase::Fail }, error.to_string()),
            };
            course.recorder().end(&op, phase, action(&text, why));
        }
        sleep(pause(&course, &load)).await;
    }
}

async fn change_strategy(course: RunState) {
    course.reached(Stage::Faults).await;
    let Ok(client) = course.client() else { return };
    while course.stage() == Stage::Faults {
        sleep(Duration::from_millis(fastrand::u64(500..5_000))).await;
        // Any strategy is valid, so a failed update does not matter.
        let _ = client.routes().update(spreading(STRATEGIES[fastrand::usize(..STRATEGIES.len())])).await;
    }
}

/// Reads all topics once the routes have caught up, or when that has taken too long.
async fn read_finally(course: RunState) {
    course.reached(Stage::Final).await;
    let remark = |action| course.recorder().remark("f1", action);
    let begun = Instant::now();
    let [source, copy, spread] = loop {
        let is_late = begun.elapsed() > LAST_TIMEOUT;
        match find(&course).await {
            Ok(found) if is_late || found.iter().all(|topic| topic.len() >= found[0].len()) => break found,
            Err(error) if is_late => {
                return remark(Action::Broken { what: format!("the topics can't be read: {error}") });
            }
            _ => sleep(Duration::from_secs(1)).await,
        }
    };
    for partition in 0..SOURCE.1 {
        let of =
            |all: &[ReceivedMessage]| all.iter().filter(|it| it.partition == partition).map(text).collect::<Vec<_>>();
        if let Some((first, copied)) = of(&source).into_iter().zip(of(&copy)).find(|(first, copied)| first != copied) {
            remark(Action::Broken {
                what: format!("partition {partition} of the copy has {copied} in the place of {first}"),
            });
        }
    }
    check_outcomes(&course, &source).await;
    for (topic, messages) in [(SOURCE.0, source), (COPY.0, copy), ("left and right", spread)] {
        remark(Action::Results { topic: topic.to_owned(), messages: messages.iter().map(text).collect() });
    }
}

/// Records the counters of all routes, and compares the topics of the rejecting route with the source.
async fn check_outcomes(course: &RunState, source: &[ReceivedMessage]) {
    let with_key = |keys: &'static [&str]| {
        source.iter().filter(move |it| keys.iter().any(|key| it.ordering_key == key.as_bytes()))
    };
    let expect = |route: &str, partition: u32| {
        let count = |keys| with_key(keys).filter(|it| it.partition == partition).count() as u64;
        let selected = Counters { acknowledged: count(&["a"]), filtered: count(&[""]), ..Counters::default() };
        Some(match route {
            REJECTING => Counters { dead_lettered: count(&["b", "c"]), ..selected },
            _ => Counters { acknowledged: count(&["", "a", "b", "c"]), ..Counters::default() },
        })
    };
    counting::record(course, "f1", SOURCE.0, &["copying", "spreading", REJECTING], &expect).await;

    let sorted = |mut texts: Vec<String>| {
        texts.sort();
        texts
    };
    let selected = with_key(&["a"]).map(text).collect();
    let rejected = with_key(&["b", "c"]).map(text).collect();
    for (topic, expected) in [(SELECTED.0, sorted(selected)), (REJECTED.0, sorted(rejected))] {
        let until = Instant::now() + LAST_TIMEOUT;
        loop {
            let found = async { read(&course.client()?, topic).await }.await.unwrap_or_default();
            if sorted(found.iter().map(text).collect()) == expected {
                break;
            }
            if Instant::now() > until {
                let what = format!("the {} messages of {topic} aren't the {} expected", found.len(), expected.len());
                return course.recorder().remark("f1", Action::Broken { what });
            }
            sleep(Duration::from_secs(1)).await;
        }
    }
}

/// The messages of the source, of the copy, and of both other topics together.
async fn find(course: &RunState) -> Result<[Vec<ReceivedMessage>; 3], ClientError> {
    let client = course.client()?;
    let source = read(&client, SOURCE.0).await?;
    let copy = read(&client, COPY.0).await?;
    Ok([source, copy, [read(&client, SPREAD[0].0).await?, read(&client, SPREAD[1].0).await?].concat()])
}
