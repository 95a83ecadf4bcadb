//! The rate at which a disk takes bare synced writes. A rate of batches can't exceed it, so it is reported beside them.

use crate::failure::Failure;
use nix::fcntl::{FallocateFlags, fallocate};
use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use std::thread;
use std::time::Instant;

/// One writer for each node of a benchmark's cluster, because those nodes share the disk.
const WRITERS: usize = 3;
/// The size of a node's commit under a full load of batches.
const COMMIT_BYTES: u32 = 1 << 20;
/// The commits of each writer. They equal two journal files, and take under a second on an SSD.
const COMMITS: u32 = 64;

/// Lets three writers append and sync at once, as three replicas do. Returns the bytes per second that each of them
/// wrote, which is the highest rate of payload that a cluster in this directory could store.
///
/// # Errors
/// If the directory can't be written to.
pub fn replicated_bytes_per_second(directory: &Path) -> Result<f64, Failure> {
    let files = (0..WRITERS).map(|_| tempfile::tempfile_in(directory)).collect::<io::Result<Vec<File>>>()?;
    let mut commit = vec![0; COMMIT_BYTES as usize];
    fastrand::fill(&mut commit);
    let commit = commit.as_slice();

    let began = Instant::now();
    thread::scope(|scope| {
        let writers = Vec::from_iter(files.iter().map(|file| scope.spawn(move || append_commits(file, commit))));
        writers.into_iter().try_for_each(|writer| writer.join().expect("it never panics"))
    })?;
    Ok(f64::from(COMMITS * COMMIT_BYTES) / began.elapsed().as_secs_f64())
}

fn append_commits(mut file: &File, commit: &[u8]) -> io::Result<()> {
    // The journal preallocates its files too, and also continues where the file system can't.
    let _ = fallocate(file, FallocateFlags::empty(), 0, (COMMITS * COMMIT_BYTES).into());
    for _ in 0..COMMITS {
        file.write_all(commit)?;
        file.sync_data()?;
    }
    Ok(())
}
