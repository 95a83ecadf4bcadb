//! Measures the processor time of a job, including the nodes that it has detached.
//!
//! Linux adds a process's time to that of the parent that waits for it. A detached node has lost its parent. So each
//! job runs below `xtask measure`, which adopts such orphans as their subreaper, and waits for them.

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use std::ffi::OsString;
use std::io;
use std::process::{Command, ExitCode};
use std::time::Duration;

/// Begins the line that `xtask measure` adds to a job's output.
const REPORT: &str = "processor time in ms: ";

/// The words that go before a job's command. They name this process's program even if a build has replaced its file.
pub(super) fn wrapper() -> [String; 3] {
    [format!("/proc/{}/exe", std::process::id()), "measure".to_owned(), "--".to_owned()]
}

/// The time that a job's output reports; zero if the job couldn't be started.
pub(super) fn reported_in(output: &str) -> Duration {
    let milliseconds = output.lines().rev().find_map(|line| line.strip_prefix(REPORT)?.parse().ok());
    Duration::from_millis(milliseconds.unwrap_or_default())
}

/// `xtask measure`: runs a command, prints its processor time, and returns its exit code.
pub(crate) fn measure(words: &[OsString]) -> ExitCode {
    match run_as_subreaper(Command::new(&words[0]).args(&words[1..])) {
        Ok((code, milliseconds)) => {
            println!("\n{REPORT}{milliseconds}");
            u8::try_from(code).map_or(ExitCode::FAILURE, ExitCode::from)
        }
        Err(error) => {
            eprintln!("{}: {error}", words[0].display());
            ExitCode::FAILURE
        }
    }
}

/// Returns the exit code as a shell gives it, and the milliseconds of all descendants that have ended by then.
fn run_as_subreaper(command: &mut Command) -> io::Result<(i32, i64)> {
    #[cfg(target_os = "linux")]
    nix::sys::prctl::set_child_subreaper(true)?;
    let job = Pid::from_raw(command.spawn()?.id().cast_signed());
    let code = loop {
        match waitpid(None, None)? {
            WaitStatus::Exited(pid, code) if pid == job => break code,
            WaitStatus::Signaled(pid, signal, _) if pid == job => break 128 + signal as i32,
            _ => {}
        }
    };

    // A node that a test has leaked must not keep the job from ending, so only orphans that have exited count.
    while waitpid(None, Some(WaitPidFlag::WNOHANG)).is_ok_and(|status| status != WaitStatus::StillAlive) {}

    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    Ok((code, (usage.user_time() + usage.system_time()).num_milliseconds()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_detached_process_counts() {
        // A subreaper would take the children of other tests, so this test repeats itself in a process of its own.
        if !std::env::args().any(|argument| argument == "--exact") {
            let mut alone = Command::new(std::env::current_exe().expect("the test program"));
            alone.args(["--exact", "suites::processor_time::tests::the_time_of_a_detached_process_counts"]);
            return assert!(alone.status().expect("it starts").success());
        }

        // The kernel ends the orphan's loop after one second of processor time.
        let script = "orphan=$(sh -c 'ulimit -t 1; while :; do :; done' >/dev/null & echo $!)
                      while kill -0 $orphan; do sleep 0.1; done; exit 3";
        let (code, milliseconds) = run_as_subreaper(Command::new("sh").args(["-c", script])).expect("sh runs");
        assert_eq!(code, 3);
        assert!(milliseconds >= 800, "{milliseconds} ms");
    }
}
