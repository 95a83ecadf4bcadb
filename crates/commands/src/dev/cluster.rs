//! The processes of the development cluster, kept in a state file between commands.

use super::layout::{self, NodeLayout};
use super::process::{ProcessIdentity, ProcessState};
use crate::directories;
use crate::failure::Failure;
use crate::terminal::notice;
use nix::sys::signal::Signal;
use quorate_client::Reason;
use serde::{Deserialize, Serialize};
use std::env;
use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// Time for a node to transfer its leaderships and stop, before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The cluster that `quorate dev` started last on behalf of this user.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct DevCluster {
    #[serde(rename = "folder")]
    pub(crate) directory: PathBuf,
    /// Whether the directory is deleted when the cluster stops.
    pub(crate) ephemeral: bool,
    /// The previously selected context, which is selected again when the cluster stops.
    pub(crate) previous_context: Option<String>,
    pub(crate) nodes: Vec<DevNode>,
    /// The process that runs the demo shop, if the cluster was started with `--detach --demo`.
    pub(crate) demo: Option<ProcessIdentity>,
}

/// A node's addresses, directory and process.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct DevNode {
    pub(crate) id: u64,
    /// The address on which the node listens for clients.
    pub(crate) client: String,
    /// The address that the node tells clients in place of `client`, from `--advertise`.
    pub(crate) advertised: Option<String>,
    pub(crate) peer: String,
    pub(crate) metrics: String,
    #[serde(rename = "folder")]
    pub(crate) directory: PathBuf,
    process: Option<ProcessIdentity>,
}

