//! A cluster of real processes, started through `quorate dev`. It has its own `HOME`, which isolates it from the user's
//! clusters and contexts.

use crate::failure::Failure;
use crate::usage::Usage;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_client::{Client, ClusterView, PartitionView};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

/// Time limit for electing the leaders of a thousand new partitions.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(120);

/// A running cluster. Dropping it stops the processes and deletes the data.
#[derive(Debug)]
pub struct Cluster {
    quorate: PathBuf,
    home: TempDir,
    nodes: Vec<Node>,
}

/// A node of a [`Cluster`].
#[derive(Clone, Debug)]
pub struct Node {
    /// The node id.
    pub id: u64,
    /// The client address, `host:port`.
    pub client: String,
}

impl Cluster {
    /// Starts `nodes` processes of the binary and waits until they serve.
    ///
    /// # Errors
    /// Fails with the error of `quorate dev`.
    pub fn start(quorate: &Path, nodes: usize) -> Result<Cluster, Failure> {
        Self::start_with(quorate, nodes, &[])
    }

    /// Like [`Cluster::start`], with further options of `quorate dev`.
    ///
    /// # Errors
    /// Fails with the error of `quorate dev`.
    pub fn start_with(quorate: &Path, nodes: usize, options: &[&str]) -> Result<Cluster, Failure> {
        Self::start_under(&[], quorate, nodes, options)
    }

    /// Like [`Cluster::start_with`], with a program and its arguments that runs `quorate dev` and its children.
    ///
    /// # Errors
    /// Fails with the error of `quorate dev`.
    pub fn start_under(runner: &[&str], quorate: &Path, nodes: usize, options: &[&str]) -> Result<Cluster, Failure> {
        let quorate = std::path::absolute(quorate)?;
        let mut cluster = Cluster { quorate, home: tempfile::tempdir()?, nodes: Vec::new() };
        let count = nodes.to_string();
        let start = ["dev", "--nodes", &count, "--ephemeral", "--detach", "-o", "json"];
        let started = cluster.output(runner, &[&start, options].concat())?;
        let rows = started.first().and_then(|row| row["nodes"].as_array()).cloned().unwrap_or_default();
        let node =
            |row: &Value| Some(Node { id: row["node_id"].as_u64()?, client: row["client"].as_str()?.to_owned() });
        cluster.nodes = rows.iter().filter_map(node).collect();
        match cluster.nodes.len() == nodes {
            true => Ok(cluster),
            false => Err(Failure::new(format!("`quorate dev` told of {} nodes, not {nodes}", cluster.nodes.len()))),
        }
    }

    /// Runs a `quorate` command against the cluster, and returns the objects of its JSON output.
    ///
    /// # Errors
    /// Fails with the command's error output.
    pub fn quorate(&self, arguments: &[&str]) -> Result<Vec<Value>, Failure> {
        self.output(&[], arguments)
    }

