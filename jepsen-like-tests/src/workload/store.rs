//! A key-value store that is compacted every few seconds: writers race for a few keys, while others build tables from
//! watches, listings and the log.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{FutureExt as _, TryStreamExt as _};
use quorate_client::{Change, Client, ClientError, Compaction, Executed, Expected, Reason, Store, TopicSpec, Version};
use quorate_model::batch::kafka::TOMBSTONE_ATTRIBUTE;
use tokio::time::{sleep, timeout};

use super::log::{Load, REPLICAS};
use super::transactions::{pause, read};
use super::{RunState, Stage, set_up, until_ok};
use crate::history::{Action, Phase, StoreAction, ValueOperation};
use crate::world::World;

const STORE: &str = "settings";
const KEYS: u32 = 24;

/// The metadata group and two partitions.
pub const GROUPS: usize = 3;

/// A watch without a change for this long has all changes, once the writers have ended.
const QUIET: Duration = Duration::from_secs(10);

type Table = BTreeMap<String, u64>;

/// Adds the processes.
pub fn start(world: &mut dyn World, course: &RunState, load: &Load) {
    world.client("setup", set_up(course.clone(), create).boxed());
    for (number, process) in (1..).zip(["w1", "w2", "w3"]) {
        world.client(process, write(course.clone(), process, number, load.clone()).boxed());
    }
    world.client("compactor", compact(course.clone()).boxed());
    world.client("r1", read_tables(course.clone()).boxed());
    for (process, is_slow) in [("watcher", false), ("slow-watcher", true)] {
        world.client(process, watch(course.clone(), process, is_slow).boxed());
    }
    world.client("f1", read_finally(course.clone()).boxed());
}

async fn create(course: RunState) -> Result<(), ClientError> {
    let spec = TopicSpec { partitions: Some(2), replication_factor: Some(REPLICAS), ..TopicSpec::named(STORE) };
    let mut compaction = Compaction::default();
    compaction.tombstone_retention = Some(Duration::from_secs(2));
    course.client()?.topics().with_compaction(Some(compaction)).create_store_if_missing(spec).await.map(drop)
}

/// Low keys are hot, and high ones keep a value through several compactions.
fn random_key() -> String {
    format!("k{}", fastrand::u32(..=fastrand::u32(..KEYS)))
}

fn number(value: &[u8]) -> u64 {
    String::from_utf8_lossy(value).parse().unwrap_or(u64::MAX)
}

fn on_key(key: &str, operation: ValueOperation) -> Action {
    Action::Store { store: StoreAction::Value { key: key.to_owned(), operation } }
}

async fn get(
    course: &RunState,
    process: &str,
    store: &Store,
    key: &str,
) -> Result<(Option<u64>, Version), ClientError> {
    let op = course.recorder().invoke(process, on_key(key, ValueOperation::Get(None)));
    let entry = store.get(key).await;
    let found = entry.map(|entry| entry.map_or((None, Version::NONE), |it| (Some(number(&it.value)), it.revision)));
    let (phase, value) = found.as_ref().map_or((Phase::Fail, None), |(value, _)| (Phase::Ok, *value));
    course.recorder().end(&op, phase, on_key(key, ValueOperation::Get(value)));
    found
}

async fn write(course: RunState, process: &'static str, writer: u64, load: Load) {
    let _work = course.begin_work(process);
    course.reached(Stage::Faults).await;
    let Ok(store) = course.client().map(|client| client.store(STORE)) else { return };
    let mut known = BTreeMap::<String, (Option<u64>, Version)>::new();

    for count in (1_u64..).take_while(|_| course.stage() <= Stage::Calm) {
        let key = random_key();
        let value = (fastrand::u8(..4) > 0).then_some(count * 10 + writer);
        if fastrand::bool()
            && let Ok(found) = get(&course, process, &store, &key).await
        {
            known.insert(key.clone(), found);
        }

        let (before, revision) = known.get(&key).copied().unwrap_or_default();
        let (operation, expected) = if fastrand::bool() {
            (ValueOperation::Swap(before, value), revision.into())
        } else {
            (ValueOperation::Set(value), Expected::Any)
        };

        let op = course.recorder().invoke(process, on_key(&key, operation));
        let written = match value {
            Some(value) => store.put_if(&key, value.to_string(), expected).await,
            None => store.delete_if(&key, expected).await.map(|()| Version::NONE),
        };
        let (phase, operation) = match &written {
            Ok(_) => (Phase::Ok, operation),
            Err(error) if error.is(Reason::VersionMismatch) => (Phase::Fail, ValueOperation::Differs(before)),
            Err(error) if error.executed() == Executed::No => (Phase::Fail, operation),
            Err(_) => (Phase::Unknown, operation),
        };
        course.recorder().end(&op, phase, on_key(&key, operation));

        known.extend(written.map(|revision| (key, (value, revision))));
        sleep(pause(&course, &load)).await;
    }
}

