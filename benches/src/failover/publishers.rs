//! Publishes to every partition at a fixed rate, and records the time of each acknowledgement.

use super::timelines::Timelines;
use crate::failure::Failure;
use futures::stream::{FuturesUnordered, StreamExt};
use quorate_client::{Client, Message, PublishError, Publisher};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep_until;

/// Payload of each message.
const MESSAGE_BYTES: usize = 256;

/// The moment from which payloads count their times.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The publishers, running until [`Publishers::stop`].
pub(super) struct Publishers {
    shared: Arc<Shared>,
    publishers: JoinSet<()>,
}

struct Shared {
    acks: Arc<Timelines>,
    /// Counts of unacknowledged messages, by error.
    errors: Mutex<BTreeMap<String, u64>>,
    stop: AtomicBool,
}

impl Publishers {
    /// Starts the publishers, staggered over one interval.
    pub(super) async fn start(
        client: &Client,
        topic: &str,
        partitions: u32,
        rate: u32,
        acks: Arc<Timelines>,
    ) -> Result<Publishers, Failure> {
        let publisher = client.publisher(topic).batch_records(1).linger(Duration::ZERO).build().await?;
        let shared = Arc::new(Shared { acks, errors: Mutex::default(), stop: AtomicBool::new(false) });
        let interval = Duration::from_secs(1) / rate;
        LazyLock::force(&ORIGIN);
        let start = Instant::now();
        let mut publishers = JoinSet::new();
        for partition in 0..partitions {
            let first = start + interval * partition / partitions;
            publishers.spawn(beat(publisher.clone(), partition, first, interval, Arc::clone(&shared)));
        }
        Ok(Publishers { shared, publishers })
    }

    /// Stops the publishers. Returns the counts of unacknowledged messages by error, if there were any.
    pub(super) async fn stop(mut self) -> Option<String> {
        self.shared.stop.store(true, Ordering::Relaxed);
        while self.publishers.join_next().await.is_some() {}
        let errors = self.shared.errors.lock();
        let rows: Vec<String> = errors.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
        (!rows.is_empty()).then(|| rows.join(", "))
    }
}

async fn beat(publisher: Publisher, partition: u32, first: Instant, interval: Duration, shared: Arc<Shared>) {
    let mut pending = FuturesUnordered::new();
    let mut due = first;
    let is_open = || !shared.stop.load(Ordering::Relaxed);
    while is_open() || !pending.is_empty() {
        tokio::select! {
            Some((due, outcome)) = pending.next(), if !pending.is_empty() => match outcome {
                Ok(_) => shared.acks.record(partition, due),
                Err(error) => shared.failed(&error),
            },
            () = sleep_until(due.into()), if is_open() => {
                let message = Message::new(payload(due)).partition(partition);
                let publisher = publisher.clone();
                pending.push(async move { (due, publisher.publish(message).await) });
                due += interval;
            }
        }
    }
}

impl Shared {
    fn failed(&self, error: &PublishError) {
        let certainty = if error.is_unknown() { "unknown" } else { "failed" };
        *self.errors.lock().entry(format!("{certainty} {}", error.reason())).or_default() += 1;
    }
}

/// A message that holds the time at which it is due.
fn payload(due: Instant) -> Vec<u8> {
    let mut payload = vec![b'x'; MESSAGE_BYTES];
    payload[..8].copy_from_slice(&(due - *ORIGIN).as_secs_f64().to_le_bytes());
    payload
}

/// The time at which the message with this payload was due.
pub(super) fn due_time(payload: &[u8]) -> Instant {
    *ORIGIN + Duration::from_secs_f64(payload.first_chunk().map_or(0.0, |bytes| f64::from_le_bytes(*bytes)))
}
