//! A node's process, and the files that belong to it.
//!
//! ```text
//! RUNDIR/n1/config.toml
//!           server.log    standard output and error of all its processes
//!           image         its disk, where it has one of its own, mounted at
//!           disk/         data/ in it is the database
//! ```

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Instant;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_client::NodeId;
use quorate_storage::{quarantined_directories, recorded_damage};

use super::clock::Clock;
use super::disk::Disk;
use super::memory::MemoryGroup;

/// The minimum of `storage.memory_bytes`, so that files are created and deleted during a run.
const STORAGE_BYTES: u64 = 32 << 20;

/// A node.
pub(super) struct Node {
    pub(super) id: u64,
    pub(super) directory: PathBuf,
    /// The client address.
    pub(super) client: String,
    /// The peer address.
    pub(super) peer: String,
    /// The metrics address.
    pub(super) metrics: String,
    /// Network namespace, if it has its own.
    pub(super) namespace: Option<String>,
    /// Disk, if it has its own.
    pub(super) disk: Option<Disk>,
    /// Clock, if it has its own.
    pub(super) clock: Option<Clock>,
    /// Limit of memory, if it has its own.
    pub(super) memory: Option<MemoryGroup>,
    pub(super) process: Option<Child>,
    /// The exit status of its latest process, if it exited by itself.
    pub(super) ended: Option<ExitStatus>,
    /// Whether the active fault allows it to exit.
    pub(super) may_exit: bool,
    /// After space is freed, a write that failed on the full disk may still stop the node until this time.
    pub(super) recovers_from_full_disk_until: Option<Instant>,
    /// One plus the number of exits that the latest file damage caused; 0 if its files are intact.
    pub(super) damage_restarts: u32,
    /// Whether it runs the older version.
    pub(super) runs_older: bool,
    /// Whether it starts with `cluster.replace_damaged_disk`.
    pub(super) sets_aside: bool,
    /// Whether its next process scrubs every few seconds.
    pub(super) scrubs_once_started: bool,
    /// Further settings, as `key=value`.
    pub(super) settings: Vec<String>,
    /// Its master key, if it encrypts its data directory.
    pub(super) key_file: Option<PathBuf>,
    pub(super) peak: Peak,
    /// The log offset at which the current process's output begins.
    log_from: u64,
}

