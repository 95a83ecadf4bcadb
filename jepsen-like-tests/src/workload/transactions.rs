//! The `transactions` workload: some clients publish a message to two topics atomically. Others consume an input topic,
//! and publish each message to both topics in the transaction that acks it. A route copies one of the two to another
//! topic. At the end, all three must have the same messages, each exactly once.
//!
//! Inputs have deduplication ids, and some are published twice. Half messages are published and discarded at the same
//! time.

use std::time::Duration;

use futures::future::{join, join_all};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use quorate_client::{
    Client, ClientError, Delivery, Executed, Hold, Message, PublishError, Publisher, Reason, ReceivedMessage,
    RetryPolicy, Route, Start, Subscriber, SubscriptionSpec, TopicSpec, Transaction,
};
use tokio::time::{Instant, sleep, timeout};

use super::log::{Load, REPLICAS};
use super::{RunState, Stage, set_up};
use crate::history::{Action, Phase};
use crate::world::World;

/// The topics that get the messages of transactions, with their partitions.
pub const RESULTS: [(&str, u32); 2] = [("results", 2), ("audit", 1)];

/// The topic whose messages are copied, and the subscription for that.
const INPUTS: (&str, u32) = ("inputs", 2);
const SUBSCRIPTION: &str = "copy";

/// The route that copies the first result topic, and its destination.
const ROUTE: &str = "forward";
const FORWARDED: (&str, u32) = ("forwarded", 1);

/// The metadata group, and the partitions of all topics.
pub const GROUPS: usize = 7;

/// How long everything may take to be copied once the faults are over.
pub(super) const LAST_TIMEOUT: Duration = Duration::from_secs(120);

/// Without faults, results reach their topics within this time after the last ack.
const QUIET: Duration = Duration::from_secs(5);

/// Adds the processes.
pub fn start(world: &mut dyn World, course: &RunState, load: &Load) {
    world.client("setup", set_up(course.clone(), create).boxed());
    world.client("i1", publish_inputs(course.clone(), load.clone()).boxed());
    for process in ["t1", "t2"] {
        world.client(process, commit(course.clone(), process, load.clone()).boxed());
    }
    world.client("h1", hold(course.clone(), load.clone()).boxed());
    for process in ["c1", "c2", "c3"] {
        world.client(process, copy(course.clone()).boxed());
    }
    world.client("r1", forward(course.clone()).boxed());
    world.client("f1", read_finally(course.clone()).boxed());
}

async fn create(course: RunState) -> Result<(), ClientError> {
    let client = course.client()?;
    for (name, partitions) in [INPUTS, FORWARDED].into_iter().chain(RESULTS) {
        let spec =
            TopicSpec { partitions: Some(partitions), replication_factor: Some(REPLICAS), ..TopicSpec::named(name) };
        client.topics().create_if_missing(spec).await?;
    }
    let spec = SubscriptionSpec {
        start: Some(Start::Earliest),
        ack_deadline: Some(Duration::from_secs(2)),
        retry_policy: Some(RetryPolicy::Immediate),
        ordered: false,
        ..SubscriptionSpec::named(SUBSCRIPTION, INPUTS.0)
    };
    client.subscriptions().create_if_missing(spec).await.map(drop)
}

/// Creates the route while faults happen. It also copies the earlier messages.
async fn forward(course: RunState) {
    course.reached(Stage::Faults).await;
    while course.stage() <= Stage::Calm {
        let route = Route::new(ROUTE, RESULTS[0].0, [FORWARDED.0]);
        let created = async { course.client()?.routes().create(route, Some(Start::Earliest)).await };
        match created.await {
            Err(error) if !error.is(Reason::SubscriptionExists) => sleep(Duration::from_millis(500)).await,
            _ => return,
        }
    }
}

pub(super) fn pause(course: &RunState, load: &Load) -> Duration {
    let pause_ms = if load.is_quiet(course) { 500..2_000 } else { load.pause_ms.start..load.pause_ms.end.min(200) };
    Duration::from_millis(fastrand::u64(pause_ms))
}

