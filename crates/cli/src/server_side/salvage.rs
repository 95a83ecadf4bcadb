//! `quorate backup salvage`: makes a backup from the data directories of stopped nodes.

use quorate_archive::salvage::{self, Log, LogState, Salvaged, Uncertain};
use quorate_commands::{Failure, Output, Salvage, counted, describe_incomplete, exact_time, notice, report_left_out};
use quorate_model::coordinator::Groups;
use quorate_model::partition::import::LogPart;
use quorate_server::salvage::{Replay, SurvivingTier, Survivors};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// A partition's log in a stopped node's data directory, behind the trait through which the backup reads it.
struct SurvivingLog(Replay);

impl Log for SurvivingLog {
    async fn next_batches(&mut self) -> Option<Vec<LogPart>> {
        self.0.next_batches().await
    }

    fn groups(&self) -> &Groups {
        self.0.partition().coordinator().groups()
    }

    fn start(&self) -> u64 {
        self.0.log_start().get()
    }

    fn state(&self) -> LogState {
        let open = self.0.partition().kafka_transactions().open();
        LogState {
            append_offset: self.0.partition().append_offset().get(),
            removed_before: self.0.partition().removed_before().get(),
            committed_end: self.0.committed_end().get(),
            positions: self.0.positions(),
            open_transactions: open
                .filter_map(|(_, it)| Some(it.offsets.first()?.start.get()..it.offsets.last()?.end.get()))
                .collect(),
            damage: self.0.damage(),
        }
    }
}

/// Refuses to write to a path inside a data directory. The path need not exist yet.
fn check_outside(command: &Salvage, what: &str, path: &Path) -> Result<(), Failure> {
    let existing = std::path::absolute(path)?.ancestors().find_map(|it| it.canonicalize().ok()).unwrap_or_default();
    let contains = |from: &&PathBuf| from.canonicalize().is_ok_and(|from| existing.starts_with(from));
    command.from.iter().find(contains).map_or(Ok(()), |from| {
        Err(Failure::new(format!("{what} {} is inside the data directory {}", path.display(), from.display()))
            .advise("choose another directory, so that the data directory stays unchanged"))
    })
}

pub(super) async fn run(command: &Salvage, output: Output) -> Result<(), Failure> {
    if command.diverged.is_some() && command.from.len() > 1 {
        return Err(Failure::usage("--diverged takes one --from: each node's copies are a history of their own"));
    }
    let is_encrypted = !command.from_key_file.is_empty() || command.tier_key_file.is_some();
    if is_encrypted && command.to.master_key_file.is_none() && !command.accept_exposure {
        return Err(Failure::new("the cluster's data is encrypted, and this backup would not be")
            .advise("add --master-key-file FILE, or --accept-exposure"));
    }
    let parent = command.scratch.clone().unwrap_or_else(std::env::temp_dir);
    check_outside(command, "--scratch", &parent)?;
    if !command.to.location.contains("://") {
        check_outside(command, "the location", Path::new(&command.to.location))?;
    }

    let tier = command.tier_store.as_ref().map(|store| SurvivingTier::open(store, command.tier_key_file.as_deref()));
    let tier = tier.transpose().map_err(Failure::new)?;
    let store = command.to.create().await?;

    let scratch = tempfile::Builder::new()
        .prefix("quorate-salvage")
        .permissions(Permissions::from_mode(0o700))
        .tempdir_in(&parent)
        .map_err(|error| Failure::new(format!("--scratch {}: {error}", parent.display())))?;
    let diverged = command.diverged.map(|number| number.get() - 1);
    let survivors = Survivors::open(&command.from, &command.from_key_file, scratch.path(), diverged);
    let survivors = survivors.await.map_err(Failure::new)?;
    let open =
        async |partition, group| survivors.replay_with_tier(partition, group, tier.as_ref()).await.map(SurvivingLog);
    let salvaged = salvage::create(&store, survivors.map(), command.with_access, open).await;
    let unknown = survivors.unknown_groups() as u64;
    survivors.close().await;
    let salvaged = salvaged?;

    report(&salvaged, output)?;
    check_complete(&salvaged, unknown, diverged.is_some())
}

/// Prints the result, and the offsets whose outcome the data directories don't show.
fn report(salvaged: &Salvaged, output: Output) -> Result<(), Failure> {
    output.result(salvaged, || {
        let messages = counted(salvaged.run.messages, "message");
        let topics = counted(salvaged.run.topics, "topic");
        format!("salvaged {messages} of {topics} as of {}", exact_time(salvaged.run.time_ms))
    })?;

    for Uncertain { topic, partition, offsets } in &salvaged.uncertain {
        let first = offsets.start;
        let last = offsets.end - 1;
        notice!(
            "uncertain: {topic}/{partition}: offsets {first} to {last} are included, but may never have been \
             acknowledged"
        );
    }
    for Uncertain { topic, partition, offsets } in &salvaged.open_transactions {
        let first = offsets.start;
        let last = offsets.end - 1;
        notice!(
            "left out: {topic}/{partition}: the records of an open Kafka transaction at offsets {first} to {last}, \
             which may have been committed"
        );
    }

    report_left_out(&salvaged.left_out);
    notice!("warning: the lost nodes may have acknowledged messages and changes that never reached these directories");
    Ok(())
}

/// Fails if the backup lacks all or part of a partition. `unknown` is the number of partitions in the data directories
/// whose topics aren't in the saved cluster map.
fn check_complete(salvaged: &Salvaged, unknown: u64, is_diverged: bool) -> Result<(), Failure> {
    let mut unknown = (unknown > 0).then(|| {
        format!("{} left out: their topics are newer than the saved cluster map", counted(unknown, "partition"))
    });
    // The cluster map of a diverged copy lacks the topics that the cluster has created since. So with `--diverged`,
    // unknown partitions are expected, and don't make the result partial.
    if let Some(left_out) = unknown.take_if(|_| is_diverged) {
        notice!("{left_out}");
    }

    let lines: Vec<_> = salvaged.incomplete.iter().map(describe_incomplete).chain(unknown).collect();
    if lines.is_empty() {
        return Ok(());
    }

    let lacks_tier = lines.iter().any(|line| line.contains("are in the tier"));
    let remedy =
        if lacks_tier { "check --tier-store and --tier-key-file" } else { "add the directories of other nodes" };
    Err(Failure::partial(lines.join("\n"))
        .advise(format!("{remedy}, or restore these topics from an earlier backup with --topic")))
}