/// A file lock that serialises commands which start or stop processes.
pub(crate) struct DevLock(#[expect(dead_code, reason = "closing the file gives the lock back")] File);

impl DevLock {
    pub(crate) fn take() -> Result<DevLock, Failure> {
        let path = directories::dev_state_file()?.with_extension("lock");
        let lock = || {
            fs::create_dir_all(path.parent().unwrap_or(Path::new(".")))?;
            let file = File::options().create(true).truncate(false).write(true).open(&path)?;
            file.lock()?;
            Ok(DevLock(file))
        };
        lock().map_err(|error: io::Error| Failure::new(format!("{} can't be locked: {error}", path.display())))
    }
}

impl DevCluster {
    /// Loads the state file; fails if there is none.
    pub(crate) fn running() -> Result<DevCluster, Failure> {
        let none = || Failure::new("no development cluster is running").advise("`quorate dev` starts one");
        DevCluster::load()?.ok_or_else(none)
    }

    /// Loads the state file, without checking that its processes still run.
    pub(crate) fn load() -> Result<Option<DevCluster>, Failure> {
        let path = directories::dev_state_file()?;
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Failure::new(format!("{} can't be read: {error}", path.display()))),
        };
        serde_json::from_str(&text).map(Some).map_err(|error| {
            Failure::new(format!("{}: {error}", path.display()))
                .advise("stop the server processes yourself, and delete the file")
        })
    }

    pub(crate) fn save(&self) -> Result<(), Failure> {
        let text = serde_json::to_string_pretty(self).map_err(|error| Failure::new(error.to_string()))?;
        directories::replace_file(&directories::dev_state_file()?, &text)
    }

    /// Fails unless `--data` names this cluster's directory, so that a command never acts on another cluster.
    pub(crate) fn check_directory(&self, given: &Path) -> Result<(), Failure> {
        // The directory may have been deleted while its nodes run.
        let resolve = |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path));
        if resolve(given)? == resolve(&self.directory)? {
            return Ok(());
        }
        Err(Failure::new(format!("no development cluster is running in {}", given.display()))
            .advise(format!("the running one is in {}; omit --data to use it", self.directory.display())))
    }

    pub(crate) fn node(&self, id: u64) -> Result<&DevNode, Failure> {
        self.position(id).map(|position| &self.nodes[position])
    }

    pub(crate) fn client_addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.client.clone()).collect()
    }

    /// The addresses for the user's clients, which are the proxy's with `--advertise`.
    pub(crate) fn public_addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.public_address().to_owned()).collect()
    }

    /// Sets the addresses that the nodes advertise from their next start. An empty list changes nothing.
    pub(crate) fn advertise(&mut self, addresses: &[String]) {
        for (node, address) in self.nodes.iter_mut().zip(addresses) {
            node.advertised = (*address != node.client).then(|| address.clone());
        }
    }

    pub(crate) fn any_process(&self) -> bool {
        self.nodes.iter().any(|node| node.state() != ProcessState::Gone)
    }

    /// Whether more than half of the nodes have a process that isn't paused.
    pub(crate) fn majority_runs(&self) -> bool {
        2 * self.nodes.iter().filter(|node| node.state() == ProcessState::Running).count() > self.nodes.len()
    }

    /// Starts a node's process, and saves the state file.
    pub(crate) fn start(&mut self, id: u64) -> Result<(), Failure> {
        let position = self.position(id)?;
        self.nodes[position].start()?;
        self.save()
    }

    /// Starts the demo in the background.
    pub(crate) fn start_demo(&mut self) -> Result<(), Failure> {
        let log = File::create(self.directory.join("demo.log"))?;
        let mut command = Command::new(env::current_exe()?);
        command.args(["dev", "demo"]).process_group(0).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.demo = Some(ProcessIdentity::of(command.spawn()?.id())?);
        self.save()
    }

    pub(crate) fn stop_demo(&self) -> io::Result<()> {
        self.demo.iter().try_for_each(|demo| demo.signal(Signal::SIGKILL).map(drop))
    }

    /// Stops all processes in parallel.
    pub(crate) async fn stop(&self) -> Result<(), Failure> {
        self.stop_demo()?;
        for node in &self.nodes {
            node.ask_to_stop()?;
        }
        for node in &self.nodes {
            node.wait_until_stopped().await?;
        }
        Ok(())
    }

    /// Forgets the nodes that exited because they were removed from the cluster, and marks their directories so that
    /// they aren't started again. Returns whether there were any.
    pub(crate) fn retire_removed(&mut self) -> Result<bool, Failure> {
        let (removed, left): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.nodes).into_iter().partition(DevNode::was_removed);
        self.nodes = left;
        removed.iter().try_for_each(|node| layout::retire(&node.directory))?;
        self.save()?;
        Ok(!removed.is_empty())
    }

    /// Deletes the data of an ephemeral cluster.
    pub(crate) fn remove_ephemeral_directory(&self) -> Result<(), Failure> {
        if self.ephemeral && self.directory.exists() {
            fs::remove_dir_all(&self.directory)
                .map_err(|error| Failure::new(format!("{} can't be removed: {error}", self.directory.display())))?;
        }
        Ok(())
    }

    /// Deletes the state file.
    pub(crate) fn forget(&self) -> Result<(), Failure> {
        match fs::remove_file(directories::dev_state_file()?) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn position(&self, id: u64) -> Result<usize, Failure> {
        self.nodes.iter().position(|node| node.id == id).ok_or_else(|| {
            let ids: Vec<String> = self.nodes.iter().map(|node| node.id.to_string()).collect();
            Failure::new(format!("there is no node {id}")).advise(format!("choose one of {}", ids.join(", ")))
        })
    }
}

impl DevNode {
    pub(crate) fn new(layout: NodeLayout) -> DevNode {
        let NodeLayout { id, directory, client, peer, metrics } = layout;
        DevNode { id, client, advertised: None, peer, metrics, directory, process: None }
    }

    /// The node's address in the cluster map.
    pub(crate) fn public_address(&self) -> &str {
        self.advertised.as_deref().unwrap_or(&self.client)
    }

    pub(crate) fn pid(&self) -> Option<i32> {
        self.process.as_ref().filter(|process| process.state() != ProcessState::Gone).map(|process| process.pid)
    }

