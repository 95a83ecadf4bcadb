//! Starts and stops other brokers' processes. Each broker has a temporary directory.

use crate::failure::Failure;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, getpgid};
use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::time::sleep;

/// The slowest broker needs half of this to start on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// A broker is killed this long after SIGTERM. Its data is deleted anyway.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The processes of one broker and their directory. All end when this value is dropped.
#[derive(Debug)]
pub struct Processes {
    directory: TempDir,
    children: Vec<Child>,
}

impl Processes {
    /// Creates the directory.
    pub fn new() -> Result<Processes, Failure> {
        Ok(Processes { directory: tempfile::Builder::new().prefix("bench-peer-").tempdir()?, children: Vec::new() })
    }

    /// The directory for configuration and data.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Writes a file into the directory.
    pub fn write(&self, name: &str, text: &str) -> Result<PathBuf, Failure> {
        let path = self.directory.path().join(name);
        fs::write(&path, text)?;
        Ok(path)
    }

    /// Starts a process that logs into the directory.
    pub fn start(&mut self, name: &str, command: &mut Command) -> Result<(), Failure> {
        let log = File::create(self.log(name))?;
        // A separate process group, so that its children can be killed with it, and Ctrl-C reaches only this program.
        command.process_group(0).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let program = command.get_program().to_string_lossy().into_owned();
        let child = command.spawn().map_err(|error| Failure::new(format!("{program} can't be started: {error}")))?;
        self.children.push(child);
        Ok(())
    }

    /// Waits until something listens at the port, as long as every process runs.
    pub async fn wait_for_port(&mut self, name: &str, port: u16) -> Result<(), Failure> {
        let begun = Instant::now();
        while TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.is_err() {
            let ended = self.children.iter_mut().any(|child| !matches!(child.try_wait(), Ok(None)));
            if ended || begun.elapsed() > START_TIMEOUT {
                return Err(Failure::new(format!(
                    "{name} doesn't serve; the end of its log:\n{}",
                    self.log_tail(name)
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// The ids of the processes, in the order of their start.
    pub(crate) fn started(&self) -> Vec<i32> {
        self.children.iter().map(|child| child.id().cast_signed()).collect()
    }

    /// The ids of the processes and their children.
    pub fn pids(&self) -> Result<Vec<i32>, Failure> {
        let is_own = |pid: &i32| {
            let group = getpgid(Some(Pid::from_raw(*pid)));
            group.is_ok_and(|group| self.children.iter().any(|child| i32::try_from(child.id()) == Ok(group.as_raw())))
        };
        let all = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        Ok(all.filter(is_own).collect())
    }

    fn log(&self, name: &str) -> PathBuf {
        self.directory.path().join(format!("{name}.out"))
    }

    fn log_tail(&self, name: &str) -> String {
        let text = fs::read(self.log(name)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text).into_owned();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(15)..].join("\n")
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        let signal = |child: &Child, signal| {
            // The child has not been reaped, so the pid is still valid.
            if let Ok(pid) = i32::try_from(child.id()) {
                _ = killpg(Pid::from_raw(pid), signal);
            }
        };
        self.children.iter().for_each(|child| signal(child, Signal::SIGTERM));
        let begun = Instant::now();
        for child in &mut self.children {
            while matches!(child.try_wait(), Ok(None)) && begun.elapsed() < STOP_TIMEOUT {
                std::thread::sleep(POLL_INTERVAL);
            }
            // Also kills the process's own children.
            signal(child, Signal::SIGKILL);
            _ = child.wait();
        }
    }
}

/// Returns `COUNT` different loopback ports that are free now.
pub fn free_ports<const COUNT: usize>() -> Result<[u16; COUNT], Failure> {
    let mut listeners = Vec::new();
    for _ in 0..COUNT {
        listeners.push(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?);
    }
    let mut ports = [0; COUNT];
    for (port, listener) in ports.iter_mut().zip(&listeners) {
        *port = listener.local_addr()?.port();
    }
    Ok(ports)
}

/// Returns the first line of a program's output. `None` if it cannot be started.
pub fn first_line_of(command: &mut Command) -> Option<String> {
    let output = command.stdin(Stdio::null()).output().ok()?;
    let text = if output.stdout.is_empty() { output.stderr } else { output.stdout };
    let text = String::from_utf8_lossy(&text).into_owned();
    Some(text.lines().next().unwrap_or_default().trim().to_owned())
}
