//! A child process writes until it is killed, and prints each acknowledged write to its standard output.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use quorate_storage::{Checkpoint, Completion, RocksOptions, StateStore, Storage};

use super::logs::{self, AckedWrites, KEPT, REPLICAS, entry, id, next_index, verify, vote};

const DIRECTORY: &str = "QUORATE_TEST_WRITER_DIRECTORY";
const LEVEL: &str = "QUORATE_TEST_WRITER_LEVEL";
/// Number of times the writer process is started. The first runs use the write-ahead log, the others the journal.
pub(crate) const GENERATIONS: usize = 16;
pub(crate) const GENERATIONS_WITH_WAL: usize = 6;

#[tokio::test]
async fn acknowledged_writes_survive_a_process_kill() {
    let dir = tempfile::tempdir().unwrap();
    let mut acked = AckedWrites::new();
    let mut rng = Rng::with_seed(3);
    let mut acknowledged = 0;
    for generation in 0..GENERATIONS {
        let writer = Writer::start(dir.path(), generation);
        // Kill at a random moment: the writer has printed everything acknowledged until then.
        thread::sleep(Duration::from_millis(rng.u64(30..400)));
        acknowledged += writer.kill(&mut acked);
        if generation % 2 == 1 {
            // A second kill, which may interrupt the recovery from the first.
            let recovering = Writer::spawn(dir.path(), generation);
            thread::sleep(Duration::from_millis(rng.u64(0..100)));
            acknowledged += recovering.kill(&mut acked);
        }
        if let Err(refusal) = verify(dir.path(), &acked).await {
            panic!("generation {generation}: {refusal:?}");
        }
    }
    println!("{acknowledged} acknowledgements in {GENERATIONS} generations");
    assert!(acknowledged > 100, "a writer that is killed before it writes shows nothing");
}

/// A writer in a child process.
pub(crate) struct Writer {
    process: Child,
    output: BufReader<ChildStdout>,
    /// The output that was read so far.
    printed: String,
}

impl Writer {
    /// Starts a writer, and waits for its first acknowledgement: opening the storage takes long on a busy machine.
    pub(crate) fn start(dir: &Path, generation: usize) -> Writer {
        let mut writer = Writer::spawn(dir, generation);
        while !writer.printed.ends_with(".\n") {
            assert_ne!(
                writer.output.read_line(&mut writer.printed).unwrap(),
                0,
                "the writer ended: {}",
                writer.printed
            );
        }
        writer
    }

    fn spawn(dir: &Path, generation: usize) -> Writer {
        // Runs this test program again with only the `writer` entry point.
        let mut process = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "disk::killed::writer", "--nocapture"])
            .env(DIRECTORY, dir)
            .env(LEVEL, if generation < GENERATIONS_WITH_WAL { logs::WAL } else { logs::JOURNAL }.to_string())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Writer { output: BufReader::new(process.stdout.take().unwrap()), process, printed: String::new() }
    }

    /// Stops all threads of the writer, as a power loss would. A writer that still runs while ext4 shuts down may see a
    /// sync succeed that never happened, and print a false acknowledgement.
    pub(crate) fn freeze(&self) {
        let pid = Pid::from_raw(i32::try_from(self.process.id()).unwrap());
        kill(pid, Signal::SIGSTOP).unwrap();
        let stopped = waitpid(pid, Some(WaitPidFlag::WUNTRACED)).unwrap();
        assert!(matches!(stopped, WaitStatus::Stopped(..)), "{stopped:?}");
    }

    /// Kills the writer, adds the acknowledgements that it printed to `acked`, and returns their number.
    pub(crate) fn kill(mut self, acked: &mut AckedWrites) -> usize {
        self.process.kill().unwrap();
        self.output.read_to_string(&mut self.printed).unwrap();
        let mut count = 0;
        // A torn last line lacks its final dot.
        for line in self.printed.lines().filter(|line| line.ends_with('.')) {
            let words: Vec<&str> = line.trim_end_matches('.').split(' ').collect();
            let [kind, replica, number] = words[..] else { continue };
            let Some(replica) = REPLICAS.iter().find(|known| known.get().to_string() == replica) else { continue };
            let expected = acked.entry(*replica).or_default();
            let number: u64 = number.parse().unwrap();
            match kind {
                "log" => expected.next = expected.next.max(number),
                "vote" => expected.vote = expected.vote.max(number),
                _ => continue,
            }
            count += 1;
        }
        self.process.wait().unwrap();
        count
    }
}

/// The entry point of the child process of [`Writer`]. It does nothing in a normal test run.
#[test]
fn writer() {
    let Some(dir) = std::env::var_os(DIRECTORY).map(PathBuf::from) else { return };
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(write_forever(&dir));
}

async fn write_forever(dir: &Path) {
    // Garbage is collected all the time, so that kills interrupt that too.
    let options = RocksOptions { memory_bytes: 1 << 20, reclaim_delay: Duration::ZERO, ..RocksOptions::default() };
    let storage = Storage::open_rocks(dir, &options).unwrap();
    storage.admit_level(std::env::var(LEVEL).unwrap().parse().unwrap());
    let logs = logs::open_logs(&storage).await.unwrap();
    let mut rng = Rng::new();

    loop {
        let log = rng.choice(&logs).unwrap();
        let replica = log.replica();
        let first = next_index(log);
        let entries: Vec<_> = (first..first + rng.u64(1..6)).map(|index| entry(replica, index)).collect();
        let next = first + entries.len() as u64;
        log.append(
            entries,
            Completion::call(move |result| {
                result.unwrap();
                report("log", replica.get(), next);
            }),
        );

        if rng.u32(0..10) == 0 && next > 2 * KEPT {
            let last_applied = Some(id(next - 1 - KEPT));
            let checkpoint = Checkpoint { last_applied, membership: vec![1].into(), machine: vec![2; 50].into() };
            StateStore::new(&storage, replica).save_checkpoint(&checkpoint);
            log.purge(id(next - 1 - KEPT));
        }

        // Waiting for a vote also keeps the writer from running ahead of the disk without limit.
        if rng.u32(0..5) == 0 {
            let before = log.vote().map_or(0, |vote| u64::from_be_bytes(vote.as_ref().try_into().unwrap()));
            log.save_vote(vote(before + 1)).await.unwrap();
            report("vote", replica.get(), before + 1);
        }
    }
}

fn report(kind: &str, replica: u64, number: u64) {
    let line = format!("{kind} {replica} {number}.\n");
    // One direct write, which bypasses the output capture of the test harness.
    std::io::stdout().lock().write_all(line.as_bytes()).unwrap();
}
