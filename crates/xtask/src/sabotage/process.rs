//! Runs a program with a time limit, and writes its output to a file.

use crate::steps::{Failure, shown};
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

/// Interval between checks whether the program has exited.
const POLL_EVERY: Duration = Duration::from_millis(20);

/// How a program ended.
pub(crate) struct Ended {
    pub(crate) passed: bool,
    pub(crate) out_of_time: bool,
    pub(crate) output: String,
    pub(crate) took: Duration,
}

/// Runs a command, and kills it after `limit`. Its stdout and stderr are kept in `path`.
pub(crate) fn run(command: &mut Command, limit: Duration, path: &Path) -> Result<Ended, Failure> {
    let failed =
        |what: &str, error: &dyn std::fmt::Display| Failure::new(format!("{what} {}: {error}.", path.display()), "");
    let output = File::create(path).map_err(|error| failed("No output could be written to", &error))?;
    let errors = output.try_clone().map_err(|error| failed("No output could be written to", &error))?;
    // A separate process group, so that its children can be killed with it.
    command.stdin(Stdio::null()).stdout(output).stderr(errors).process_group(0);
    let started = Instant::now();
    let mut child = command
        .spawn()
        .map_err(|error| Failure::new(format!("`{}` could not be started: {error}.", shown(command)), ""))?;
    let status = loop {
        let ended = child.try_wait().map_err(|error| failed("Nobody knows what became of", &error))?;
        if ended.is_some() || started.elapsed() > limit {
            break ended;
        }
        thread::sleep(POLL_EVERY);
    };
    let took = started.elapsed();
    if status.is_none() {
        // The shell has `kill` built in; a minimal Debian lacks the program.
        let _ = Command::new("sh").args(["-c", &format!("kill -s KILL -- -{}", child.id())]).status();
        let _ = child.wait();
    }
    let output = fs::read(path).map_err(|error| failed("No output could be read from", &error))?;
    Ok(Ended {
        passed: status.is_some_and(|status| status.success()),
        out_of_time: status.is_none(),
        output: String::from_utf8_lossy(&output).into_owned(),
        took,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, limit: Duration, name: &str) -> Ended {
        let path = std::env::temp_dir().join(format!("xtask-process-{}-{name}", std::process::id()));
        let ended = run(Command::new("sh").args(["-c", script]), limit, &path).expect("a shell");
        fs::remove_file(path).expect("the output stays");
        ended
    }

    #[test]
    fn running_a_command_captures_stdout_stderr_and_its_exit_status() {
        let ended = shell("echo out; echo err >&2; exit 3", Duration::from_secs(60), "fails");
        assert_eq!((ended.passed, ended.out_of_time, ended.output.as_str()), (false, false, "out\nerr\n"));
        assert!(shell("true", Duration::from_secs(60), "passes").passed);
    }

    #[test]
    fn a_timeout_kills_the_process_group() {
        let ended = shell("sleep 100 & sleep 100; echo survived", Duration::from_millis(50), "late");
        assert!(ended.out_of_time && !ended.passed);
        assert_eq!(ended.output, "");
        assert!(ended.took < Duration::from_secs(60));
    }
}
