//! `quorate backup`: creates, lists, verifies and prunes backups. A *run* is the state that one `create` has added to a
//! backup.

use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::Output;
use crate::server_side::ServerSide;
use crate::terminal::notice;
use crate::values::{counted, counted_as, exact_time};
use bytesize::ByteSize;
use clap::{Args, Subcommand};
use quorate_archive::backup::{self, Created, Incomplete, OpenTransaction, Options, Summary, Verified};
use quorate_archive::{MissingBlob, Store};
use quorate_model::period::parse_duration;
use serde_json::json;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

/// How long a store may stay silent before the command reports that it waits.
const NOTICE_AFTER: Duration = Duration::from_secs(10);

/// The most missing blobs that the text output names. The JSON output lists all.
const BLOBS_NAMED_MAX: usize = 10;

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up all topics, subscriptions and blobs while the cluster runs; copies only what is new since the last run
    ///
    /// The exit code is 3 if the run lacks messages, as when retention has removed them since the last run. A partition
    /// that can't be read keeps its state of the last run.
    Create {
        #[command(flatten)]
        at: Location,
        /// Include the access mode, grants, quotas and the hashes of keys; needs an administrator
        #[arg(long)]
        with_access: bool,
        /// Include the certificate authority and its private key. Without --master-key-file, a reader of the backup
        /// can then pose as the cluster to its clients
        #[arg(long, requires = "with_access")]
        with_ca: bool,
        /// Back up an encrypted cluster without --master-key-file
        #[arg(long)]
        accept_exposure: bool,
        /// Age from which alerts and `diagnose` report the last complete backup as late; 0s: never. The cluster keeps
        /// the value [default: unchanged, and 25h at first]
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        alert_after: Option<Duration>,
    },
    /// List the runs of a backup
    #[command(visible_alias = "list")]
    Ls(Location),
    /// Read every file, name those that are missing or damaged, and say which erasure each run includes
    Verify(Location),
    /// Delete old runs, and the files that only they need
    Prune {
        #[command(flatten)]
        at: Location,
        /// How far back from the newest run restores stay possible, such as 30d
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        keep: Duration,
    },
    /// Switch an encrypted backup to the first key of --master-key-file, so that it no longer needs the others
    ///
    /// `create` does this too.
    Rekey(Location),
    Salvage(Salvage),
}

/// Make a backup from the data directories of stopped nodes, when a cluster has lost its majority for good
///
/// Changes nothing in the directories, and connects to no node. Exit code 3 if they lack a partition.
#[derive(Debug, Args)]
pub struct Salvage {
    #[command(flatten)]
    pub to: Location,
    /// The data directory of a stopped node; repeat it for every node that is left
    #[arg(long, value_name = "DIRECTORY", required = true)]
    pub from: Vec<PathBuf>,
    /// The storage.key_file of encrypted data directories; repeat it if the nodes had different ones
    #[arg(long, value_name = "FILE")]
    pub from_key_file: Vec<PathBuf>,
    /// The nodes' tier.store, if topics have older messages there. It is only read
    #[arg(long, value_name = "LOCATION")]
    pub tier_store: Option<String>,
    /// The nodes' tier.key_file
    #[arg(long, value_name = "FILE", requires = "tier_store")]
    pub tier_key_file: Option<PathBuf>,
    /// Read the diverged copies that one node keeps, in place of their replicas. 2 selects the second newest copy of
    /// each partition, and so on [default: 1]
    #[arg(long, value_name = "N", num_args = 0..=1, require_equals = true, default_missing_value = "1")]
    pub diverged: Option<std::num::NonZeroUsize>,
    /// Where temporary copies of the directories go [default: the system's temporary directory]
    #[arg(long, value_name = "DIRECTORY")]
    pub scratch: Option<PathBuf>,
    /// Include the access mode, grants, quotas and the hashes of keys
    #[arg(long)]
    pub with_access: bool,
    /// Salvage encrypted data without --master-key-file
    #[arg(long)]
    pub accept_exposure: bool,
}

#[derive(Debug, Args)]
pub struct Location {
    /// A directory, or s3://BUCKET/PREFIX with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and
    /// AWS_ENDPOINT_URL from the environment; or gs://BUCKET/PREFIX with GOOGLE_…, or az://CONTAINER/PREFIX with
    /// AZURE_…
    pub location: String,
    /// File with the master key that encrypts the backup; `quorate master-key create` makes one
    #[arg(long, value_name = "FILE")]
    pub master_key_file: Option<PathBuf>,
}

