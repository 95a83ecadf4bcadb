//! Keeps the ports of the tests' clusters apart.

use std::ops::Range;
use std::sync::LazyLock;

use parking_lot::Mutex;

/// The ports that this program may use. They lie below Linux's ephemeral range. `cargo xtask test` gives each running
/// test its own range.
static PORTS: LazyLock<Range<u16>> = LazyLock::new(|| {
    let range = std::env::var("QUORATE_TEST_PORTS").unwrap_or_else(|_| "10000..20000".to_owned());
    let (first, end) = range.split_once("..").expect("FIRST..END");
    first.parse().expect("a port")..end.parse().expect("a port")
});

/// Enough for nine nodes, and a few ports that other programs use.
const PORTS_PER_CLUSTER: u16 = 32;

/// The first port of the next cluster. It starts at a random port, because several test programs may run at once.
static NEXT_PORT: LazyLock<Mutex<u16>> = LazyLock::new(|| Mutex::new(fastrand::u16(PORTS.clone())));

/// Returns the first port of a new cluster. Ports are taken in order, because a random port could belong to another
/// cluster's killed node, which needs it again when it restarts.
pub(crate) fn first_port() -> u16 {
    let mut next = NEXT_PORT.lock();
    let first = if *next + PORTS_PER_CLUSTER > PORTS.end { PORTS.start } else { *next };
    *next = first + PORTS_PER_CLUSTER;
    first
}
