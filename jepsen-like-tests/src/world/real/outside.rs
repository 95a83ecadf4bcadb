//! Fault primitives for the nodes' network, disks, clocks and memory.

use std::fs;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::clock::seconds_of;
use super::disk::Disk;
use super::injection::Injection;
use super::memory::MemoryGroup;
use super::network::{Link, LinkRule, Network, within};
use super::switch::{Delivery, Switch};
use super::tool::run;
use super::{Clock, RealWorld};

/// Time limit for SIGSTOP to take effect. A thread in disk wait stops only after it.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout of a request to a node.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Prometheus's default. A saturated node with one thread needs several seconds.
const METRICS_TIMEOUT: Duration = Duration::from_secs(10);

/// How long RocksDB may refuse writes after space is freed. It checks every 5 s.
const FULL_DISK_RECOVERY: Duration = Duration::from_secs(10);

impl RealWorld {
    /// Applies a rule to links.
    ///
    /// # Errors
    /// If the rules can't be changed.
    pub fn apply_rule(&self, rule: LinkRule, links: &[Link]) -> Result<(), String> {
        self.network()?.apply_rule(rule, links)
    }

    /// Removes a rule from links.
    ///
    /// # Errors
    /// If the rules can't be changed.
    pub fn remove_rule(&self, rule: LinkRule, links: &[Link]) -> Result<(), String> {
        self.network()?.remove_rule(rule, links)
    }

    /// Sets the percentage of packets that lossy links drop.
    ///
    /// # Errors
    /// If the rules can't be changed.
    pub fn lose(&self, percent: u8) -> Result<(), String> {
        self.network()?.lose(percent)
    }

    /// The packets that a rule has dropped so far.
    ///
    /// # Errors
    /// If the rules can't be read.
    pub fn dropped(&self, rule: LinkRule) -> Result<u64, String> {
        self.network()?.dropped(rule)
    }

    /// Starts to delay and duplicate the packets of some links.
    ///
    /// # Errors
    /// If the packet sockets cannot be opened.
    pub fn slow_down(&mut self, links: &[Link], delivery: Delivery, seed: u64) -> Result<(), String> {
        let switch = Switch::start(self.network()?.hub(), links, delivery, seed)?;
        self.network()?.apply_rule(LinkRule::Slow, links)?;
        self.switch = Some(switch);
        Ok(())
    }

    /// Stops delaying packets. Returns how many were delayed, and how many duplicated.
    ///
    /// # Errors
    /// If the rules can't be changed.
    pub fn speed_up(&mut self, links: &[Link]) -> Result<(u64, u64), String> {
        self.network()?.remove_rule(LinkRule::Slow, links)?;
        Ok(self.switch.take().map_or((0, 0), |switch| switch.counts()))
    }

