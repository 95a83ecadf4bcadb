//! A run's clock, and a running hash of everything observable. Two simulations of one seed must have the same hash.
//! Runs of real processes use only the clock.
//!
//! The hash covers the history, disk syncs, faults, and each packet's time, kind and addresses. It omits packet bytes,
//! because some headers contain the real date. To find nondeterminism, look at the first line in which two dumps
//! differ.

use std::fmt::{self, Write as _};
use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// Cheap to clone; the clones write the same trace.
#[derive(Clone, Default)]
pub struct Trace {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    /// The start of the run, if it uses real time.
    began: Option<Instant>,
    now_ms: AtomicU64,
    /// Packets that the network dropped, and that it held back.
    dropped: AtomicU64,
    held: AtomicU64,
    written: Mutex<Written>,
}

#[derive(Default)]
struct Written {
    hash: Fnv,
    lines: u64,
    dump: Option<BufWriter<File>>,
}

impl Trace {
    /// An empty trace at time 0.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a trace that reports real time from 0, and hashes nothing.
    #[must_use]
    pub fn in_real_time() -> Self {
        let shared = Shared { began: Some(Instant::now()), ..Shared::default() };
        Self { shared: Arc::new(shared) }
    }

    /// Whether events are hashed.
    #[must_use]
    pub fn is_kept(&self) -> bool {
        self.shared.began.is_none()
    }

    /// Also writes every line to a file.
    ///
    /// # Errors
    /// If the file can't be created.
    pub fn dump_to(&self, path: &Path) -> io::Result<()> {
        self.shared.written.lock().dump = Some(BufWriter::new(File::create(path)?));
        Ok(())
    }

    /// Simulated time, as of the current step, or the real time.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        match self.shared.began {
            Some(began) => u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX),
            None => self.shared.now_ms.load(Ordering::Relaxed),
        }
    }

    /// Sets the simulated time.
    pub fn advance_to(&self, now_ms: u64) {
        self.shared.now_ms.store(now_ms, Ordering::Relaxed);
    }

    /// Adds an event of `node`.
    pub fn note(&self, node: &str, kind: &str, content: &str) {
        if !self.is_kept() {
            return;
        }
        let now_ms = self.now_ms();
        let mut written = self.shared.written.lock();
        written.lines += 1;
        // Hashing cannot fail. A failed write to the dump is reported by `flush`.
        let _ = writeln!(written.hash, "{now_ms} {node} {kind} {content}");
        if let Some(dump) = &mut written.dump {
            let _ = writeln!(dump, "{now_ms} {node} {kind} {content}");
        }
    }

    /// Hash and number of lines so far.
    #[must_use]
    pub fn sum(&self) -> (u64, u64) {
        let written = self.shared.written.lock();
        (written.hash.0, written.lines)
    }

    /// Packets dropped and packets held back so far.
    #[must_use]
    pub fn packets_stopped(&self) -> (u64, u64) {
        (self.shared.dropped.load(Ordering::Relaxed), self.shared.held.load(Ordering::Relaxed))
    }

    /// Writes out what is buffered of the dump.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn flush(&self) -> io::Result<()> {
        self.shared.written.lock().dump.as_mut().map_or(Ok(()), BufWriter::flush)
    }
}

/// Follows the packets: turmoil reports each as a `tracing` event.
impl<S: Subscriber> Layer<S> for Trace {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut packet = Packet { message: String::with_capacity(16), rest: String::with_capacity(96) };
        event.record(&mut packet);
        match packet.message.as_str() {
            "Drop" => _ = self.shared.dropped.fetch_add(1, Ordering::Relaxed),
            "Hold" => _ = self.shared.held.fetch_add(1, Ordering::Relaxed),
            step if step.starts_with("step ") => return,
            _ => {}
        }
        self.note("network", &packet.message, &packet.rest);
    }
}

struct Packet {
    message: String,
    rest: String,
}

impl Visit for Packet {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => _ = write!(self.message, "{value:?}"),
            // The full value contains all bytes of the packet. Its first word is enough.
            "protocol" => _ = write!(FirstChars { out: &mut self.rest, left: 7 }, " {value:?}"),
            name => _ = write!(self.rest, " {name}={value:?}"),
        }
    }
}

/// A writer that fails after a few characters, which cuts the formatting of a long value short.
struct FirstChars<'a> {
    out: &'a mut String,
    left: usize,
}

impl fmt::Write for FirstChars<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for char in text.chars() {
            self.left = self.left.checked_sub(1).ok_or(fmt::Error)?;
            self.out.push(char);
        }
        Ok(())
    }
}

/// Hashes some bytes, as a trace does.
#[must_use]
pub(crate) fn hash(bytes: &[u8]) -> u64 {
    let mut hash = Fnv::default();
    hash.take(bytes);
    hash.0
}

/// FNV-1a, 64 bits.
struct Fnv(u64);

impl Fnv {
    fn take(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}

impl Default for Fnv {
    fn default() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }
}

impl fmt::Write for Fnv {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.take(text.as_bytes());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::Trace;

    #[test]
    fn the_trace_hash_depends_on_time_node_kind_and_content() {
        let sum = |lines: &[(u64, &str, &str, &str)]| {
            let trace = Trace::new();
            for (at, node, kind, content) in lines {
                trace.advance_to(*at);
                trace.note(node, kind, content);
            }
            trace.sum()
        };
        let base = sum(&[(1, "n1", "sync", "3"), (2, "n2", "sync", "4")]);
        assert_eq!(base, sum(&[(1, "n1", "sync", "3"), (2, "n2", "sync", "4")]));
        assert_eq!(base.1, 2);
        for other in [
            [(2, "n1", "sync", "3"), (2, "n2", "sync", "4")],
            [(1, "n2", "sync", "3"), (2, "n2", "sync", "4")],
            [(1, "n1", "read", "3"), (2, "n2", "sync", "4")],
            [(1, "n1", "sync", "4"), (2, "n2", "sync", "4")],
            [(2, "n2", "sync", "4"), (1, "n1", "sync", "3")],
        ] {
            assert_ne!(base.0, sum(&other).0, "{other:?}");
        }
    }
}