    pub(crate) fn state(&self) -> ProcessState {
        self.process.as_ref().map_or(ProcessState::Gone, ProcessIdentity::state)
    }

    pub(crate) fn config(&self) -> PathBuf {
        self.directory.join("config.toml")
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.directory.join("server.log")
    }

    /// Whether the node exited because it was removed from the cluster.
    pub(crate) fn was_removed(&self) -> bool {
        self.state() == ProcessState::Gone && self.log_tail().contains(Reason::NodeRemoved.as_str())
    }

    /// Returns the last ten lines of the node's log.
    pub(crate) fn log_tail(&self) -> String {
        let text = fs::read(self.log()).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(10)..].join("\n")
    }

    /// Sends a signal to the node's process.
    pub(crate) fn signal(&self, signal: Signal) -> Result<(), Failure> {
        let sent = self.process.as_ref().map_or(Ok(false), |process| process.signal(signal));
        match sent {
            Ok(true) => Ok(()),
            Ok(false) => Err(Failure::new(format!("node {} isn't running", self.id))
                .advise(format!("`quorate dev restart {}` starts it again", self.id))),
            Err(error) => Err(Failure::new(format!("node {} can't be signalled: {error}", self.id))),
        }
    }

    /// Waits until a signal has killed or paused the process. On a busy machine, it can still answer until then.
    pub(crate) async fn wait_for_effect(&self, signal: Signal) -> Result<(), Failure> {
        let state = match signal {
            Signal::SIGKILL => ProcessState::Gone,
            Signal::SIGSTOP => ProcessState::Paused,
            _ => return Ok(()),
        };
        match &self.process {
            Some(process) if !process.reaches(state, STOP_TIMEOUT).await => {
                Err(Failure::new(format!("node {} (process {}) is still running after {signal}", self.id, process.pid)))
            }
            _ => Ok(()),
        }
    }

    /// Sends SIGTERM, if the process runs.
    pub(crate) fn ask_to_stop(&self) -> Result<(), Failure> {
        if let Some(process) = &self.process {
            process.signal(Signal::SIGTERM)?;
            // A paused process handles SIGTERM only after it is resumed.
            process.signal(Signal::SIGCONT)?;
        }
        Ok(())
    }

    /// Waits for the process to exit, and kills it after a timeout.
    pub(crate) async fn wait_until_stopped(&self) -> Result<(), Failure> {
        let Some(process) = &self.process else { return Ok(()) };
        if process.reaches(ProcessState::Gone, STOP_TIMEOUT).await {
            return Ok(());
        }
        notice!("node {} has not stopped within {} s and is killed", self.id, STOP_TIMEOUT.as_secs());
        process.signal(Signal::SIGKILL)?;
        self.wait_for_effect(Signal::SIGKILL).await
    }

    fn start(&mut self) -> Result<(), Failure> {
        let spawn = || {
            let log = File::options().create(true).append(true).open(self.log())?;
            let mut command = Command::new(env::current_exe()?);
            command.arg("server").arg("--config").arg(self.config());
            if let Some(address) = &self.advertised {
                command.arg("--set").arg(format!("node.client_address={address}"));
            }
            // `QUORATE_*` variables are meant for the command line or for one node, and must not reach all nodes.
            let ours =
                env::vars_os().map(|(name, _)| name).filter(|name| name.to_string_lossy().starts_with("QUORATE_"));
            // Only `QUORATE_SABOTAGE` is passed on to the nodes, because it selects the planted bug of a test build.
            ours.filter(|name| name != "QUORATE_SABOTAGE").for_each(|name| _ = command.env_remove(name));
            command.env("NO_COLOR", "1");
            // A separate process group: Ctrl-C reaches only the foreground command, which then stops the nodes cleanly.
            command.process_group(0);
            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
            ProcessIdentity::of(command.spawn()?.id())
        };
        let process = spawn();
        let process =
            process.map_err(|error: io::Error| Failure::new(format!("node {} can't be started: {error}", self.id)))?;
        self.process = Some(process);
        Ok(())
    }
}
