//! Keeps a prune from deleting a file of a run that another backup saves at the same time.
//!
//! The prune writes an *announcement* of the files that it will delete, and then looks for new runs. The backup saves
//! its run, and then looks for announcements. So at least one of them sees the other.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use crate::run::blobs::BlobFiles;
use crate::run::{DATA, Run};
use crate::{Error, Result, Store, each};

/// The directory of the announcements: lists of file names, one in each line.
const DELETING: &str = "deleting";

/// An announcement that is older than this is ignored, because the prune that wrote it was probably killed.
const ABANDONED_AFTER: Duration = Duration::from_secs(6 * 60 * 60);

fn is_abandoned(written: &SystemTime) -> bool {
    written.elapsed().is_ok_and(|age| age > ABANDONED_AFTER)
}

/// Deletes `files`, which none of the `known` runs needs. Keeps the files that a run needs which was saved since
/// `known` was listed. Returns the number of deleted files.
pub(super) async fn delete_unused(store: &Store, mut files: BTreeSet<String>, known: &[(u64, String)]) -> Result<u64> {
    let earlier = store.list(DELETING).await?;
    each(earlier.iter().filter(|(_, written)| is_abandoned(written)).map(|(file, _)| store.delete(file))).await?;
    if files.is_empty() {
        return Ok(0);
    }
    let announcement = announce(store, &files).await?;
    let deleting = async {
        let mut blob_files = BlobFiles::default();
        for (_, file) in Run::list(store).await?.iter().filter(|run| !known.contains(run)) {
            let run = Run::load(store, file).await?;
            run.files().chain(&blob_files.of(store, &run).await?).for_each(|file| _ = files.remove(file));
        }
        each(files.iter().map(|file| store.delete(file))).await
    };
    let deleted = deleting.await;
    store.delete(&announcement).await?;
    Ok(deleted?.len() as u64)
}

async fn announce(store: &Store, files: &BTreeSet<String>) -> Result<String> {
    // The time and the process id make the content unique, and so the file's name. Otherwise two prunes of the same
    // files would share an announcement, and the first to finish would delete it.
    let lines =
        files.iter().fold(format!("{:?} {}\n", SystemTime::now(), std::process::id()), |all, it| all + it + "\n");
    store.put(&format!("{DELETING}/files"), lines.into()).await
}

/// Saves a run, unless one of its files is deleted or about to be.
pub(super) async fn save_complete(store: &Store, run: &Run) -> Result<()> {
    let blob_files = BlobFiles::default().of(store, run).await?;
    let files = Vec::from_iter(run.files().chain(&blob_files));
    check_present(store, &files).await?;
    let saved = run.save(store).await?;
    let checked = check_present(store, &files).await;
    if let Err(Error::Damaged { .. }) = checked {
        store.delete(&saved).await?;
    }
    checked
}

async fn check_present(store: &Store, files: &[&String]) -> Result<()> {
    let mut announced = BTreeSet::new();
    for (file, _) in store.list(DELETING).await?.iter().filter(|(_, written)| !is_abandoned(written)) {
        match store.get(file).await {
            // The announcement is gone, so its prune has just ended. The listing below shows which files it has
            // deleted.
            Err(Error::Damaged { .. }) => {}
            lines => announced.extend(String::from_utf8_lossy(&lines?).lines().map(str::to_owned)),
        }
    }
    let present = store.list(DATA).await?;
    match files.iter().find(|file| announced.contains(**file) || !present.contains_key(**file)) {
        Some(file) => Err(Error::damaged(file, "it was deleted during the backup; run that again")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use quorate_model::ClusterMap;

    use super::*;

    /// A run that isn't saved yet, and its only file.
    async fn unsaved(store: &Store) -> (Run, BTreeSet<String>) {
        let file = store.put(&format!("{DATA}/map"), "map".into()).await.unwrap();
        (Run::new(&ClusterMap::default(), file.clone(), 1, Default::default()), [file].into())
    }

    #[tokio::test]
    async fn a_prune_keeps_the_files_of_a_run_that_was_saved_after_it_listed_the_runs() {
        let store = Store::in_memory();
        let (run, files) = unsaved(&store).await;
        save_complete(&store, &run).await.unwrap();
        assert_eq!(delete_unused(&store, files, &[]).await.unwrap(), 0);
        assert_eq!((store.list(DATA).await.unwrap().len(), store.list(DELETING).await.unwrap().len()), (1, 0));
    }

    #[tokio::test]
    async fn a_backup_fails_and_leaves_no_run_if_a_prune_is_about_to_delete_its_file() {
        let store = Store::in_memory();
        let (run, files) = unsaved(&store).await;
        announce(&store, &files).await.unwrap();
        let error = save_complete(&store, &run).await.unwrap_err().to_string();
        assert!(error.contains("deleted during the backup"), "{error}");
        assert_eq!(Run::list(&store).await.unwrap(), []);
    }
}