impl Location {
    /// Opens the store, waits until it answers, and reads its keys.
    pub(super) async fn open(&self, open: fn(&str) -> Result<Store, quorate_archive::Error>) -> Result<Store, Failure> {
        let mut store = open(&self.location)?;
        {
            let mut answer = pin!(store.check());
            match tokio::time::timeout(NOTICE_AFTER, &mut answer).await {
                Ok(answer) => answer?,
                Err(_) => {
                    notice!("{} doesn't answer yet; retrying for up to three minutes", self.location);
                    answer.await?;
                }
            }
        }
        store.unlock(self.master_key_file.as_deref()).await?;
        Ok(store)
    }

    /// Opens or creates the store for a new run.
    pub async fn create(&self) -> Result<Store, Failure> {
        let mut store = self.open(Store::create).await?;
        store.update_keys().await?;
        Ok(store)
    }
}

impl BackupCommand {
    pub(crate) async fn run(
        &self,
        connect: &Connect,
        output: Output,
        server_side: Option<&dyn ServerSide>,
    ) -> Result<(), Failure> {
        match self {
            Self::Create { at, with_access, with_ca, accept_exposure, alert_after } => {
                let options = Options {
                    with_access: *with_access,
                    with_ca: *with_ca,
                    accept_exposure: *accept_exposure,
                    alert_after: *alert_after,
                };
                let client = connect.client_for_copies()?;
                let created = backup::create(&client, &at.create().await?, options).await?;
                warn_of_gaps(&created);
                report_created(&created, output)
            }
            Self::Ls(at) => list(at, output).await,
            Self::Verify(at) => verify(at, output).await,
            Self::Rekey(at) => rekey(at, output).await,
            Self::Salvage(salvage) => server_side.ok_or_else(Failure::client_only)?.salvage(salvage, output).await,
            Self::Prune { at, keep } => {
                let pruned = backup::prune(&at.open(Store::open).await?, *keep).await?;
                output.result(&pruned, || {
                    format!("deleted {} and {}", counted(pruned.runs, "run"), counted(pruned.files, "file"))
                })
            }
        }
    }
}

/// Prints a warning for each thing that went wrong in a run without making it partial.
fn warn_of_gaps(created: &Created) {
    if let Some(why) = &created.unrecorded {
        notice!("warning: the cluster's metrics don't show this backup: {why}");
    }
    created.damaged_runs.iter().for_each(|file| notice!("warning: {file} is damaged; delete it"));
    created.hidden_secrets.iter().for_each(|warning| notice!("warning: {warning}"));
}

/// Describes the messages that a run lacks, although it could read their partitions.
fn missed_by(created: &Created) -> Vec<String> {
    let mut lines = Vec::new();
    for topic in &created.skipped {
        lines.push(format!("topic {topic} is left out: it is still being imported"));
    }
    if created.missed_messages > 0 {
        let messages = counted(created.missed_messages, "message");
        lines.push(format!("retention removed {messages} between two runs; back up more often"));
    }
    for partition in &created.overtaken_partitions {
        lines.push(format!(
            "{partition}: retention or compaction kept removing unsettled messages during the run; those that were \
             moved to another topic meanwhile may be missing"
        ));
    }
    lines
}

/// Prints the result of a run and what it has left out. Fails if messages or blobs are missing.
fn report_created(created: &Created, output: Output) -> Result<(), Failure> {
    let messages = counted(created.run.messages, "message");
    let topics = counted(created.run.topics, "topic");
    output.result(created, || {
        format!(
            "backed up {messages} of {topics} as of {}; copied {}",
            exact_time(created.run.time_ms),
            ByteSize(created.copied_bytes)
        )
    })?;

    for OpenTransaction { topic, partition, offset } in &created.open_transactions {
        notice!("left out: {topic}/{partition}: the records of open Kafka transactions, from offset {offset}");
    }
    report_left_out(&created.left_out);

    let uncopied = report_lost_blobs(&created.missing_blobs);
    let lines: Vec<_> = created.incomplete.iter().map(describe).chain(uncopied).chain(missed_by(created)).collect();
    if lines.is_empty() {
        return Ok(());
    }
    Err(Failure::partial(lines.join("\n")).advise("the rest is backed up; see `quorate diagnose`, then back up again"))
}