async fn publish_inputs(course: RunState, load: Load) {
    let _work = course.begin_work("i1");
    course.reached(Stage::Faults).await;
    let mut number = 0;
    while course.stage() <= Stage::Calm {
        let published = async {
            let publisher =
                course.client()?.publisher(INPUTS.0).delivery_timeout(Duration::from_secs(5)).build().await?;
            while course.stage() <= Stage::Calm {
                number += 1;
                let message = format!("i-{number}");
                let action = |why| Action::Input { message: message.clone(), why };
                let op = course.recorder().invoke("i1", action(String::new()));
                match publish_twice(&publisher, &message).await {
                    Ok(()) => course.recorder().end(&op, Phase::Ok, action(String::new())),
                    Err(error) => {
                        let phase = if error.is_unknown() { Phase::Unknown } else { Phase::Fail };
                        course.recorder().end(&op, phase, action(error.to_string()));
                    }
                }
                // Publishes no faster than the workers consume, which are slow on purpose.
                sleep(pause(&course, &load).max(Duration::from_millis(100))).await;
            }
            Ok::<(), ClientError>(())
        };
        if published.await.is_err() {
            sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Publishes a message, and repeats it after an unknown outcome and at random. Only its deduplication id prevents a
/// duplicate.
async fn publish_twice(publisher: &Publisher, message: &str) -> Result<(), PublishError> {
    let message = Message::new(message.to_owned()).deduplication_id(message);
    let publish = || publisher.publish(message.clone()).map(|outcome| outcome.map(drop));
    let first = publish().await;
    if first.as_ref().map_or_else(PublishError::is_unknown, |()| fastrand::bool()) {
        return publish().await.or(first);
    }
    first
}

/// Publishes `message` to both topics of results.
fn transaction(client: &Client, message: &str) -> Transaction {
    let mut transaction = client.transaction();
    for (topic, _) in RESULTS {
        // Messages with a key exercise the ordered path.
        let key = if fastrand::bool() { "key" } else { "" };
        transaction.publish(topic, Message::new(message.to_owned()).ordering_key(key));
    }
    transaction
}

/// Commits, and repeats the commit after an unknown outcome and at random. Commits are idempotent.
async fn commit_twice(transaction: &mut Transaction) -> Result<(), ClientError> {
    let first = transaction.commit().await.map(drop);
    let is_unclear = first.as_ref().is_err_and(|error| error.executed() != Executed::No);
    if is_unclear || fastrand::u8(..10) == 0 {
        // A refused retry does not prove that the first attempt failed.
        return if transaction.commit().await.is_ok() { Ok(()) } else { first };
    }
    first
}

async fn commit(course: RunState, process: &'static str, load: Load) {
    let _work = course.begin_work(process);
    course.reached(Stage::Faults).await;
    let Ok(client) = course.client() else { return };
    let mut numbers = 1_u64..;
    while course.stage() <= Stage::Calm {
        // Several at once, so that they share log entries.
        let burst = numbers.by_ref().take(fastrand::usize(load.burst.clone()));
        let burst: Vec<_> =
            burst.map(|number| commit_one(&course, &client, process, format!("{process}-{number}"))).collect();
        join_all(burst).await;
        sleep(pause(&course, &load)).await;
    }
}

async fn commit_one(course: &RunState, client: &Client, process: &str, message: String) {
    let action = |why| Action::Commit { message: message.clone(), why };
    let op = course.recorder().invoke(process, action(String::new()));
    let (phase, why) = match commit_twice(&mut transaction(client, &message)).await {
        Ok(()) => (Phase::Ok, String::new()),
        Err(error) if error.executed() == Executed::No => (Phase::Fail, error.to_string()),
        Err(error) => (Phase::Unknown, error.to_string()),
    };
    course.recorder().end(&op, phase, action(why));
}

/// Stores half messages, and has two clients race to publish and to discard each.
async fn hold(course: RunState, load: Load) {
    let _work = course.begin_work("h1");
    course.reached(Stage::Faults).await;
    let (Ok(client), Ok(rival)) = (course.client(), course.client()) else { return };
    let mut number = 0;
    while course.stage() <= Stage::Calm {
        number += 1;
        let message = format!("h-{number}");
        let action = |why| Action::Commit { message: message.clone(), why };
        let op = course.recorder().invoke("h1", action(String::new()));
        let (phase, why) = match transaction(&client, &message).hold(Hold::default()).await {
            // The half message may be stored, but no client will publish it.
            Err(error) => (Phase::Fail, error.to_string()),
            Ok(half) => match join(soon(half.publish()), soon(rival.half_message(half.handle()).discard())).await {
                (Ok(_), Ok(_)) => {
                    let what = format!("{message} was both published and discarded");
                    course.recorder().remark("h1", Action::Broken { what });
                    (Phase::Unknown, String::new())
                }
                (Ok(_), Err(_)) => (Phase::Ok, String::new()),
                (Err(_), Ok(_)) => (Phase::Fail, "discarded".to_owned()),
                // A half message that the broker has lost counts as a committed transaction that is missing.
                (Err(error), Err(_)) if error.is(Reason::TransactionNotFound) => (Phase::Ok, error.to_string()),
                (Err(error), Err(_)) => (Phase::Unknown, error.to_string()),
            },
        };
        course.recorder().end(&op, phase, action(why));
        sleep(4 * pause(&course, &load)).await;
    }
}

/// Begins after a random moment, so that either side of a race may win.
async fn soon<T>(work: impl Future<Output = T>) -> T {
    sleep(Duration::from_millis(fastrand::u64(..10))).await;
    work.await
}

/// Copies inputs until none is left. Some copies are so slow that the input is redelivered to another worker.
async fn copy(course: RunState) {
    course.reached(Stage::Faults).await;
    while course.stage() <= Stage::Final {
        let copied = async {
            let client = course.client()?;
            let mut subscriber = client.subscriber(SUBSCRIPTION).outstanding_messages(20).build().await?;
            while let Some(input) = next(&course, &mut subscriber).await {
                let input = input?;
                match fastrand::u8(..20) {
                    // Some inputs are dropped, and some are committed after the ack deadline.
                    0 => drop(input),
                    1 => {
                        sleep(Duration::from_millis(2_500)).await;
                        copy_one(&client, input).await;
                    }
                    _ => copy_one(&client, input).await,
                }
            }
            Ok::<(), ClientError>(())
        };
        if copied.await.is_ok() {
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Returns the next input, or `None` after 15 s without one in the final stage.
async fn next(course: &RunState, subscriber: &mut Subscriber) -> Option<Result<Delivery, ClientError>> {
    loop {
        match timeout(Duration::from_secs(15), subscriber.next()).await {
            Ok(next) => return next,
            Err(_) if course.stage() >= Stage::Final => return None,
            Err(_) => {}
        }
    }
}

/// Ignores errors, because the input is then redelivered.
async fn copy_one(client: &Client, input: Delivery) {
    let message = String::from_utf8_lossy(&input.message.data).into_owned();
    let mut transaction = transaction(client, &message);
    transaction.ack(input);
    let _ = commit_twice(&mut transaction).await;
}

/// Records the result topics once they are complete, or after a timeout.
async fn read_finally(course: RunState) {
    course.reached(Stage::Final).await;
    let begun = Instant::now();
    loop {
        let left = backlog(&course).await;
        if matches!(left, Ok(0)) {
            // All inputs are committed, but their results may still be in an outbox.
            sleep(QUIET).await;
        }
        let found = find(&course).await;
        let is_late = begun.elapsed() > LAST_TIMEOUT;
        let is_complete = found.as_ref().is_ok_and(|found| {
            let mut found = found.iter().map(|(_, messages)| sorted(messages));
            let first = found.next();
            found.all(|other| Some(other) == first)
        });
        if is_late || (is_complete && matches!(left, Ok(0))) {
            return report_results(&course, found, left);
        }
        sleep(Duration::from_secs(1)).await;
    }
}

fn sorted(messages: &[String]) -> Vec<&String> {
    let mut sorted: Vec<&String> = messages.iter().collect();
    sorted.sort();
    sorted
}

fn report_results(course: &RunState, found: Result<Found, ClientError>, left: Result<u64, ClientError>) {
    let remark = |action| course.recorder().remark("f1", action);
    match found {
        Ok(found) => {
            for (topic, messages) in found {
                remark(Action::Results { topic: topic.to_owned(), messages });
            }
        }
        Err(error) => remark(Action::Broken { what: format!("the results can't be read: {error}") }),
    }
    match left {
        Ok(0) => {}
        Ok(left) => remark(Action::Broken { what: format!("{left} inputs were never copied") }),
        Err(error) => remark(Action::Broken { what: format!("nobody says what is left: {error}") }),
    }
}

async fn backlog(course: &RunState) -> Result<u64, ClientError> {
    let subscription = course.client()?.subscriptions().get(SUBSCRIPTION).await?;
    let silent = subscription.partition_status.iter().filter(|status| status.numbers.is_none()).count();
    Ok(subscription.numbers().backlog_messages + silent as u64)
}

/// The messages of each topic.
type Found = Vec<(&'static str, Vec<String>)>;

async fn find(course: &RunState) -> Result<Found, ClientError> {
    let client = course.client()?;
    let mut found = Vec::new();
    let has_route = client.routes().list().await?.iter().any(|route| route.name == ROUTE);
    for (topic, _) in RESULTS.into_iter().chain(has_route.then_some(FORWARDED)) {
        found.push((topic, read(&client, topic).await?.iter().map(text).collect()));
    }
    Ok(found)
}

pub(super) async fn read(client: &Client, topic: &str) -> Result<Vec<ReceivedMessage>, ClientError> {
    client.reader(topic).patience(Duration::from_secs(20)).stop_at_end().build().await?.try_collect().await
}

pub(super) fn text(message: &ReceivedMessage) -> String {
    String::from_utf8_lossy(&message.data).into_owned()
}
