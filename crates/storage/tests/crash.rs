//! Crash recovery yields the state after a prefix of the writes, and that prefix includes every acknowledged write. The
//! tests run random operations on three replicas that share a disk, and crash at random steps.

mod reference;
mod world;

use std::path::Path;
use std::time::Duration;

use fastrand::Rng;
use quorate_storage::{OpenError, RocksOptions, SimDisk, Storage, StorageError};

use self::world::{History, World};

/// Enough runs for every case in [`Coverage`] to occur many times.
const SIM_RUNS: u64 = 300;
const ROCKS_RUNS: u64 = 12;

/// Counts how the runs ended, and whether they lost writes. Runs that never lose a write would prove nothing.
#[derive(Debug, Default)]
struct Coverage {
    lost: usize,
    kept: usize,
    kills: usize,
    closes: usize,
    failures: usize,
}

#[test]
fn a_simulated_disk_crashed_at_any_step_recovers_a_prefix() {
    let mut coverage = Coverage::default();
    for seed in 0..SIM_RUNS {
        fastrand::seed(seed);
        println!("seed {seed}");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(crash_repeatedly(seed, &mut coverage));
    }
    println!("{coverage:?}");
    assert!(
        coverage.lost > 100
            && coverage.kept > 100
            && coverage.kills > 20
            && coverage.closes > 20
            && coverage.failures > 20,
        "{coverage:?}"
    );
}

async fn crash_repeatedly(seed: u64, coverage: &mut Coverage) {
    let mut rng = Rng::with_seed(seed);
    let disk = SimDisk::new(|| Duration::from_micros(fastrand::u64(0..1000)));
    let mut history = History::new();
    for _generation in 0..5 {
        let storage = disk.open(Path::new("sim")).unwrap();
        let world = World::open(&storage).await.unwrap();
        let lost = history.recovered(&world.found().await);
        if lost > 0 {
            coverage.lost += 1
        } else {
            coverage.kept += 1
        }

        for _step in 0..rng.usize(0..40) {
            world.step(&mut history, &mut rng).await;
            match rng.u32(0..10) {
                // Lets the writer advance to a random point in a commit.
                0..3 => tokio::time::sleep(Duration::from_micros(rng.u64(0..1500))).await,
                3 => world.vote_and_wait(&mut history, &mut rng).await,
                _ => {}
            }
        }
        match rng.u32(0..10) {
            0 => {
                coverage.kills += 1;
                disk.kill();
            }
            1 => {
                coverage.closes += 1;
                world.settle(&history).await;
                storage.close().await;
            }
            2 => {
                coverage.failures += 1;
                fail(&disk, &storage, &world, &mut history, &mut rng).await;
                disk.crash();
            }
            _ => _ = disk.crash(),
        }
    }
}

/// Injects a write failure, and checks that the storage reports it and fails later writes.
async fn fail(disk: &SimDisk, storage: &Storage, world: &World, history: &mut History, rng: &mut Rng) {
    disk.fail_after(rng.u64(0..4));
    for _write in 0..20 {
        world.write(history, rng);
        tokio::time::sleep(Duration::from_micros(rng.u64(0..1500))).await;
    }
    let failure = storage.failed().await;
    assert!(matches!(&failure, StorageError::Io { detail } if detail == "injected failure"), "{failure}");
    assert_eq!(storage.commit(vec![]).await, Err(failure));
}

/// Runs the random operations on RocksDB. Nothing may be lost across a clean close.
#[test]
fn rocksdb_loses_nothing_across_a_clean_restart() {
    for seed in 0..ROCKS_RUNS {
        println!("seed {seed}");
        let dir = tempfile::tempdir().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let mut rng = Rng::with_seed(seed);
            let mut history = History::new();
            for generation in 0..4 {
                let storage = open(dir.path()).unwrap();
                storage.admit_level(if generation == 0 { 1 } else { level(seed) });
                let world = World::open(&storage).await.unwrap();
                assert_eq!(history.recovered(&world.found().await), 0);
                run_steps(&world, &mut history, &mut rng).await;
                storage.close().await;
            }
        });
    }
}

/// A copy of a running database simulates a killed process; a copy with a truncated log simulates a power loss. Opening
/// must recover a prefix or report lost writes.
#[test]
fn rocksdb_killed_or_truncated_recovers_a_prefix_or_fails_to_open() {
    let mut refused = 0;
    let mut shortened = 0;
    for seed in 0..ROCKS_RUNS {
        println!("seed {seed}");
        let dir = tempfile::tempdir().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let mut rng = Rng::with_seed(seed);
            let mut history = History::new();
            let storage = open(dir.path()).unwrap();
            storage.admit_level(level(seed));
            let world = World::open(&storage).await.unwrap();
            run_steps(&world, &mut history, &mut rng).await;
            // Wait for the writer, so that the files don't change during the copy.
            world.settle(&history).await;
            let killed = copy(dir.path());
            let cut = copy(dir.path());
            storage.close().await;

            let storage = open(killed.path()).unwrap();
            let world = World::open(&storage).await.unwrap();
            assert_eq!(&world.found().await, history.latest(), "the page cache keeps everything");
            storage.close().await;

            shorten_log(cut.path(), &mut rng);
            // The truncation may remove synced writes, so no write counts as acknowledged.
            history.forget_acknowledgements();
            match open(cut.path()) {
                Ok(storage) => {
                    let world = World::open(&storage).await.unwrap();
                    shortened += usize::from(history.recovered(&world.found().await) > 0);
                    storage.close().await;
                }
                Err(error) => {
                    assert!(matches!(error, OpenError::LostWrites { .. }), "{error}");
                    refused += 1;
                }
            }
        });
    }
    println!("{shortened} shortened, {refused} refused");
    assert!(shortened + refused > 0);
}

/// Chooses the feature level, so that every second run uses the journal.
fn level(seed: u64) -> u32 {
    1 + (seed % 2) as u32
}

fn open(dir: &Path) -> Result<Storage, OpenError> {
    // Little memory, so that rows are also read from SST and blob files.
    Storage::open_rocks(dir, &RocksOptions { memory_bytes: 1 << 20, ..RocksOptions::default() })
}

async fn run_steps(world: &World, history: &mut History, rng: &mut Rng) {
    for step in 0..100 {
        world.step(history, rng).await;
        if step % 10 == 0 {
            world.vote_and_wait(history, rng).await;
        }
    }
}

fn copy(dir: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    for part in ["", "db", "journal"] {
        std::fs::create_dir_all(copy.path().join(part)).unwrap();
        for file in std::fs::read_dir(dir.join(part)).unwrap() {
            let file = file.unwrap();
            if file.file_type().unwrap().is_file() {
                std::fs::copy(file.path(), copy.path().join(part).join(file.file_name())).unwrap();
            }
        }
    }
    copy
}

/// Truncates the newest journal file, or else the newest write-ahead log, by a random number of bytes.
fn shorten_log(dir: &Path, rng: &mut Rng) {
    let files = |part| std::fs::read_dir(dir.join(part)).unwrap().map(|file| file.unwrap().path());
    let logs = files("db").filter(|path| path.extension().is_some_and(|extension| extension == "log"));
    let newest = files("journal").max().or(logs.max()).unwrap();
    let len = std::fs::read(&newest).unwrap().iter().rposition(|byte| *byte != 0).unwrap() as u64 + 1;
    let file = std::fs::OpenOptions::new().write(true).open(&newest).unwrap();
    file.set_len(len - rng.u64(1..=len.min(20_000))).unwrap();
}
