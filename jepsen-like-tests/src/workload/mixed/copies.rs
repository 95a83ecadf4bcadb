//! The backup and the mirror of the `mixed` workload. Each stalls at random, and is then used in a cluster of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_archive::{Selection, Store, backup, mirror, restore};
use quorate_client::{Client, ClientError, Delivery};
use tokio::time::{sleep, timeout};

use super::{Mix, name_of, table};
use crate::history::{Action, Copied, Feature, JobAction, JobTopic, Phase};
use crate::workload::transactions::{read, text};
use crate::workload::{Stage, until_ok};
use crate::world::{Access, World};

/// A copy's routes have moved their jobs, and its delayed jobs are due, within this time.
const QUIET: Duration = Duration::from_secs(4);

/// The time after which a run or a sync is given up, and the pause between two looks at a mirror.
const ATTEMPT_TIME: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(200);

pub(super) fn start(world: &mut dyn World, mix: &Mix) {
    for (kind, process) in [(Feature::Backup, "backup"), (Feature::Mirror, "mirror")] {
        if mix.has(kind) {
            let mix = mix.clone();
            world.client_with_cluster(process, Box::new(move |target| mix.copy(kind, process, target).boxed_local()));
        }
    }
}

fn up_to(ms: u64) -> Duration {
    Duration::from_millis(fastrand::u64(..ms))
}

/// Runs some work, and suspends it now and then, as a slow store would.
async fn with_stalls<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        if let Ok(result) = timeout(up_to(1_500), &mut work).await {
            return result;
        }
        sleep(up_to(4_000)).await;
    }
}

impl Mix {
    async fn copy(self, kind: Feature, process: &'static str, target: Access) {
        self.course.reached(Stage::Faults).await;
        sleep(up_to(8_000)).await;
        let (Ok(source), Ok(target)) = (self.course.client(), target.client()) else { return };
        let opened = match kind {
            Feature::Backup => Box::pin(self.back_up_and_restore(process, &source, &target)).await,
            _ => Box::pin(self.mirror_and_promote(process, &source, &target)).await,
        };
        match opened {
            Ok(false) => {}
            Ok(true) => {
                self.remark(JobAction::Copied(kind, Box::new(content(&target).await)));
                self.used(kind);
            }
            Err(error) => self.course.recorder().remark(process, Action::Broken { what: error.to_string() }),
        }
    }

    /// Repeats an attempt until a few have succeeded, and the last one too. Returns `false` if the run ends before.
    async fn repeat<F: Future<Output = bool>>(&self, kind: Feature, process: &str, attempt: impl Fn() -> F) -> bool {
        let mut wanted = fastrand::u32(1..=3);
        loop {
            let is_last = self.course.stage() >= Stage::Drain;
            let attempt =
                timeout(ATTEMPT_TIME, attempt()).map(|it| if it == Ok(true) { Phase::Ok } else { Phase::Fail });
            let is_complete = self.record(process, JobAction::Copy(kind), attempt).await == Phase::Ok;
            wanted -= u32::from(is_complete);
            if wanted == 0 || is_last {
                return is_complete;
            }
            sleep(up_to(5_000)).await;
        }
    }

    async fn back_up_and_restore(&self, process: &str, source: &Client, target: &Client) -> Result<bool, String> {
        let store = Store::in_memory();
        let run = || {
            with_stalls(Box::pin(backup::create(source, &store, backup::Options::default())))
                .map(|it| it.is_ok_and(|it| it.incomplete.is_empty() && it.overtaken_partitions.is_empty()))
        };
        if !self.repeat(Feature::Backup, process, run).await {
            return Ok(false);
        }
        self.remark(JobAction::CopyEnded(Feature::Backup));
        let restored = Box::pin(restore::restore(&store, target, &restore::Options::default(), |_| {})).await;
        restored.map(|_| true).map_err(|error| format!("the restore has failed: {error}"))
    }

    async fn mirror_and_promote(&self, process: &str, source: &Client, target: &Client) -> Result<bool, String> {
        let all = Selection::default();
        let options = mirror::Options { topics: all.clone(), sync_every: Duration::from_secs(1), accept_gap: false };
        let run = || Box::pin(mirror::run(source, target, options.clone(), |_| {}));
        let sync = || async {
            tokio::select! {
                biased;
                () = next_sync(target) => true,
                _ = run() => false,
            }
        };
        if !self.repeat(Feature::Mirror, process, sync).await {
            return Ok(false);
        }
        // The mirror returns after a while, and is stopped at any point of its work.
        sleep(up_to(8_000)).await;
        drop(timeout(up_to(1_000), run()).await);
        self.remark(JobAction::CopyEnded(Feature::Mirror));
        let promoted = Box::pin(mirror::promote(target, &all, false, None)).await;
        promoted.map(|_| true).map_err(|error| format!("the promotion has failed: {error}"))
    }
}

/// Waits until every topic has a sync that began after this call. The first one may come from the stopped process.
async fn next_sync(target: &Client) {
    let mut seen: BTreeMap<String, BTreeSet<Option<u64>>> = BTreeMap::new();
    while seen.len() < 4 || seen.values().any(|times| times.len() < 3) {
        for status in mirror::status(None, target, &Selection::default()).await.unwrap_or_default() {
            seen.entry(status.topic.to_string()).or_default().insert(status.synced_ms);
        }
        sleep(POLL).await;
    }
}

/// Reads a copy, and works off its first queue.
async fn content(client: &Client) -> Copied {
    let jobs = async |topic| BTreeSet::from_iter(until_ok(|| read(client, name_of(topic))).await.iter().map(text));
    let (stored, subscriptions) = (jobs(JobTopic::First).await, client.subscriptions());
    let names = Vec::from_iter(
        until_ok(|| subscriptions.list_of(name_of(JobTopic::First))).await.into_iter().map(|it| it.name),
    );
    let routes =
        Vec::from_iter(until_ok(|| async { client.routes().list().await }).await.into_iter().map(|it| it.name));
    let (has_subscription, mut delivered) = (!names.is_empty() || !routes.is_empty(), BTreeSet::new());
    for name in names.iter().filter(|name| !routes.contains(name)) {
        while work_off(client, name, &mut delivered).await.is_err() {
            sleep(POLL).await;
        }
    }
    sleep(QUIET).await;
    let moved = &jobs(JobTopic::Next).await | &jobs(JobTopic::Failed).await;
    Copied { stored, has_subscription, delivered, moved, table: until_ok(|| table::values(client)).await }
}

async fn work_off(client: &Client, subscription: &str, delivered: &mut BTreeSet<String>) -> Result<(), ClientError> {
    let mut subscriber = client.subscriber(subscription).build().await?;
    loop {
        let deliveries = subscriber.fetch(1_000, QUIET).await?;
        if deliveries.is_empty() {
            return Ok(());
        }
        delivered.extend(deliveries.iter().map(|it| text(&it.message)));
        Delivery::ack_all(deliveries).await?;
    }
}