async fn list(at: &Location, output: Output) -> Result<(), Failure> {
    let (runs, unreadable) = backup::list(&at.open(Store::open).await?).await?;
    output.list(&["time", "topics", "messages", "size", "incomplete partitions"], &runs, |run| {
        vec![
            exact_time(run.time_ms),
            run.topics.to_string(),
            run.messages.to_string(),
            ByteSize(run.bytes).to_string(),
            run.incomplete_partitions.to_string(),
        ]
    })?;
    unreadable.map_or(Ok(()), |error| Err(error.into()))
}

async fn verify(at: &Location, output: Output) -> Result<(), Failure> {
    let Verified { read, damaged, runs } = backup::verify(&at.open(Store::open).await?).await?;

    let erasures = Vec::from_iter(runs.iter().map(|it| {
        json!({ "time_ms": it.time_ms, "erasure": it.erasure, "uncompacted_partitions": it.uncompacted_partitions })
    }));
    let object = json!({ "runs": read.runs, "files": read.files, "damaged": damaged, "erasures": erasures });
    output.lines(&object, || {
        let files = counted(read.files, "file");
        let read_runs = counted(read.runs, "run");
        let summary = format!("read {files} of {read_runs}: {} damaged", damaged.len());
        [summary].into_iter().chain(describe_erasures(&runs)).collect()
    })?;

    if damaged.is_empty() {
        return Ok(());
    }
    let findings: Vec<_> = damaged.iter().map(|(file, why)| format!("{file}: {why}")).collect();
    Err(Failure::new(findings.join("\n"))
        .advise("delete these files; the next `quorate backup create` copies what the cluster still has"))
}

async fn rekey(at: &Location, output: Output) -> Result<(), Failure> {
    let mut store = at.open(Store::open).await?;
    // Fails if the location has no backup.
    backup::list(&store).await?;
    let id = store.update_keys().await?.ok_or_else(|| {
        Failure::new(format!("{} is not encrypted", at.location))
            .advise("back up to a new location with --master-key-file")
    })?;
    output.result(&json!({ "master_key_id": id.to_string() }), || {
        format!("{} needs only master key {id} now", at.location)
    })
}

/// Says which erasure (see `quorate cluster erase`) had finished before each run, with one line for consecutive runs
/// that agree. Returns no lines if no run follows an erasure.
fn describe_erasures(runs: &[Summary]) -> Vec<String> {
    let has_any = runs.iter().any(|run| run.erasure > 0);
    let state = |run: &Summary| (run.erasure, run.uncompacted_partitions);
    let groups = runs.chunk_by(|one, next| state(one) == state(next)).filter(|_| has_any);
    let describe = |runs: &[Summary]| {
        let content = match state(&runs[0]) {
            (0, _) => "may hold messages that were erased".to_owned(),
            (number, 0) => format!("no message that was deleted before erasure {number}"),
            (number, count) => {
                format!("erasure {number}, which may have left values in {}", counted(count, "partition"))
            }
        };
        format!("{} from {} on: {content}", counted(runs.len() as u64, "run"), exact_time(runs[0].time_ms))
    };
    groups.map(describe).collect()
}

/// Describes a partition that a run lacks, or has only as of an earlier time.
pub fn describe(Incomplete { topic, partition, as_of_ms, why }: &Incomplete) -> String {
    match as_of_ms {
        Some(ms) => format!("{topic}/{partition} is only as of {}: {why}", exact_time(*ms)),
        None => format!("{topic}/{partition} is missing: {why}"),
    }
}

/// Prints the kinds of state that a backup, restore or mirror doesn't copy.
pub fn report_left_out(kinds: &[&str]) {
    notice!("not copied: {}", kinds.join("; "));
}

/// Prints a warning for each blob that is missing from the backup because the backed-up cluster itself had already lost
/// it. Returns lines about the other missing blobs, which make the result partial.
pub(super) fn report_lost_blobs(missing: &[MissingBlob]) -> Vec<String> {
    let described = |was_lost: bool| {
        let mut blobs = missing.iter().filter(|it| it.was_lost == was_lost);
        let mut lines: Vec<_> = blobs.by_ref().take(BLOBS_NAMED_MAX).map(ToString::to_string).collect();
        let more = blobs.count() as u64;
        lines.extend((more > 0).then(|| counted_as(more, "more blob is missing", "more blobs are missing")));
        lines
    };
    described(true).iter().for_each(|line| notice!("warning: {line}"));
    described(false)
}