    fn output(&self, runner: &[&str], arguments: &[&str]) -> Result<Vec<Value>, Failure> {
        let mut command = self.command(runner, arguments);
        let output = command.output();
        let output = output.map_err(|error| Failure::new(format!("{}: {error}", command.get_program().display())))?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            return Err(Failure::new(format!("`quorate {}`: {}", arguments.join(" "), stderr.trim())));
        }
        let text = String::from_utf8_lossy(&output.stdout);
        Ok(text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect())
    }

    /// The nodes, by id.
    #[must_use]
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Addresses of all nodes.
    #[must_use]
    pub fn servers(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.client.clone()).collect()
    }

    /// Creates a client of all nodes. Needs a tokio runtime.
    ///
    /// # Errors
    /// If `quorate dev` printed a malformed address.
    pub fn client(&self) -> Result<Client, Failure> {
        Ok(Client::builder().servers(self.servers()).build()?)
    }

    /// Returns a node's pid, or `None` if it is not running.
    ///
    /// # Errors
    /// Fails with the error of `quorate dev status`.
    pub fn pid(&self, id: u64) -> Result<Option<i32>, Failure> {
        let rows = self.quorate(&["dev", "status", "-o", "json"])?;
        let row = rows.iter().find(|row| row["node_id"] == id);
        Ok(row.and_then(|row| row["pid"].as_i64()).and_then(|pid| i32::try_from(pid).ok()))
    }

    /// Returns the pids of all nodes.
    ///
    /// # Errors
    /// If a node isn't running.
    pub fn pids(&self) -> Result<Vec<i32>, Failure> {
        let pid = |id: u64| self.pid(id)?.ok_or_else(|| Failure::new(format!("node {id} has ended")));
        self.nodes.iter().map(|node| pid(node.id)).collect()
    }

    /// Returns the data directories of all nodes.
    ///
    /// # Errors
    /// Fails with the error of `quorate dev status`.
    pub fn data_directories(&self) -> Result<Vec<PathBuf>, Failure> {
        let rows = self.quorate(&["dev", "status", "-o", "json"])?;
        let directory = |row: &Value| match row["config"].as_str() {
            Some(config) => Ok(Path::new(config).with_file_name("data")),
            None => Err(Failure::new(format!("`quorate dev status` named no configuration file: {row}"))),
        };
        rows.iter().map(directory).collect()
    }

    /// Returns the processor time that all nodes have used since their start.
    ///
    /// # Errors
    /// If a node isn't running.
    pub fn processor_time(&self) -> Result<Duration, Failure> {
        self.pids()?.into_iter().map(|pid| Ok(Usage::of(pid)?.cpu)).sum()
    }

    /// Sends a signal to a process from [`pid`](Self::pid). It spawns nothing, so the caller can time the signal
    /// exactly.
    ///
    /// # Errors
    /// If there is no such process.
    pub fn signal(&self, pid: i32, signal: Signal) -> Result<(), Failure> {
        kill(Pid::from_raw(pid), signal).map_err(|error| Failure::new(format!("process {pid}: {error}")))
    }

    /// Restarts a node, gracefully if it is running. Returns when it serves requests.
    ///
    /// # Errors
    /// Fails with the error of `quorate dev restart`.
    pub fn restart(&self, id: u64) -> Result<(), Failure> {
        self.quorate(&["dev", "restart", &id.to_string(), "-o", "json"]).map(|_| ())
    }

    /// Waits until every node serves requests and every partition has a leader.
    ///
    /// # Errors
    /// If the cluster is not healthy within a minute.
    pub fn wait_healthy(&self) -> Result<(), Failure> {
        self.quorate(&["--timeout", "60s", "cluster", "health", "--wait", "-o", "json"]).map(|_| ())
    }

    fn command(&self, runner: &[&str], arguments: &[&str]) -> Command {
        let mut words = runner.iter().map(Path::new).chain([self.quorate.as_path()]);
        let mut command = Command::new(words.next().unwrap_or(&self.quorate));
        command.args(words).args(arguments).env_remove("QUORATE_SERVER").env("NO_COLOR", "1");
        command.env("HOME", self.home.path()).env("TMPDIR", self.home.path());
        for variable in ["XDG_CONFIG_HOME", "XDG_STATE_HOME", "XDG_DATA_HOME"] {
            command.env(variable, self.home.path().join(variable));
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }
}

/// No process outlives its cluster.
impl Drop for Cluster {
    fn drop(&mut self) {
        if !self.home.path().join("XDG_STATE_HOME/quorate/dev.json").exists() {
            return;
        }
        let stopped = self.command(&[], &["dev", "stop"]).output();
        if !stopped.is_ok_and(|output| output.status.success()) {
            eprintln!("the cluster could not be stopped");
        }
    }
}

/// Waits until every partition of a topic has a leader, and returns that cluster map.
///
/// # Errors
/// If that takes longer than two minutes.
pub async fn wait_for_leaders(client: &Client, topic: &str) -> Result<Arc<ClusterView>, Failure> {
    wait_for_others_to_lead(client, &[topic.to_owned()], None).await
}

/// Waits until every partition of `topics` has a leader other than `dead`.
pub(crate) async fn wait_for_others_to_lead(
    client: &Client,
    topics: &[String],
    dead: Option<u64>,
) -> Result<Arc<ClusterView>, Failure> {
    let is_led = |partition: &PartitionView| partition.leadership.node.is_some_and(|node| Some(node.get()) != dead);
    let led = |view: &ClusterView| {
        topics.iter().all(|topic| view.topic(topic).is_some_and(|topic| topic.partitions.iter().all(is_led)))
    };
    Ok(client.cluster().wait_for(LEADERS_TIMEOUT, led).await?)
}

/// Describes the binary's version and build profile, for the first line of a report.
///
/// # Errors
/// If the binary can't be run.
pub fn build_of(quorate: &Path) -> Result<String, Failure> {
    let output = Command::new(quorate).arg("--version").stdin(Stdio::null()).output()?;
    let version = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let is_in = |profile: &str| quorate.components().any(|part| part.as_os_str().to_string_lossy().ends_with(profile));
    let profile = match (is_in("release"), is_in("compared")) {
        (true, _) => "release build",
        (_, true) => "release build without link-time optimisation",
        _ if is_in("debug") => "development build: only ratios mean anything",
        _ => "unknown build profile",
    };
    Ok(format!("{version}, {profile}"))
}
