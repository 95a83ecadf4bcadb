//! Power cuts and a full disk on a loop-mounted ext4. The tests need root.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use quorate_storage::{Completion, StorageError};

use super::killed::{GENERATIONS, GENERATIONS_WITH_WAL, Writer};
use super::logs::{self, AckedWrites, entry, next_index, verify};

/// A script that shuts ext4 down as a power loss would: nothing more is written, not even the ext4 journal.
const CUT: &str = "import fcntl, os, struct, sys; \
                   fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587d, struct.pack('I', 2))";

/// An ext4 image, unmounted on drop.
struct Mounted {
    dir: tempfile::TempDir,
}

impl Mounted {
    /// Creates and mounts an image of `mib` MiB; `None` if that fails, usually for lack of root.
    fn new(mib: u64) -> Option<Mounted> {
        let mounted = Mounted { dir: tempfile::tempdir().unwrap() };
        let image = std::fs::File::create(mounted.image()).unwrap();
        image.set_len(mib << 20).unwrap();
        std::fs::create_dir(mounted.path()).unwrap();
        let made = run(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(mounted.image())) && mounted.mount();
        if !made {
            skip("needs root");
        }
        made.then_some(mounted)
    }

    fn mount(&self) -> bool {
        run(Command::new("mount").args(["-o", "loop"]).arg(self.image()).arg(self.path()))
    }

    fn unmount(&self) -> bool {
        run(Command::new("umount").arg(self.path()))
    }

    /// Mounts a copy of the image, as after a reboot. Another test's mount namespace may keep the file system that was
    /// shut down, and `mount` would reuse it for the same file.
    fn remount(&self) {
        assert!(self.unmount());
        // This detaches the mount in the other namespaces, which frees the old image sooner.
        std::fs::remove_dir(self.path()).unwrap();
        std::fs::create_dir(self.path()).unwrap();
        let copy = self.image().with_extension("copy");
        assert!(run(Command::new("cp").arg("--sparse=always").arg(self.image()).arg(&copy)));
        std::fs::rename(copy, self.image()).unwrap();
        assert!(self.mount());
    }

    fn image(&self) -> PathBuf {
        self.dir.path().join("image")
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("mounted")
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = self.unmount();
    }
}

/// Reports a skipped test. Fails if `QUORATE_SKIP_NOTHING` is set, as `.ci/run` does when it runs as root.
fn skip(why: &str) {
    println!("skipped: {why}");
    assert!(std::env::var_os("QUORATE_SKIP_NOTHING").is_none(), "skipped: {why}");
}

fn run(command: &mut Command) -> bool {
    command.stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|status| status.success())
}

#[tokio::test]
async fn acknowledged_writes_survive_a_power_cut() {
    cut_power(0..GENERATIONS).await;
}

#[tokio::test]
async fn acknowledged_writes_survive_a_power_cut_with_a_journal_from_the_start() {
    cut_power(GENERATIONS_WITH_WAL..GENERATIONS).await;
}

/// Starts the writer and cuts the power once for each of these runs, and checks that acknowledged writes survive.
async fn cut_power(generations: Range<usize>) {
    let Some(disk) = Mounted::new(512) else { return };
    let mut acked = AckedWrites::new();
    let mut rng = Rng::with_seed(5);
    let mut acknowledged = 0;
    for generation in generations {
        let writer = Writer::start(&disk.path(), generation);
        thread::sleep(Duration::from_millis(rng.u64(50..500)));
        writer.freeze();
        if !run(Command::new("python3").args(["-c", CUT]).arg(disk.path())) {
            writer.kill(&mut acked);
            skip("needs python3 and ext4's shutdown");
            return;
        }
        acknowledged += writer.kill(&mut acked);
        disk.remount();
        if let Err(refusal) = verify(&disk.path(), &acked).await {
            panic!("generation {generation}: {refusal:?}");
        }
    }
    println!("{acknowledged} acknowledgements");
    assert!(acknowledged > 30, "a writer that is cut off before it writes shows nothing");
}

#[tokio::test]
async fn a_full_disk_fails_with_disk_full_and_keeps_acknowledged_writes() {
    for level in [logs::WAL, logs::JOURNAL] {
        let Some(disk) = Mounted::new(48) else { return };
        // This file is deleted once the disk is full, as an operator would free space.
        let ballast = disk.path().join("ballast");
        std::fs::write(&ballast, vec![1; 16 << 20]).unwrap();
        let acked = fill(&disk.path(), level).await;
        std::fs::remove_file(ballast).unwrap();
        verify(&disk.path(), &acked).await.unwrap();
    }
}

async fn fill(dir: &Path, level: u32) -> AckedWrites {
    let storage = logs::open(dir).unwrap();
    storage.admit_level(level);
    let logs = logs::open_logs(&storage).await.unwrap();
    let mut acked = AckedWrites::new();
    let failure = 'full: loop {
        for log in &logs {
            let index = next_index(log);
            let (done, durable) = tokio::sync::oneshot::channel();
            let completion = Completion::call(move |result| done.send(result).unwrap());
            log.append(vec![entry(log.replica(), index)], completion);
            match durable.await.unwrap() {
                Ok(()) => acked.entry(log.replica()).or_default().next = index + 1,
                Err(error) => break 'full error,
            }
        }
    };
    assert!(matches!(failure, StorageError::DiskFull { .. }), "{failure}");
    assert_eq!(storage.failed().await, failure);
    assert_eq!(storage.commit(Vec::new()).await, Err(failure), "nothing is tried again");
    storage.close().await;
    acked
}