async fn compact(course: RunState) {
    course.reached(Stage::Faults).await;
    let Ok(client) = course.client() else { return };
    while course.stage() <= Stage::Calm {
        sleep(Duration::from_millis(fastrand::u64(500..4_000))).await;
        let _ = client.topics().compact(STORE).await;
    }
}

async fn record_table(
    course: &RunState,
    process: &str,
    source: &str,
    build: impl Future<Output = Result<Table, ClientError>>,
) -> Result<(), ClientError> {
    let is_final = course.stage() == Stage::Final;
    let action = |values| Action::Store { store: StoreAction::Table { source: source.to_owned(), is_final, values } };
    let op = course.recorder().invoke(process, action(Table::new()));
    let table = build.await;
    let phase = if table.is_ok() { Phase::Ok } else { Phase::Fail };
    course.recorder().end(&op, phase, action(table.clone().unwrap_or_default()));
    table.map(drop)
}

async fn list(client: &Client) -> Result<Table, ClientError> {
    let entries = client.store(STORE).list("");
    entries.map_ok(|entry| (entry.key, number(&entry.value))).try_collect().await
}

async fn read_log(client: &Client) -> Result<Table, ClientError> {
    let mut table = Table::new();
    for message in read(client, STORE).await? {
        let key = message.ordering_key().to_owned();
        match message.attribute(TOMBSTONE_ATTRIBUTE.0) {
            Some(_) => table.remove(&key),
            None => table.insert(key, number(&message.data)),
        };
    }
    Ok(table)
}

/// Applies a change to a table. Returns whether the watch has just caught up.
fn apply(table: &mut Table, change: Change) -> bool {
    match change {
        Change::Put(entry) => drop(table.insert(entry.key, number(&entry.value))),
        Change::Deleted(key) => drop(table.remove(&key)),
        Change::Reset => table.clear(),
        _ => return true,
    }
    false
}

async fn watch_once(client: &Client) -> Result<Table, ClientError> {
    let mut watch = client.store(STORE).watch("");
    let mut table = Table::new();
    while !watch.try_next().await?.is_none_or(|change| apply(&mut table, change)) {}
    Ok(table)
}

async fn read_tables(course: RunState) {
    let _work = course.begin_work("r1");
    course.reached(Stage::Faults).await;
    let Ok(client) = course.client() else { return };
    while course.stage() <= Stage::Calm {
        // A plain reader isn't told of tombstones that it has missed, so the log is read only at the end.
        let _ = record_table(&course, "r1", "a listing", list(&client)).await;
        let _ = record_table(&course, "r1", "a new watch", watch_once(&client)).await;
        sleep(Duration::from_millis(fastrand::u64(200..2_000))).await;
    }
}

/// Keeps one table for the whole run. A slow watcher pauses for longer than tombstones stay.
async fn watch(course: RunState, process: &'static str, is_slow: bool) {
    course.reached(Stage::Faults).await;
    let follow = || async {
        let mut watch = course.client()?.store(STORE).watch("");
        let mut table = Table::new();
        loop {
            let is_final = course.stage() == Stage::Final;
            match timeout(QUIET, watch.try_next()).await {
                Ok(change) => drop(change?.map(|change| apply(&mut table, change))),
                Err(_) if is_final => return Ok(table),
                Err(_) => {}
            }
            if is_slow && course.stage() == Stage::Faults && fastrand::u8(..50) == 0 {
                sleep(Duration::from_secs(12)).await;
            }
        }
    };
    let table = until_ok(follow).await;
    let _ = record_table(&course, process, process, async { Ok(table) }).await;
}

async fn read_finally(course: RunState) {
    course.reached(Stage::Final).await;
    let Ok(client) = course.client() else { return };
    let store = client.store(STORE);
    for key in (0..KEYS).map(|key| format!("k{key}")) {
        until_ok(|| get(&course, "f1", &store, &key)).await;
    }
    until_ok(|| record_table(&course, "f1", "the last listing", list(&client))).await;
    until_ok(|| record_table(&course, "f1", "the log", read_log(&client))).await;
    let topics = client.topics();
    let rewrites = until_ok(|| topics.get(STORE)).await.cleanup.values().map(|it| it.rewrites).sum();
    course.recorder().remark("f1", Action::Store { store: StoreAction::Rewrites(rewrites) });
}
