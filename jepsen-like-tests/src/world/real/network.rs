//! A network of namespaces: one per node and one for all clients, joined by a bridge in a namespace of its own, the
//! hub. nftables rules on the bridge filter each direction of each pair.
//!
//! ```text
//! n1 eth0 ──┐
//! n2 eth0 ──┼── bridge, rules       10.99.0.N is node N
//! n3 eth0 ──┤   in the hub          10.99.0.100 are the clients
//! c  eth0 ──┘
//! ```

use std::fs::File;
use std::thread;

use nix::sched::{CloneFlags, setns};

use super::tool::{self, run};

/// The host number of all clients.
pub const CLIENTS: u64 = 100;

/// One direction between two hosts: (from, to).
pub type Link = (u64, u64);

/// Packets of links in the set `cut` are dropped, and those in `lossy` with a probability. Those in `slow` are dropped
/// because `switch` delivers them instead.
const RULES: &str = "table bridge chaos {
    set cut { type ipv4_addr . ipv4_addr; }
    set lossy { type ipv4_addr . ipv4_addr; }
    set slow { type ipv4_addr . ipv4_addr; }
    counter cut {}
    counter lossy {}
    counter slow {}
    chain loss {}
    chain links {
        type filter hook forward priority 0; policy accept;
        ip saddr . ip daddr @cut counter name cut drop
        ip saddr . ip daddr @slow counter name slow drop
        jump loss
    }
}";

/// A rule for the packets of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkRule {
    /// All are dropped.
    Cut,
    /// Some are dropped.
    Lossy,
    /// The switch in user space delivers them late.
    Slow,
}

impl LinkRule {
    fn set(self) -> &'static str {
        match self {
            Self::Cut => "cut",
            Self::Lossy => "lossy",
            Self::Slow => "slow",
        }
    }
}

/// The namespaces. Dropping this deletes them.
pub(super) struct Network {
    prefix: String,
    endpoints: Vec<u64>,
}

impl Network {
    /// Creates the namespaces of the nodes and the clients.
    pub(super) fn new(prefix: &str, nodes: &[u64]) -> Result<Self, String> {
        let endpoints = nodes.iter().copied().chain([CLIENTS]).collect();
        let network = Self { prefix: prefix.to_owned(), endpoints };
        let hub = network.hub();
        run(&["ip", "netns", "add", &hub])?;
        run(&["ip", "-n", &hub, "link", "add", "bridge", "type", "bridge"])?;
        run(&["ip", "-n", &hub, "link", "set", "bridge", "up"])?;
        for endpoint in &network.endpoints {
            network.join(*endpoint)?;
        }
        run(&["ip", "netns", "exec", &hub, "nft", RULES])?;
        Ok(network)
    }

    fn join(&self, endpoint: u64) -> Result<(), String> {
        let hub = self.hub();
        let own = self.namespace(endpoint);
        let port = port(endpoint);
        run(&["ip", "netns", "add", &own])?;
        run(&["ip", "-n", &own, "link", "set", "lo", "up"])?;
        run(&["ip", "-n", &hub, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &own])?;
        run(&["ip", "-n", &hub, "link", "set", &port, "master", "bridge", "up"])?;
        run(&["ip", "-n", &own, "address", "add", &format!("{}/24", address(endpoint)), "dev", "eth0"])?;
        // Turns offloading off, because the switch needs frames of normal size with valid checksums.
        if tool::is_installed("ethtool") {
            let off = ["tx", "off", "tso", "off", "gso", "off", "gro", "off"];
            run(&[["ip", "netns", "exec", &own, "ethtool", "-K", "eth0"].as_slice(), &off].concat())?;
        }
        run(&["ip", "-n", &own, "link", "set", "eth0", "up"]).map(drop)
    }

    /// The name of a host's namespace.
    pub(super) fn namespace(&self, endpoint: u64) -> String {
        format!("{}-{}", self.prefix, port(endpoint))
    }

    /// Name of the namespace of the bridge.
    pub(super) fn hub(&self) -> String {
        format!("{}-hub", self.prefix)
    }

    /// Applies a rule to links.
    pub(super) fn apply_rule(&self, rule: LinkRule, links: &[Link]) -> Result<(), String> {
        self.change("add", rule, links)
    }

    /// Removes a rule from links.
    pub(super) fn remove_rule(&self, rule: LinkRule, links: &[Link]) -> Result<(), String> {
        self.change("delete", rule, links)
    }

    fn change(&self, verb: &str, rule: LinkRule, links: &[Link]) -> Result<(), String> {
        let pairs: Vec<String> =
            links.iter().map(|(from, to)| format!("{} . {}", address(*from), address(*to))).collect();
        let line = format!("{verb} element bridge chaos {} {{ {} }}", rule.set(), pairs.join(", "));
        if pairs.is_empty() { Ok(()) } else { self.nft(&line).map(drop) }
    }

    /// Sets the percentage of packets that lossy links drop.
    pub(super) fn lose(&self, percent: u8) -> Result<(), String> {
        self.nft(&format!(
            "flush chain bridge chaos loss; add rule bridge chaos loss ip saddr . ip daddr @lossy \
             numgen random mod 100 < {percent} counter name lossy drop"
        ))
        .map(drop)
    }

    /// The packets that a rule has dropped so far.
    pub(super) fn dropped(&self, rule: LinkRule) -> Result<u64, String> {
        let counter = self.nft(&format!("list counter bridge chaos {}", rule.set()))?;
        let packets = counter.split_whitespace().skip_while(|word| *word != "packets").nth(1);
        packets.and_then(|packets| packets.parse().ok()).ok_or_else(|| format!("no packets in {counter:?}"))
    }

    /// Resets the TCP connections between two hosts, and returns their number.
    pub(super) fn reset_connections(&self, a: u64, b: u64) -> Result<usize, String> {
        let from = self.namespace(a);
        let to = address(b);
        let killed = run(&["ip", "netns", "exec", &from, "ss", "-K", "-H", "-t", "-n", "dst", &to])?;
        Ok(killed.lines().filter(|line| !line.trim().is_empty()).count())
    }

    fn nft(&self, line: &str) -> Result<String, String> {
        run(&["ip", "netns", "exec", &self.hub(), "nft", line])
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for namespace in self.endpoints.iter().map(|endpoint| self.namespace(*endpoint)).chain([self.hub()]) {
            let _ = run(&["ip", "netns", "del", &namespace]);
        }
    }
}

/// The name of a host's interface at the bridge, which is also the suffix of its namespace.
pub(super) fn port(endpoint: u64) -> String {
    if endpoint == CLIENTS { "c".to_owned() } else { format!("n{endpoint}") }
}

/// A host's IP address.
pub(super) fn address(endpoint: u64) -> String {
    format!("10.99.0.{endpoint}")
}

/// Moves the calling thread into a network namespace permanently.
pub(super) fn enter(namespace: &str) -> Result<(), String> {
    let path = format!("/run/netns/{namespace}");
    let file = File::open(&path).map_err(|error| format!("{path}: {error}"))?;
    setns(file, CloneFlags::CLONE_NEWNET).map_err(|error| format!("{path}: {error}"))
}

/// Runs `work` on a new thread in a network namespace.
pub(super) fn within<T: Send>(namespace: &str, work: impl FnOnce() -> Result<T, String> + Send) -> Result<T, String> {
    thread::scope(|scope| {
        let worker = scope.spawn(|| enter(namespace).and_then(|()| work()));
        worker.join().unwrap_or_else(|_| Err("a thread panicked".to_owned()))
    })
}
