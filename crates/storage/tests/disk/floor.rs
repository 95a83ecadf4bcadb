//! A node that stops writing still records its last synced commit in the file `floor`, against which recovery checks
//! that no commit was lost.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_storage::{RocksOptions, Storage};

use super::logs::{JOURNAL, dir_in_memory};

/// Without the floor, the loss of the last commits would look like a torn write.
#[tokio::test]
async fn the_last_commit_number_reaches_the_floor_file_without_further_writes() {
    let dir = dir_in_memory();
    let storage = Storage::open_rocks(dir.path(), &RocksOptions::default()).unwrap();
    storage.admit_level(JOURNAL);
    for _ in 0..10 {
        storage.save_credentials(Bytes::new()).await.unwrap();
    }
    let last = quorate_storage::StoreHistory::begin(&storage, 1, false).await.unwrap().position().commit;
    let is_recorded = || {
        let floor = std::fs::read(dir.path().join("floor")).unwrap();
        [0, 16].into_iter().any(|slot| floor[slot..].starts_with(&last.to_le_bytes()))
    };
    let began = Instant::now();
    while !is_recorded() {
        assert!(began.elapsed() < Duration::from_secs(60), "commit {last} is not in the floor");
        storage.flush_deferred();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    storage.close().await;
}
