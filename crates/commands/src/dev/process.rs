//! Identifies a child process even if its pid is reused.

use nix::errno::Errno;
use nix::sys::signal::{self, Signal};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Poll interval while waiting for a process to exit.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Identifies a process by its pid, its start time and the kernel's boot id. Pids are reused, so a signal is sent only
/// if all three match.
#[derive(Clone, Debug, Deserialize, Serialize, PartialEq, Eq)]
pub(crate) struct ProcessIdentity {
    pub(crate) pid: i32,
    /// Start time of the process, in clock ticks since boot.
    started_ticks: u64,
    /// The kernel's boot id.
    boot: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProcessState {
    Running,
    /// Stopped by SIGSTOP.
    Paused,
    Gone,
}

impl ProcessIdentity {
    /// Identifies a running process. The caller must be its parent and not have reaped it, so that the pid can't be
    /// reused.
    pub(crate) fn of(pid: u32) -> io::Result<ProcessIdentity> {
        let pid = i32::try_from(pid).map_err(io::Error::other)?;
        let (_, started_ticks) = read_stat(pid)?;
        Ok(ProcessIdentity { pid, started_ticks, boot: boot()? })
    }

    pub(crate) fn state(&self) -> ProcessState {
        let same_boot = boot().is_ok_and(|boot| boot == self.boot);
        match read_stat(self.pid) {
            // A zombie counts as gone.
            Ok((letter, started)) if same_boot && started == self.started_ticks => match letter {
                'Z' | 'X' => ProcessState::Gone,
                'T' => ProcessState::Paused,
                _ => ProcessState::Running,
            },
            _ => ProcessState::Gone,
        }
    }

    /// Sends a signal; returns false if the process is gone.
    pub(crate) fn signal(&self, signal: Signal) -> io::Result<bool> {
        if self.state() == ProcessState::Gone {
            return Ok(false);
        }
        match signal::kill(Pid::from_raw(self.pid), signal) {
            Ok(()) => Ok(true),
            Err(Errno::ESRCH) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits until the process has this state, or has exited. Returns false after a timeout.
    pub(crate) async fn reaches(&self, state: ProcessState, time_limit: Duration) -> bool {
        let deadline = Instant::now() + time_limit;
        while ![state, ProcessState::Gone].contains(&self.state()) {
            if Instant::now() >= deadline {
                return false;
            }
            sleep(POLL_INTERVAL).await;
        }
        true
    }
}

/// Reads the state letter and start time from `/proc/PID/stat`. A zombie with live threads counts as running, because
/// they still have the database open.
fn read_stat(pid: i32) -> io::Result<(char, u64)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    state_and_start(&stat).ok_or_else(|| io::Error::other("malformed /proc/PID/stat"))
}

fn state_and_start(stat: &str) -> Option<(char, u64)> {
    // The second field is the program's name in brackets and may hold anything, even brackets.
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_whitespace();
    let state = fields.next()?.chars().next()?;
    // The number of threads is the 20th field and the start time the 22nd; the state was the third.
    let threads: u64 = fields.nth(16)?.parse().ok()?;
    let started = fields.nth(1)?.parse().ok()?;
    Some((if state == 'Z' && threads > 1 { 'R' } else { state }, started))
}

/// Reads the kernel's boot id, which changes at every start of the machine.
fn boot() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn proc_stat_is_parsed_with_any_program_name() {
        let stat = "42 (a) b (c)) S 1 42 42 0 -1 4194560 96 0 0 0 0 1 0 0 20 0 1 0 98765 2 3 4";
        assert_eq!(state_and_start(stat), Some(('S', 98765)));
        let ending = |threads: u64| format!("42 (a) Z 1 42 42 0 -1 4194560 96 0 0 0 0 1 0 0 20 0 {threads} 0 98765 2");
        assert_eq!(state_and_start(&ending(1)), Some(('Z', 98765)));
        assert_eq!(state_and_start(&ending(3)), Some(('R', 98765)), "other threads are still there");
    }

    #[tokio::test]
    async fn a_child_process_can_be_paused_resumed_and_killed() {
        let mut child = Command::new("sleep").arg("600").stdin(Stdio::null()).spawn().expect("sleep starts");
        let process = ProcessIdentity::of(child.id()).expect("it is there");
        assert_ne!(process.state(), ProcessState::Gone);

        assert!(process.signal(Signal::SIGSTOP).expect("may be stopped"));
        assert!(process.reaches(ProcessState::Paused, Duration::from_secs(10)).await);
        assert_eq!(process.state(), ProcessState::Paused);
        assert!(process.signal(Signal::SIGCONT).expect("may be continued"));
        assert!(process.signal(Signal::SIGKILL).expect("may be killed"));
        assert!(process.reaches(ProcessState::Gone, Duration::from_secs(10)).await);
        assert!(!process.signal(Signal::SIGKILL).expect("nothing to do"));
        child.wait().expect("it ended");
    }

    #[test]
    fn a_process_with_a_reused_pid_is_not_signalled() {
        let mut own = ProcessIdentity::of(std::process::id()).expect("we are there");
        own.started_ticks += 1;
        assert_eq!(own.state(), ProcessState::Gone);
        assert!(!own.signal(Signal::SIGKILL).expect("nothing was sent"));
    }
}