/// How a node finds its cluster.
pub(super) enum Membership<'a> {
    /// `ID=ADDRESS` of each initial voter.
    InitialVoters(&'a [String]),
    /// Peer addresses to join at.
    Join(&'a [String]),
    /// Addresses to join at, with `cluster.replace_lost_disk` set: the node replaces its old number without an
    /// operator.
    Rejoin(&'a [String]),
}

/// The log texts with which a node reports a disk problem.
const REFUSALS: [&str; 12] = [
    "no space left on the disk",
    "disk input or output failed",
    "is corrupt",
    "lost durable writes",
    "is malformed",
    "has a hole",
    "durable entries were lost",
    "has no segment",
    "has layout version",
    "cannot open the data ",
    "CORRUPT_LOG",
    OLDER_COPY,
];

/// The log text with which a node reports a restored data directory.
const OLDER_COPY: &str = "is an older copy";

/// A node's peak resource usage.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Peak {
    pub(super) resident_kib: u64,
    pub(super) open_files: u64,
}

impl Node {
    pub(super) fn new(id: u64, directory: PathBuf, [client, peer, metrics]: [String; 3]) -> Self {
        Self {
            id,
            directory,
            client,
            peer,
            metrics,
            namespace: None,
            disk: None,
            clock: None,
            memory: None,
            damage_restarts: 0,
            sets_aside: false,
            scrubs_once_started: false,
            runs_older: false,
            process: None,
            ended: None,
            may_exit: false,
            recovers_from_full_disk_until: None,
            settings: Vec::new(),
            key_file: None,
            peak: Peak::default(),
            log_from: 0,
        }
    }

    pub(super) fn disk_directory(&self) -> PathBuf {
        self.directory.join("disk")
    }

    pub(super) fn data(&self) -> PathBuf {
        self.disk_directory().join("data")
    }

    fn log(&self) -> PathBuf {
        self.directory.join("server.log")
    }

    /// Writes the node's configuration file.
    pub(super) fn write_config(&self, membership: &Membership<'_>, suspect_after_ms: u64) -> io::Result<()> {
        let Self { id, client, peer, metrics, .. } = self;
        let data = self.data();
        let (id, cluster) = match membership {
            Membership::InitialVoters(voters) => {
                (format!("id = {id}\n"), format!("name = \"chaos\"\nvoters = {voters:?}"))
            }
            Membership::Join(others) => (String::new(), format!("join = {others:?}")),
            Membership::Rejoin(others) => (String::new(), format!("join = {others:?}\nreplace_lost_disk = true")),
        };
        let text = format!(
            "[node]\n{id}data_dir = {data:?}\n\n[cluster]\n{cluster}\n\n\
             [listen]\nclient = \"{client}\"\npeer = \"{peer}\"\nmetrics = \"{metrics}\"\n\n\
             [detection]\nsuspect_after_ms = {suspect_after_ms}\n\n[storage]\nmemory_bytes = {STORAGE_BYTES}\n"
        );
        fs::write(self.directory.join("config.toml"), text)
    }

    /// Starts the process. It dies with the calling thread, even if this program is killed.
    pub(super) fn start(&mut self, quorate: &Path) -> io::Result<()> {
        let log = File::options().create(true).append(true).open(self.log())?;
        self.log_from = log.metadata()?.len();

        let mut words: Vec<String> = Vec::new();
        if let Some(namespace) = &self.namespace {
            words.extend(["nsenter".to_owned(), format!("--net=/run/netns/{namespace}")]);
        }
        // Each wrapper execs the next, so the child's pid is the server's.
        words.extend(["setpriv", "--pdeathsig", "KILL", "env", "NO_COLOR=1"].map(str::to_owned));
        words.extend(self.clock.iter().flat_map(Clock::variables));
        words.extend([quorate.display().to_string(), "server".to_owned(), "--config".to_owned()]);
        words.push(self.directory.join("config.toml").display().to_string());
        words.extend(self.settings.iter().flat_map(|setting| ["--set".to_owned(), setting.clone()]));
        // The cluster begins open, and its nodes listen beyond loopback. Older versions don't know these settings.
        if !self.runs_older {
            words.extend(["--set", "cluster.insecure=true"].map(str::to_owned));
            words.extend(["--set", "storage.max_reserve_bytes=256MiB"].map(str::to_owned));
        }
        if self.sets_aside {
            words.extend(["--set", "cluster.replace_damaged_disk=true"].map(str::to_owned));
        }
        if std::mem::take(&mut self.scrubs_once_started) {
            words.extend(["--set", "storage.scrub_interval_ms=4s"].map(str::to_owned));
        }

        let mut command = Command::new(&words[0]);
        let ours =
            std::env::vars_os().map(|(name, _)| name).filter(|name| name.to_string_lossy().starts_with("QUORATE_"));
        // The node inherits none of Quorate's variables, except the variable that turns a planted bug on.
        let ours = ours.filter(|name| name != "QUORATE_SABOTAGE");
        ours.for_each(|name| _ = command.env_remove(name));

        command.args(&words[1..]).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let process = command.spawn()?;
        if let Some(memory) = &mut self.memory {
            memory.add(process.id())?;
        }
        self.process = Some(process);
        self.ended = None;
        Ok(())
    }

    pub(super) fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Child::id)
    }

    /// Sends a signal to the process. Returns false if it is not running.
    pub(super) fn signal(&self, signal: Signal) -> Result<bool, String> {
        let Some(pid) = self.pid() else { return Ok(false) };
        // The child has not been reaped, so the pid is still valid.
        let sent = kill(Pid::from_raw(i32::try_from(pid).unwrap_or(i32::MAX)), signal);
        sent.map(|()| true).map_err(|error| format!("node {}: {error}", self.id))
    }

    /// Checks whether the process has exited.
    pub(super) fn poll_exit(&mut self) -> io::Result<()> {
        if let Some(process) = &mut self.process
            && let Some(status) = process.try_wait()?
        {
            self.ended = Some(status);
            self.process = None;
        }
        Ok(())
    }

    /// Kills the process, and waits for it. Returns true if it was running and died of SIGKILL.
    pub(super) fn kill(&mut self) -> Result<bool, String> {
        let Some(mut process) = self.process.take() else { return Ok(false) };
        let ended =
            process.kill().and_then(|()| process.wait()).map_err(|error| format!("node {}: {error}", self.id))?;
        Ok(ended.signal() == Some(Signal::SIGKILL as i32))
    }

    /// State of its process, as the kernel has it: `T` is stopped.
    pub(super) fn state(&self) -> Option<char> {
        state_in(&fs::read_to_string(format!("/proc/{}/stat", self.pid()?)).ok()?)
    }

    /// Whether every thread is stopped, or is in disk wait and will stop after it.
    pub(super) fn is_frozen(&self) -> bool {
        let Some(pid) = self.pid() else { return true };
        let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        let stats = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
        stats.filter_map(|stat| state_in(&stat)).all(|state| matches!(state, 'T' | 'D'))
    }

    /// Updates the peak resource usage.
    pub(super) fn measure(&mut self) {
        let Some(pid) = self.pid() else { return };
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let most = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let most = most.and_then(|most| most.trim().strip_suffix("kB")?.trim().parse().ok());
        let open = fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, |files| {
            let targets = files.flatten().filter_map(|file| fs::read_link(file.path()).ok());
            targets.filter(|target| !is_table_file(target)).count() as u64
        });
        self.peak.resident_kib = self.peak.resident_kib.max(most.unwrap_or(0));
        self.peak.open_files = self.peak.open_files.max(open);
    }

    /// The log of the current or latest process.
    pub(super) fn output(&self) -> String {
        self.log_since(self.log_from)
    }

    /// The latest log line that reports a disk problem.
    pub(super) fn refusal(&self) -> Option<String> {
        let output = self.output();
        let line = output.lines().rev().find(|line| REFUSALS.iter().any(|words| line.contains(words)));
        line.map(|line| line.chars().take(200).collect())
    }

    /// Whether the latest process finished starting.
    pub(super) fn has_served(&self) -> bool {
        self.output().contains("node started")
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.damage_restarts > 0
    }

    /// Whether its last process ended because damage had stopped the whole database, or kept it from opening, or
    /// because the database is an older copy.
    pub(super) fn lost_its_database(&self) -> bool {
        let is_refused = !self.has_served() && self.log_tail().contains("CORRUPT_LOG: the data ");
        is_refused || self.log_tail().contains(OLDER_COPY) || recorded_damage(&self.data()).is_some()
    }

    /// Deletes a database that the node has moved aside, as its log advises. Its files then count as intact.
    pub(super) fn delete_what_was_set_aside(&mut self) -> io::Result<()> {
        if self.sets_aside && self.has_served() {
            quarantined_directories(&self.data()).iter().try_for_each(fs::remove_dir_all)?;
            self.sets_aside = false;
            self.damage_restarts = 0;
        }
        Ok(())
    }

    /// The node id with which it last started.
    pub(super) fn number(&self) -> Option<NodeId> {
        let output = self.log_since(0);
        let (_, after) = output.rsplit_once("node started node=")?;
        after.split_whitespace().next()?.parse().ok().map(NodeId::new)
    }

    /// Whether the latest process exited because no node answered its request to join.
    pub(super) fn failed_to_join(&self) -> bool {
        self.ended.is_some() && self.log_tail().contains("cluster.join: no node answered")
    }

    /// Whether the latest process exited because of a write that failed shortly before space was freed. The database
    /// refuses all writes for a while after such a failure.
    pub(super) fn ended_by_full_disk(&self) -> bool {
        let is_recovering = self.recovers_from_full_disk_until.is_some_and(|until| Instant::now() < until);
        self.ended.is_some() && is_recovering && self.log_tail().contains("DISK_FULL")
    }

    /// The number of panics in the log, over all restarts.
    pub(super) fn panics(&self) -> u64 {
        self.log_since(0).matches("panicked at").count() as u64
    }

    /// The last lines of its log.
    pub(super) fn log_tail(&self) -> String {
        let output = self.output();
        let lines: Vec<&str> = output.lines().collect();
        lines[lines.len().saturating_sub(5)..].join("\n")
    }

    fn log_since(&self, from: u64) -> String {
        let mut bytes = Vec::new();
        let read = || {
            let mut log = File::open(self.log())?;
            log.seek(SeekFrom::Start(from))?;
            log.read_to_end(&mut bytes)
        };
        // An unreadable log counts as empty.
        let _: io::Result<usize> = { read }();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// Whether an open file is a table or blob file of RocksDB, which keeps thousands of them open by design. A deleted one
/// is not, and counts towards the limit: the kernel appends ` (deleted)` to its name.
fn is_table_file(target: &Path) -> bool {
    target.extension().is_some_and(|extension| extension == "sst" || extension == "blob")
}

fn state_in(stat: &str) -> Option<char> {
    // The second field is the program's name in brackets and may hold anything, even brackets.
    let (_, after_name) = stat.rsplit_once(')')?;
    after_name.trim_start().chars().next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_live_table_files_are_exempt_from_the_limit_on_open_files() {
        let targets = ["/db/7.sst", "/db/8.blob", "/db/7.sst (deleted)", "/db/9.log", "socket:[12]"];
        assert_eq!(targets.map(|target| is_table_file(Path::new(target))), [true, true, false, false, false]);
    }
}
