//! Schedules publish every second or minute, while one is paused and replaced all the time. A sender publishes delayed
//! reminders, and races a worker to cancel half of them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use quorate_client::{
    Client, ClientError, Message, MessageId, Missed, Publisher, ScheduleSpec, SubscriptionSpec, Timing, TopicSpec,
};
use tokio::time::{Instant, sleep, timeout};

use super::log::{Load, REPLICAS};
use super::transactions::{pause, read, text};
use super::{PUBLISH_DEADLINE, RunState, Stage, set_up, until_ok};
use crate::history::{Action, Occurrences, Reminder, ScheduleAction};
use crate::world::World;

const TICKS: &str = "ticks";
/// The name of a topic and of its subscription.
const REMINDERS: &str = "reminders";

/// The metadata group and three partitions.
pub const GROUPS: usize = 4;

/// The name, the interval in seconds, and the policy of each schedule.
const SCHEDULES: [(&str, u64, Missed); 5] = [
    ("all", 1, Missed::All(100)),
    ("latest", 1, Missed::Latest),
    ("slower", 3, Missed::Latest),
    ("minutely", 60, Missed::Latest),
    (TOGGLED, 1, Missed::Skip),
];
const TOGGLED: &str = "toggled";

/// The time by which the clocks of nodes may differ, and an upper limit for the delay of a reminder.
const CLOCK_ERROR: Duration = Duration::from_secs(3);
const DELAY_MS_MAX: u64 = 6_000;

/// A reminder's state must be an end this long after the faults.
const LAST_TIMEOUT: Duration = Duration::from_secs(60);

type Delivered = Arc<Mutex<BTreeSet<String>>>;

/// Adds the processes.
pub fn start(world: &mut dyn World, course: &RunState, load: &Load) {
    let delivered = Delivered::default();
    world.client("setup", set_up(course.clone(), create).boxed());
    world.client("operator", toggle(course.clone()).boxed());
    world.client("f1", read_finally(course.clone()).boxed());
    world.client("sender", remind(course.clone(), load.clone(), Arc::clone(&delivered)).boxed());
    world.client("worker", work(course.clone(), delivered).boxed());
}

fn spec(name: &str, seconds: u64, missed: Missed) -> ScheduleSpec {
    let timing = if seconds == 60 {
        Timing::cron("* * * * *", "Europe/Berlin")
    } else {
        Timing::Every(Duration::from_secs(seconds))
    };
    ScheduleSpec::new(name, TICKS, timing).missed(missed)
}

async fn create(course: RunState) -> Result<(), ClientError> {
    let client = course.client()?;
    for (name, partitions) in [(TICKS, 2), (REMINDERS, 1)] {
        let partitions = Some(partitions);
        let replication_factor = Some(REPLICAS);
        client
            .topics()
            .create_if_missing(TopicSpec { partitions, replication_factor, ..TopicSpec::named(name) })
            .await?;
    }
    let ack_deadline = Some(Duration::from_secs(2));
    let subscription = SubscriptionSpec { ack_deadline, ..SubscriptionSpec::named(REMINDERS, REMINDERS) };
    client.subscriptions().create_if_missing(subscription).await?;
    for (name, seconds, missed) in SCHEDULES {
        client.schedules().put(&spec(name, seconds, missed)).await?;
    }
    Ok(())
}

/// Pauses and resumes one schedule, and replaces the messages of all. Failures change nothing that is checked.
async fn toggle(course: RunState) {
    let _work = course.begin_work("operator");
    course.reached(Stage::Faults).await;
    let Ok(schedules) = course.client().map(|client| client.schedules()) else { return };
    for count in (0_u64..).take_while(|_| course.stage() <= Stage::Calm) {
        let _ = match fastrand::u8(..4) {
            0 => schedules.pause(TOGGLED).await,
            1 => {
                let (name, seconds, missed) = SCHEDULES[fastrand::usize(..SCHEDULES.len())];
                schedules.put(&spec(name, seconds, missed).data(count.to_string())).await
            }
            _ => schedules.resume(TOGGLED).await,
        };
        sleep(Duration::from_millis(fastrand::u64(100..2_000))).await;
    }
}

fn millis(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_millis().try_into().unwrap_or(u64::MAX))
}

async fn read_finally(course: RunState) {
    let before_creation = Instant::now();
    course.reached(Stage::Faults).await;
    let after_creation = Instant::now();
    course.reached(Stage::Final).await;
    let Ok(client) = course.client() else { return };
    let schedules = client.schedules();
    let age = after_creation.elapsed().saturating_sub(CLOCK_ERROR);
    for (name, seconds, _) in SCHEDULES {
        // The run's own time limit ends the wait for a schedule that is stuck.
        loop {
            let now = until_ok(|| schedules.get(name)).await;
            let last = now.status.and_then(|it| it.last_planned_time).or(now.create_time);
            let next = last.map(|last| last + Duration::from_secs(seconds));
            if name == TOGGLED || next >= now.create_time.map(|created| created + age) {
                break;
            }
            sleep(Duration::from_millis(200)).await;
        }
        let mut found = loop {
            if let Some(found) = until_ok(|| occurrences(&client, name)).await {
                break found;
            }
        };
        found.age_ms = before_creation.elapsed().as_millis().try_into().unwrap_or(u64::MAX);
        found.every_ms = seconds * 1_000;
        found.is_steady = name != TOGGLED;
        course.recorder().remark("f1", Action::Schedule { schedule: ScheduleAction::Occurrences(found) });
    }
}

