//! A switch in user space, which delays, reorders and duplicates the packets of some links. The bridge drops the same
//! packets, so they take only this path.
//!
//! A packet socket on a bridge port sees a frame before the bridge does. A frame sent on it reaches the host without
//! passing the bridge.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, bind, recv, send, socket};

use super::network::{Link, enter, port};

/// Longest frame.
const FRAME_BYTES: usize = 2_048;

/// Maximum queued packets; further ones are dropped.
const QUEUE_MAX: usize = 20_000;

/// Interval between two polls of the sockets.
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// The delay and duplication of packets.
#[derive(Clone, Copy, Debug)]
pub struct Delivery {
    /// The minimum delay.
    pub delay_ms: u64,
    /// The maximum additional delay.
    pub jitter_ms: u64,
    /// The percentage of packets that are duplicated.
    pub twice_percent: u8,
}

/// Counts of delivered and of duplicated packets.
#[derive(Debug, Default)]
struct Counts {
    delivered: AtomicU64,
    twice: AtomicU64,
}

/// A running switch. Dropping it stops its thread.
pub(super) struct Switch {
    counts: Arc<Counts>,
    stop: Arc<AtomicBool>,
    worker: Option<JoinHandle<()>>,
}

struct Port {
    socket: OwnedFd,
    address: [u8; 4],
}

impl Switch {
    /// Starts to forward the packets of some links, in the bridge's namespace.
    pub(super) fn start(hub: String, links: &[Link], delivery: Delivery, seed: u64) -> Result<Self, String> {
        let mut endpoints: Vec<u64> = links.iter().flat_map(|(from, to)| [*from, *to]).collect();
        endpoints.sort_unstable();
        endpoints.dedup();
        let links: Vec<Link> = links.to_vec();
        let counts = Arc::new(Counts::default());
        let stop = Arc::new(AtomicBool::new(false));
        let (ready, is_ready) = mpsc::channel();
        let counted = Arc::clone(&counts);
        let stopped = Arc::clone(&stop);
        let worker = thread::spawn(move || {
            let ports = enter(&hub)
                .and_then(|()| endpoints.iter().map(|endpoint| Ok((*endpoint, bridge_port(*endpoint)?))).collect());
            match ports {
                Ok(ports) => {
                    let _ = ready.send(Ok(()));
                    work(&ports, &links, delivery, seed, &counted, &stopped);
                }
                Err(error) => _ = ready.send(Err(error)),
            }
        });
        let started = is_ready.recv().unwrap_or_else(|_| Err("the switch panicked".to_owned()));
        let switch = Self { counts, stop, worker: Some(worker) };
        started.map(|()| switch)
    }

    /// Returns the counts of delivered and of duplicated packets.
    pub(super) fn counts(&self) -> (u64, u64) {
        (self.counts.delivered.load(Ordering::Relaxed), self.counts.twice.load(Ordering::Relaxed))
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(worker) = self.worker.take() {
            let _ = worker.join();
        }
    }
}

/// Opens a packet socket on a host's bridge port.
fn bridge_port(endpoint: u64) -> Result<Port, String> {
    let name = port(endpoint);
    let open = || -> Result<OwnedFd, Errno> {
        let opened = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::EthAll)?;
        let ours = |interface: &nix::ifaddrs::InterfaceAddress| interface.interface_name == name;
        let address = getifaddrs()?
            .filter(ours)
            .find_map(|interface| interface.address.filter(|address| address.as_link_addr().is_some()));
        bind(opened.as_raw_fd(), &address.ok_or(Errno::ENODEV)?)?;
        Ok(opened)
    };
    let address = [10, 99, 0, u8::try_from(endpoint).map_err(|error| error.to_string())?];
    open().map(|socket| Port { socket, address }).map_err(|error| format!("cable {name}: {error}"))
}

fn work(
    ports: &BTreeMap<u64, Port>,
    links: &[Link],
    delivery: Delivery,
    seed: u64,
    counts: &Counts,
    stop: &AtomicBool,
) {
    let mut rng = fastrand::Rng::with_seed(seed);
    // Queued packets, by due time.
    let mut active: BinaryHeap<Reverse<(Instant, u64, Vec<u8>)>> = BinaryHeap::new();
    let mut frame = [0; FRAME_BYTES];
    while !stop.load(Ordering::Relaxed) {
        for (endpoint, bridge_port) in ports {
            while let Ok(length) = recv(bridge_port.socket.as_raw_fd(), &mut frame, MsgFlags::MSG_DONTWAIT) {
                let frame = &frame[..length];
                let Some(to) = destination(frame, *endpoint, bridge_port, ports, links) else { continue };
                let copies = if rng.u8(..100) < delivery.twice_percent { 2 } else { 1 };
                counts.twice.fetch_add(copies - 1, Ordering::Relaxed);
                for _ in 0..copies {
                    let after_ms = delivery.delay_ms + rng.u64(0..=delivery.jitter_ms);
                    if active.len() < QUEUE_MAX {
                        let due = Instant::now() + Duration::from_millis(after_ms);
                        active.push(Reverse((due, to, frame.to_vec())));
                    }
                }
            }
        }
        while active.peek().is_some_and(|Reverse((due, ..))| *due <= Instant::now()) {
            let Some(Reverse((_, to, frame))) = active.pop() else { break };
            // A failed send is ordinary packet loss.
            let sent =
                ports.get(&to).map(|bridge_port| send(bridge_port.socket.as_raw_fd(), &frame, MsgFlags::MSG_DONTWAIT));
            counts.delivered.fetch_add(u64::from(sent.is_some_and(|sent| sent.is_ok())), Ordering::Relaxed);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the destination host of an incoming IPv4 frame, if its link is delayed.
fn destination(
    frame: &[u8],
    endpoint: u64,
    bridge_port: &Port,
    ports: &BTreeMap<u64, Port>,
    links: &[Link],
) -> Option<u64> {
    let kind = frame.get(12..14)?;
    let from = frame.get(26..30)?;
    let to = frame.get(30..34)?;
    // The socket also sees outgoing frames.
    if kind != [0x08, 0x00] || from != bridge_port.address {
        return None;
    }
    let (to, _) = ports.iter().find(|(_, other)| to == other.address)?;
    links.contains(&(endpoint, *to)).then_some(*to)
}
