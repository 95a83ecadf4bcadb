//! Lists, verifies and prunes the runs of a backup. Needs no cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use serde::Serialize;

use super::Summary;
use crate::run::blobs::{self, BlobFiles};
use crate::run::{DATA, RUNS, Run};
use crate::{Error, Result, Store, authority, each};

/// The age from which a file that no run lists is pruned. A younger one may belong to a backup in progress.
const ORPHAN_AGE: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Lists the readable runs, the oldest first, and the error of an unreadable one.
///
/// # Errors
/// If there is no run.
pub async fn list(store: &Store) -> Result<(Vec<Summary>, Option<Error>)> {
    let runs = Run::list_some(store).await?;
    let loaded =
        each(runs.iter().map(async |(_, file)| Ok(Run::load(store, file).await.map(|run| Summary::from(&run)))));
    let mut summaries = Vec::new();
    let mut unreadable = None;
    for run in loaded.await? {
        match run {
            Ok(summary) => summaries.push(summary),
            Err(error) => unreadable = Some(error),
        }
    }
    summaries.sort_by_key(|run| run.time_ms);
    Ok((summaries, unreadable))
}

/// The runs and files that were verified or pruned.
#[derive(Debug, Default, Serialize)]
pub struct Tally {
    /// Number of runs.
    pub runs: u64,
    /// Number of other files.
    pub files: u64,
}

/// The result of [`verify`].
#[derive(Debug)]
pub struct Verified {
    /// The runs and files that were read.
    pub read: Tally,
    /// The missing and damaged files, each with its problem.
    pub damaged: BTreeMap<String, String>,
    /// The readable runs, the oldest first.
    pub runs: Vec<Summary>,
}

/// Reads every file of every run once.
///
/// # Errors
/// If there is no run, or the store fails.
pub async fn verify(store: &Store) -> Result<Verified> {
    let runs = Run::list_some(store).await?;
    let mut seen = BTreeSet::new();
    let mut findings = Vec::new();
    let mut summaries = Vec::new();

    for (_, file) in &runs {
        let run = match Run::load(store, file).await {
            Ok(run) => run,
            Err(error) => {
                findings.push(finding(Err(error))?);
                continue;
            }
        };

        if !seen.contains(&run.map) {
            findings.push(finding(run.map(store).await.map(drop))?);
        }
        let positions = run.partitions.values().filter(|it| !seen.contains(&it.positions));
        findings.extend(each(positions.map(async |it| finding(it.positions(store).await.map(drop)))).await?);
        let segments = run.partitions.values().flat_map(|it| it.segments.iter().map(|segment| (it.id, segment)));
        let segments = segments.filter(|(_, it)| !seen.contains(&it.file));
        findings.extend(each(segments.map(async |(id, it)| finding(it.batches(store, id).await.map(drop)))).await?);
        let offsets = run.coordinators.values().filter(|it| it.file.as_ref().is_some_and(|file| !seen.contains(file)));
        findings.extend(each(offsets.map(async |it| finding(it.offsets(store).await.map(drop)))).await?);

        for list in run.partitions.values().filter_map(|it| it.blobs.as_ref()) {
            if !seen.insert(list.clone()) {
                continue;
            }
            match blobs::load(store, list).await {
                Ok(listed) => {
                    let parts = listed.iter().flat_map(|it| it.files()).filter(|file| seen.insert((*file).clone()));
                    findings.extend(each(parts.map(async |file| finding(store.get(file).await.map(drop)))).await?);
                }
                Err(error) => findings.push(finding(Err(error))?),
            }
        }

        seen.extend(run.files().cloned());
        summaries.push(Summary::from(&run));
    }

    for file in store.list(crate::encryption::KEYS).await?.into_keys() {
        findings.push(finding(store.get_raw(&file).await.map(drop))?);
        seen.insert(file);
    }
    for (_, file) in authority::list(store).await? {
        findings.push(finding(store.get(&file).await.map(drop))?);
        seen.insert(file);
    }

    let read = Tally { runs: runs.len() as u64, files: seen.len() as u64 };
    Ok(Verified { read, damaged: findings.into_iter().flatten().collect(), runs: summaries })
}

/// Turns the error about a damaged file into the file's name and its problem. Passes on any other error.
fn finding(read: Result<()>) -> Result<Option<(String, String)>> {
    match read {
        Err(Error::Damaged { file, why }) => Ok(Some((file, why))),
        other => other.map(|()| None),
    }
}

/// Deletes old runs and their files. Every moment from `keep` before the newest run on can still be restored.
///
/// # Errors
/// If a run that stays can't be read; then nothing is deleted.
pub async fn prune(store: &Store, keep: Duration) -> Result<Tally> {
    let files = store.list(DATA).await?;
    let runs = Run::list_some(store).await?;
    let newest_ms = runs.last().map_or(0, |(time_ms, _)| *time_ms);
    let outside =
        runs.partition_point(|(time_ms, _)| Duration::from_millis(newest_ms.saturating_sub(*time_ms)) >= keep);
    let (old, kept) = runs.split_at(outside.saturating_sub(1));
    let erased_at = first_after_erasure(store, &runs).await?;
    let is_old =
        |written: &SystemTime| Some(*written) <= erased_at || written.elapsed().is_ok_and(|age| age > ORPHAN_AGE);
    let mut unused: BTreeSet<String> =
        files.into_iter().filter(|(_, written)| is_old(written)).map(|(file, _)| file).collect();
    let mut blob_files = BlobFiles::default();
    for (_, file) in old {
        // A damaged run or list names no files. They are deleted as orphans after `ORPHAN_AGE`.
        let Ok(run) = Run::load(store, file).await else { continue };
        unused.extend(run.files().cloned().chain(blob_files.of(store, &run).await.unwrap_or_default()));
    }
    for (_, file) in kept {
        let run = Run::load(store, file).await?;
        run.files().chain(&blob_files.of(store, &run).await?).for_each(|file| _ = unused.remove(file));
    }
    let oldest_ms = kept.first().map_or(0, |(time_ms, _)| *time_ms);
    unused.extend(authority::list(store).await?.into_iter().filter(|(ms, _)| *ms < oldest_ms).map(|(_, file)| file));
    each(old.iter().map(|(_, file)| store.delete(file))).await?;
    Ok(Tally { runs: old.len() as u64, files: super::deleting::delete_unused(store, unused, &runs).await? })
}

/// Returns when the first run that includes the newest erasure was written. An older file that no run lists may hold
/// erased messages, so a prune deletes it at once. A backup in progress that needs the file then fails with an error.
async fn first_after_erasure(store: &Store, runs: &[(u64, String)]) -> Result<Option<SystemTime>> {
    let mut first = None;
    for (_, file) in runs.iter().rev() {
        let erasure = match Run::load(store, file).await {
            Err(Error::Damaged { .. }) => continue,
            run => run?.erasure(),
        };
        if erasure == 0 || first.is_some_and(|(newest, _)| erasure < newest) {
            break;
        }
        first = Some((erasure, file));
    }
    let Some((_, file)) = first else { return Ok(None) };
    Ok(store.list(RUNS).await?.remove(file))
}
