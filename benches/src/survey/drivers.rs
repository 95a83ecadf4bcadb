//! Runs one side of a row as a process.
//!
//! A driver gets the arguments `INTERFACE LOAD NAME=VALUE…`, and its servers in `QUORATE_SERVER`. It prepares the load,
//! prints `begin`, runs the load, prints `end OPERATIONS SECONDS CPU_SECONDS`, and checks the results. After each of
//! the two lines, it waits for a line of input, so that the servers' CPU time is read at the right moments.

use super::servers::Target;
use super::table::{Figure, Side};
use super::{DIRECTORY, Survey};
use crate::failure::Failure;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

/// The settings that every driver gets, unless its row has others.
const DEFAULTS: [(&str, &str); 4] = [("size", "240"), ("count", "0"), ("callers", "1"), ("seconds", "1")];

/// `--scale` makes no count smaller than this.
const SCALED_COUNT_MIN: f64 = 20.0;

/// The lines of a failed driver's error output that are shown.
const ERROR_LINES: usize = 2;

pub(super) struct Drivers<'a> {
    options: &'a Survey,
    quorate: PathBuf,
    go_driver: PathBuf,
}

/// The result of one run. The times are in seconds.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    operations: f64,
    seconds: f64,
    servers_cpu: f64,
    client_cpu: f64,
}

/// Kills a driver and its children when it is dropped.
struct ProcessGroup(Pid);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        _ = killpg(self.0, Signal::SIGKILL);
    }
}

impl Sample {
    /// Operations per second, or microseconds per operation.
    pub(super) fn figure(&self, figure: Figure) -> f64 {
        match figure {
            Figure::Rate => self.operations / self.seconds,
            Figure::ServersCpu => self.servers_cpu * 1e6 / self.operations,
            Figure::ClientCpu => self.client_cpu * 1e6 / self.operations,
        }
    }
}

impl<'a> Drivers<'a> {
    pub(super) async fn build(options: &'a Survey, quorate: &Path) -> Result<Self, Failure> {
        let go_driver = std::env::current_exe()?.with_file_name("measure-survey");
        let mut go = Command::new("go");
        go.args(["-C", &format!("{DIRECTORY}/go"), "build", "-buildvcs=false", "-o"]).arg(&go_driver);
        if !go.env("GOWORK", "off").status().await.is_ok_and(|status| status.success()) {
            return Err(Failure::new(format!("{DIRECTORY}/go can't be built; it needs Go 1.27 or later")));
        }
        Ok(Drivers { options, quorate: std::path::absolute(quorate)?, go_driver })
    }

    pub(super) async fn run(&self, side: &Side, target: &Target) -> Result<Sample, Failure> {
        let directory = tempfile::tempdir()?;
        let errors = directory.path().join("errors");
        let mut command = self.command(side)?;
        command.env("TMPDIR", directory.path());
        command.env_remove("QUORATE_KEY_FILE").env_remove("QUORATE_CA_FILE").envs(target.variables.clone());
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(std::fs::File::create(&errors)?);
        let child = command.spawn();
        let mut child = child.map_err(|error| Failure::new(format!("the driver can't be started: {error}")))?;
        let _group = child.id().map(|pid| ProcessGroup(Pid::from_raw(pid.cast_signed())));

        let limit = Duration::from_secs(self.options.timeout);
        let sample = tokio::time::timeout(limit, follow(&mut child, target)).await;
        sample.unwrap_or_else(|_| Err(Failure::new(format!("hung for {limit:?}")))).map_err(|failure| {
            let text = std::fs::read_to_string(&errors).unwrap_or_default();
            let lines = Vec::from_iter(text.lines());
            Failure::new(format!("{failure}: {}", lines[lines.len().saturating_sub(ERROR_LINES)..].join(" ")))
        })
    }

    fn command(&self, side: &Side) -> Result<Command, Failure> {
        let mut command;
        match side.interface.as_str() {
            "python" | "asyncio" | "nats-py" | "celery" => {
                command = Command::new(&self.options.python);
                command.arg(format!("{DIRECTORY}/driver.py"));
            }
            "rust" => {
                command = Command::new(std::env::current_exe()?);
                command.arg("--quorate").arg(&self.quorate).arg("survey-driver");
            }
            _ => command = Command::new(&self.go_driver),
        }
        command.env("QUORATE_BIN", &self.quorate).args([&side.interface, &side.load]);
        command.arg(format!("name=survey-{:08x}", fastrand::u32(..)));

        let mut settings = side.settings.clone();
        for (name, value) in DEFAULTS {
            settings.entry(name.to_owned()).or_insert_with(|| value.to_owned());
        }
        for (name, value) in settings {
            let scale = self.options.scale;
            command.arg(match (name.as_str(), value.parse::<f64>()) {
                ("seconds", Ok(seconds)) => format!("seconds={}", seconds * scale),
                ("count", Ok(count)) => format!("count={:.0}", (count * scale).max(count.min(SCALED_COUNT_MIN))),
                _ => format!("{name}={value}"),
            });
        }
        Ok(command)
    }
}

/// Answers the driver's lines until it exits.
async fn follow(driver: &mut Child, target: &Target) -> Result<Sample, Failure> {
    let mut input = driver.stdin.take().expect("it is piped");
    let mut lines = BufReader::new(driver.stdout.take().expect("it is piped")).lines();
    let mut before = Duration::ZERO;
    let mut sample = None;
    while let Some(line) = lines.next_line().await? {
        if line == "begin" {
            target.settle().await?;
            before = target.cpu()?;
        } else if let Some(figures) = line.strip_prefix("end ")
            && let [operations, seconds, client_cpu] =
                Vec::from_iter(figures.split(' ').flat_map(str::parse::<f64>))[..]
        {
            let servers_cpu = target.cpu()?.saturating_sub(before).as_secs_f64();
            sample = Some(Sample { operations, seconds, servers_cpu, client_cpu });
        } else {
            return Err(Failure::new(format!("the driver printed {line:?}")));
        }
        input.write_all(b"\n").await?;
    }
    match driver.wait().await? {
        status if !status.success() => Err(Failure::new(status.to_string())),
        _ => sample.filter(|sample| sample.operations > 0.0).ok_or_else(|| Failure::new("nothing was measured")),
    }
}
