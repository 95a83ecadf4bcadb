//! Publishes to every partition at a fixed rate, and records the time of each acknowledgement.

use crate::failure::Failure;
use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use quorate_client::{Client, Message, PublishError, Publisher};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep_until;

/// Payload of each message.
const MESSAGE_BYTES: usize = 256;

/// An acknowledgement.
#[derive(Clone, Copy, Debug)]
struct Ack {
    due: Instant,
    at: Instant,
}

/// A partition's availability since a given moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Seen {
    /// The longest time between two consecutive acknowledgements, of which the second came after the moment.
    pub(super) gap: Duration,
    /// From the moment to the first acknowledgement of a message that was due after it.
    pub(super) recovered: Duration,
}

/// The publishers, running until [`Publishers::stop`].
pub(super) struct Publishers {
    shared: Arc<Shared>,
    publishers: JoinSet<()>,
}

struct Shared {
    /// The acknowledgements of each partition, in order of arrival.
    acks: Vec<Mutex<Vec<Ack>>>,
    /// Counts of unacknowledged messages, by error.
    errors: Mutex<BTreeMap<String, u64>>,
    stop: AtomicBool,
}

impl Publishers {
    /// Starts the publishers, staggered over one interval.
    pub(super) async fn start(client: &Client, topic: &str, partitions: u32, rate: u32) -> Result<Publishers, Failure> {
        let publisher = client.publisher(topic).batch_records(1).linger(Duration::ZERO).build().await?;
        let shared = Arc::new(Shared {
            acks: (0..partitions).map(|_| Mutex::default()).collect(),
            errors: Mutex::default(),
            stop: AtomicBool::new(false),
        });
        let interval = Duration::from_secs(1) / rate;
        let start = Instant::now();
        let mut publishers = JoinSet::new();
        for partition in 0..partitions {
            let first = start + interval * partition / partitions;
            publishers.spawn(beat(publisher.clone(), partition, first, interval, Arc::clone(&shared)));
        }
        Ok(Publishers { shared, publishers })
    }

    /// Forgets what was acknowledged so far.
    pub(super) fn forget(&self) {
        self.shared.acks.iter().for_each(|acks| acks.lock().clear());
    }

    /// Partitions that have acknowledged no message that was due after this moment.
    pub(super) fn silent_since(&self, moment: Instant) -> Vec<usize> {
        let is_silent = |acks: &Mutex<Vec<Ack>>| !acks.lock().iter().any(|beat| beat.due >= moment);
        let silent = self.shared.acks.iter().enumerate().filter(|(_, acks)| is_silent(acks));
        silent.map(|(partition, _)| partition).collect()
    }

    /// Returns each partition's availability since `moment`.
    pub(super) fn seen_since(&self, moment: Instant) -> Vec<Seen> {
        self.shared.acks.iter().map(|acks| seen(&acks.lock(), moment)).collect()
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
    let payload = Bytes::from(vec![b'x'; MESSAGE_BYTES]);
    let mut pending = FuturesUnordered::new();
    let mut due = first;
    let is_open = || !shared.stop.load(Ordering::Relaxed);
    while is_open() || !pending.is_empty() {
        tokio::select! {
            Some((due, outcome)) = pending.next(), if !pending.is_empty() => match outcome {
                Ok(_) => shared.acks[partition as usize].lock().push(Ack { due, at: Instant::now() }),
                Err(error) => shared.failed(&error),
            },
            () = sleep_until(due.into()), if is_open() => {
                let message = Message::new(payload.clone()).partition(partition);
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

fn seen(acks: &[Ack], moment: Instant) -> Seen {
    let mut times: Vec<Instant> = acks.iter().map(|beat| beat.at).collect();
    times.sort_unstable();
    let gaps = times.windows(2).filter(|pair| pair[1] >= moment).map(|pair| pair[1] - pair[0]);
    let after = acks.iter().filter(|beat| beat.due >= moment).map(|beat| beat.at).min();
    Seen { gap: gaps.max().unwrap_or_default(), recovered: after.map_or(Duration::MAX, |at| at - moment) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ack_gap_and_recovery_time_are_measured_around_the_fault() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let beat = |due, acknowledged| Ack { due: at(due), at: at(acknowledged) };
        // The gap of 400 ms before the moment does not count. The ack at 1160 ends the gap, but is no recovery, because
        // its message was due before the moment.
        let acks =
            [beat(500, 501), beat(900, 901), beat(950, 951), beat(990, 1160), beat(1050, 1300), beat(1100, 1301)];
        let seen = seen(&acks, at(1000));
        assert_eq!(seen, Seen { gap: Duration::from_millis(209), recovered: Duration::from_millis(300) });
    }

    #[test]
    fn recovery_time_is_infinite_if_nothing_is_acknowledged() {
        let start = Instant::now();
        assert_eq!(seen(&[], start).recovered, Duration::MAX);
    }
}
