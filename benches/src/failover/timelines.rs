//! Records when one client gets an acknowledgement or a delivery from each partition.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The arrival of an acknowledgement or a delivery.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    /// When its message was to be published.
    due: Instant,
    at: Instant,
}

/// A partition's availability since a given moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Seen {
    /// The longest time between two consecutive arrivals, of which the second came after the moment.
    pub(super) gap: Duration,
    /// From the moment to the first arrival for a message that was due after it.
    pub(super) recovered: Duration,
}

/// The arrivals of each partition at one client.
pub(super) struct Timelines {
    /// The client's name in the results.
    pub(super) client: &'static str,
    arrivals: Vec<Mutex<Vec<Arrival>>>,
}

impl Timelines {
    pub(super) fn new(client: &'static str, partitions: u32) -> Self {
        Self { client, arrivals: (0..partitions).map(|_| Mutex::default()).collect() }
    }

    pub(super) fn record(&self, partition: u32, due: Instant) {
        self.arrivals[partition as usize].lock().push(Arrival { due, at: Instant::now() });
    }

    /// Forgets the arrivals so far.
    pub(super) fn forget(&self) {
        self.arrivals.iter().for_each(|arrivals| arrivals.lock().clear());
    }

    /// Partitions without an arrival for a message that was due after this moment.
    pub(super) fn silent_since(&self, moment: Instant) -> Vec<usize> {
        let is_silent = |arrivals: &Mutex<Vec<Arrival>>| !arrivals.lock().iter().any(|arrival| arrival.due >= moment);
        let silent = self.arrivals.iter().enumerate().filter(|(_, arrivals)| is_silent(arrivals));
        silent.map(|(partition, _)| partition).collect()
    }

    /// Returns each partition's availability since `moment`.
    pub(super) fn seen_since(&self, moment: Instant) -> Vec<Seen> {
        self.arrivals.iter().map(|arrivals| seen(&arrivals.lock(), moment)).collect()
    }
}

fn seen(arrivals: &[Arrival], moment: Instant) -> Seen {
    let mut times: Vec<Instant> = arrivals.iter().map(|arrival| arrival.at).collect();
    times.sort_unstable();
    let gaps = times.windows(2).filter(|pair| pair[1] >= moment).map(|pair| pair[1] - pair[0]);
    let after = arrivals.iter().filter(|arrival| arrival.due >= moment).map(|arrival| arrival.at).min();
    Seen { gap: gaps.max().unwrap_or_default(), recovered: after.map_or(Duration::MAX, |at| at - moment) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ack_gap_and_recovery_time_are_measured_around_the_fault() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let beat = |due, acknowledged| Arrival { due: at(due), at: at(acknowledged) };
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