    /// Resets the TCP connections between two hosts, and returns their number.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn reset_connections(&self, a: u64, b: u64) -> Result<usize, String> {
        self.network()?.reset_connections(a, b)
    }

    /// Cuts the power of nodes and their disks at the same moment.
    ///
    /// # Errors
    /// If a disk cannot be shut down.
    pub fn cut_power(&mut self, nodes: &[u64]) -> Result<(), String> {
        // The nodes may exit when their disks stop.
        nodes.iter().for_each(|node| self.allow_exit(*node, true));
        // Freezes the nodes before their disks stop. A sync in progress may then return success, which a machine
        // without power could never report.
        nodes.iter().try_for_each(|node| self.freeze(*node))?;
        let disks = nodes.iter().map(|node| self.disk(*node)).collect::<Result<Vec<&Disk>, String>>()?;
        Disk::cut_power(&disks)?;
        nodes.iter().try_for_each(|node| self.kill(*node).map(drop))
    }

    /// Sends SIGSTOP to a node, and waits until all of its threads have stopped.
    pub(super) fn freeze(&self, node: u64) -> Result<(), String> {
        if !self.signal(node, Signal::SIGSTOP)? {
            return Ok(());
        }
        let deadline = Instant::now() + FREEZE_TIMEOUT;
        while !self.node(node).is_frozen() {
            if Instant::now() > deadline {
                return Err(format!("node {node} doesn't stand still"));
            }
            thread::yield_now();
        }
        Ok(())
    }

    /// Remounts the nodes' disks, and starts the nodes. Returns how many disks needed journal recovery.
    ///
    /// # Errors
    /// If a disk cannot be mounted.
    pub fn restore_power(&mut self, nodes: &[u64]) -> Result<usize, String> {
        let mut cut_off = 0;
        for node in nodes {
            cut_off += usize::from(self.disk(*node)?.come_back()?);
            self.allow_exit(*node, false);
            self.start(*node)?;
        }
        Ok(cut_off)
    }

    /// Fills a node's disk, and returns the bytes that this took.
    ///
    /// # Errors
    /// If there is no such disk.
    pub fn fill_disk(&self, node: u64) -> Result<u64, String> {
        self.disk(node)?.fill()
    }

    /// Frees the space on a disk that was filled.
    ///
    /// # Errors
    /// If the disk was not filled.
    pub fn free_space(&mut self, node: u64) -> Result<(), String> {
        self.disk(node)?.empty()?;
        self.node_mut(node).recovers_from_full_disk_until = Some(Instant::now() + FULL_DISK_RECOVERY);
        Ok(())
    }

    /// Sets a node's wall clock in libfaketime's syntax: `+90` is 90 s ahead, and `+0 x1.5` runs fast.
    ///
    /// # Errors
    /// If the node has no fake clock.
    pub fn set_clock(&self, node: u64, to: &str) -> Result<(), String> {
        let clock: Option<&Clock> = self.node(node).clock.as_ref();
        let clock = clock.ok_or_else(|| format!("node {node} has no clock of its own"))?;
        clock.set(to).map_err(|error| error.to_string())
    }

    /// A node's wall clock in seconds, from the `date` header of a response. `None` if it did not respond.
    #[must_use]
    pub fn time_of(&self, node: u64) -> Option<u64> {
        let answer = self.http_get(node, "/livez")?;
        let date = answer.lines().find_map(|line| line.strip_prefix("date: "))?;
        seconds_of(date)
    }

    /// The number of entries that wait for a repair on a node. `None`: the node did not respond.
    #[must_use]
    pub fn unreadable_entries(&self, node: u64) -> Option<u64> {
        let metrics = self.http_get(node, "/metrics")?;
        metrics.lines().find_map(|line| line.strip_prefix("quorate_unreadable_entries "))?.parse().ok()
    }

    /// The response of a node's metrics listener, with its headers.
    fn http_get(&self, node: u64, path: &str) -> Option<String> {
        let node = self.node(node);
        let timeout = if path == "/metrics" { METRICS_TIMEOUT } else { ANSWER_TIMEOUT };
        let get = || http_get(&node.metrics, path, timeout).map_err(|error| error.to_string());
        match &node.namespace {
            Some(namespace) => within(namespace, get).ok(),
            None => get().ok(),
        }
    }

    /// Limits a node's memory to its current usage plus `above`. `None` removes the limit.
    ///
    /// # Errors
    /// If the node has no cgroup.
    pub fn limit_memory(&self, node: u64, above: Option<u64>) -> Result<(), String> {
        self.memory(node)?.limit(above)
    }

    /// Returns how often a node hit its memory limit, and how often it was OOM-killed.
    ///
    /// # Errors
    /// If the node has no cgroup.
    pub fn memory_failures(&self, node: u64) -> Result<(u64, u64), String> {
        self.memory(node)?.failures()
    }

    /// Starts to fail or delay a node's system calls. Returns false if the node is not running.
    ///
    /// # Errors
    /// If the tracer can't be started.
    pub fn inject(&mut self, node: u64, rules: &[String]) -> Result<bool, String> {
        let Some(pid) = self.pid(node) else { return Ok(false) };
        let record = self.node(node).directory.join("injected");
        let injection = Injection::start(pid, rules, record).map_err(|error| error.to_string())?;
        self.injection = Some(injection);
        Ok(true)
    }

    /// System calls that were tampered with so far.
    #[must_use]
    pub fn injected(&self) -> usize {
        self.injection.as_ref().map_or(0, Injection::count)
    }

    /// Stops failing or delaying system calls.
    pub fn stop_injecting(&mut self) {
        self.injection = None;
    }

    /// A node's data directory.
    #[must_use]
    pub fn data(&self, node: u64) -> PathBuf {
        self.node(node).data()
    }

    /// Copies a node's database, as it is on its disk, to where [`Self::bring_back`] finds it.
    ///
    /// # Errors
    /// If it can't be read or written.
    pub fn quarantine_database(&self, node: u64) -> Result<PathBuf, String> {
        let node = self.node(node);
        let aside = node.directory.join("aside");
        replace(&node.data(), &aside)?;
        Ok(aside)
    }

    /// Replaces a node's database by what was set aside.
    ///
    /// # Errors
    /// If it can't be read or written.
    pub fn bring_back(&self, node: u64) -> Result<(), String> {
        let files = self.node(node);
        replace(&files.directory.join("aside"), &files.data())?;
        self.keep(node)
    }

    /// Syncs a node's disk after its files were changed. Otherwise a power cut could leave a state that no node ever
    /// wrote.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn keep(&self, node: u64) -> Result<(), String> {
        run(&["sync", "--file-system", &self.node(node).data().display().to_string()]).map(drop)
    }

    fn network(&self) -> Result<&Network, String> {
        self.network.as_ref().ok_or_else(|| "the nodes have no network of their own".to_owned())
    }

    fn disk(&self, node: u64) -> Result<&Disk, String> {
        self.node(node).disk.as_ref().ok_or_else(|| format!("node {node} has no disk of its own"))
    }

    fn memory(&self, node: u64) -> Result<&MemoryGroup, String> {
        self.node(node).memory.as_ref().ok_or_else(|| format!("the memory of node {node} isn't counted"))
    }
}

/// Replaces `to` with a copy of `from`. Files that are deleted during the copy are skipped.
fn replace(from: &Path, to: &Path) -> Result<(), String> {
    let copy = || -> std::io::Result<()> {
        if to.exists() {
            fs::remove_dir_all(to)?;
        }
        fs::create_dir_all(to)?;
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            let copied = to.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                replace(&entry.path(), &copied).map_err(std::io::Error::other)?;
            } else if let Err(error) = fs::copy(entry.path(), copied)
                && error.kind() != ErrorKind::NotFound
            {
                return Err(error);
            }
        }
        Ok(())
    };
    copy().map_err(|error| format!("{} to {}: {error}", from.display(), to.display()))
}

fn http_get(address: &str, path: &str, timeout: Duration) -> std::io::Result<String> {
    let address: SocketAddr = address.parse().map_err(std::io::Error::other)?;
    let mut connection = TcpStream::connect_timeout(&address, ANSWER_TIMEOUT)?;
    connection.set_read_timeout(Some(timeout))?;
    connection.write_all(format!("GET {path} HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n").as_bytes())?;
    let mut answer = String::new();
    connection.read_to_string(&mut answer)?;
    Ok(answer)
}