/// Pauses a schedule, and reads its occurrences. `None`: its status is unknown, or has changed meanwhile.
async fn occurrences(client: &Client, name: &str) -> Result<Option<Occurrences>, ClientError> {
    let before = client.schedules().pause(name).await?;
    let messages = read(client, TICKS).await?;
    let own = messages.iter().filter(|it| it.attribute("quorate.schedule") == Some(name));
    let time = |text: &str| SystemTime::try_from(text.parse::<prost_types::Timestamp>().ok()?).ok();
    let planned = own.map(|it| it.attribute("quorate.planned_time").and_then(time).map_or(0, millis)).collect();
    let after = client.schedules().get(name).await?.status.filter(|it| Some(it) == before.status.as_ref());
    Ok(after.map(|status| Occurrences {
        schedule: name.to_owned(),
        created_ms: before.create_time.map_or(0, millis),
        planned,
        published: status.published,
        missed: status.missed,
        ..Occurrences::default()
    }))
}

async fn remind(course: RunState, load: Load, delivered: Delivered) {
    let work = course.begin_work("sender");
    course.reached(Stage::Faults).await;
    let Ok(client) = course.client() else { return };
    let publisher = until_ok(|| client.publisher(REMINDERS).delivery_timeout(PUBLISH_DEADLINE).build()).await;
    let mut sent = Vec::new();
    let mut numbers = 1_u64..;
    while course.stage() <= Stage::Calm {
        let burst = numbers.by_ref().take(8).map(|number| send(&client, &publisher, format!("r-{number}")));
        sent.extend(join_all(burst).await.into_iter().flatten());
        sleep(pause(&course, &load)).await;
    }
    drop(work);
    course.reached(Stage::Final).await;
    let messages = client.messages();
    let until = Instant::now() + LAST_TIMEOUT;
    for (id, mut reminder) in sent {
        let wait = || messages.wait(REMINDERS, id.to_string(), until.saturating_duration_since(Instant::now()));
        until_ok(wait).await.state.as_str_name().clone_into(&mut reminder.state);
        reminder.was_delivered = delivered.lock().contains(&reminder.name);
        course.recorder().remark("sender", Action::Schedule { schedule: ScheduleAction::Reminder(reminder) });
    }
    delivered.lock().insert(END.to_owned());
}

/// The sender adds this to the delivered names once it has all states.
const END: &str = "end";

/// Publishes a reminder, and may cancel it at once or about when it is due. `None`: it may not exist.
async fn send(client: &Client, publisher: &Publisher, name: String) -> Option<(MessageId, Reminder)> {
    let delay = Duration::from_millis([0, 300, DELAY_MS_MAX][fastrand::usize(..3)]);
    let due = Instant::now() + delay;
    let message = Message::new(name.clone()).priority(fastrand::u8(..2));
    let message = if delay.is_zero() { message } else { message.deliver_after(delay) };
    let id = publisher.publish(message).await.ok()?.message_id;
    let mut reminder = Reminder { name, ..Reminder::default() };
    if fastrand::bool() {
        sleep(Duration::from_millis(fastrand::u64(..=fastrand::u64(..600)))).await;
        let messages = client.messages();
        reminder.was_cancelled = until_ok(|| messages.cancel(REMINDERS, id.to_string())).await.cancelled;
        reminder.was_early = reminder.was_cancelled && Instant::now() + CLOCK_ERROR < due;
    }
    Some((id, reminder))
}

/// Fails the first attempt of some reminders, so that they can be cancelled while they are retrying.
async fn work(course: RunState, delivered: Delivered) {
    course.reached(Stage::Faults).await;
    let worked = || async {
        let mut subscriber = course.client()?.subscriber(REMINDERS).outstanding_messages(2).build().await?;
        while !delivered.lock().contains(END) {
            let Ok(Some(delivery)) = timeout(Duration::from_secs(1), subscriber.next()).await else { continue };
            let delivery = delivery?;
            let is_first = delivered.lock().insert(text(&delivery.message));
            if is_first && fastrand::u8(..4) == 0 {
                delivery.nack_after(Duration::from_millis(300), "not now").await?;
            } else {
                delivery.ack().await?;
            }
        }
        Ok(())
    };
    until_ok(worked).await;
}
