//! A node that a test starts with `quorate server`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::support::{Running, User, eventually};

/// A standalone node that logs to a file, killed on drop.
pub(super) struct Server {
    process: Running,
    pub(super) log: PathBuf,
}

/// Returns settings that make a node listen on free ports.
pub(super) fn any_port() -> [String; 3] {
    ["client", "peer", "metrics"].map(|name| format!("listen.{name}=127.0.0.1:0"))
}

impl Server {
    /// Starts a node that this machine reaches as 127.0.0.1, on free ports.
    pub(super) fn start(user: &User, data: &Path, options: &[&str]) -> Server {
        let any_port = any_port().map(|setting| format!("--set={setting}"));
        let any_port = any_port.each_ref().map(String::as_str);
        Self::start_with_only(user, data, &[&["--host", "127.0.0.1"], &any_port[..], options].concat())
    }

    /// Starts a node whose other settings have their defaults.
    pub(super) fn start_with_only(user: &User, data: &Path, options: &[&str]) -> Server {
        let data_dir = format!("--set=node.data_dir={}", data.display());
        let log = data.with_extension("log");
        let mut command = user.command(&[&["server", "--set=log.format=json", &data_dir], options].concat());
        File::create(&log).unwrap();
        let output = || File::options().append(true).open(&log).unwrap();
        command.stdout(output()).stderr(output());
        Server { process: Running(command.spawn().unwrap()), log }
    }

    /// Waits for the node's startup log line, and returns an address from it.
    pub(super) fn address(&self, field: &str) -> String {
        eventually("the node logs its addresses", || {
            let log = fs::read_to_string(&self.log).unwrap();
            let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            let started = lines.into_iter().find(|line| line.to_string().contains("node started"))?;
            Some(started.get("fields").unwrap_or(&started)[field].as_str()?.to_owned())
        })
    }

    /// Waits until the node has logged this text.
    pub(super) fn logs(&self, text: &str) {
        eventually(&format!("the node logs {text:?}"), || fs::read_to_string(&self.log).unwrap().find(text));
    }

    /// Waits until the node has exited with an error that contains these texts.
    pub(super) fn fails(mut self, texts: &[&str]) {
        let status = eventually("the node exits", || self.process.0.try_wait().unwrap());
        let log = fs::read_to_string(&self.log).unwrap();
        assert!(status.code() == Some(1) && texts.iter().all(|text| log.contains(text)), "{status}:\n{log}");
    }

    pub(super) fn stop(mut self) {
        kill(Pid::from_raw(i32::try_from(self.process.0.id()).unwrap()), Signal::SIGTERM).unwrap();
        assert!(self.process.0.wait().unwrap().success());
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            let lines = Vec::from_iter(log.lines());
            eprintln!("--- {}:\n{}", self.log.display(), lines[lines.len().saturating_sub(30)..].join("\n"));
        }
    }
}
