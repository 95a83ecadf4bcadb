//! Keeps the queues before the disk and the peers short while a light publisher shares the node with a heavy one
//! (docs/design/limits.md).
//!
//! A heavy publisher then gets a *window*, which limits its bytes in flight to a little more than its best rate needs
//! at its best latency. More bytes would only wait in those queues, in front of the light publisher's batches.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_model::access::Caller as Identity;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// The smallest window. A publisher counts as light as long as its bytes in flight stay below this size.
const WINDOW_BYTES_MIN: usize = 64 << 10;

/// The window, in percent of the best rate times the best latency.
const WINDOW_PERCENT: u128 = 150;

/// The shortest time over which a rate and a mean latency are measured.
const SAMPLE_TIME: Duration = Duration::from_millis(50);

/// How long a publisher counts as active after its last batch, and as heavy after it has filled the smallest window.
const REMEMBERED_FOR: Duration = Duration::from_secs(1);

/// How long the best rate and latency are kept. Then the window starts again at its minimum.
const MEASURED_FOR: Duration = Duration::from_secs(10);

/// A light publisher is delayed if a batch takes this many times as long as its fastest one, and [`DELAY_MIN`] longer.
const DELAY_FACTOR: u32 = 4;
const DELAY_MIN: Duration = Duration::from_millis(5);

/// How long all windows stay at their minimum after a light publisher was delayed, unless a faster answer follows.
const DELAYED_FOR: Duration = Duration::from_millis(100);

/// A waiter that finds room in the window gets a *turn*, which keeps the next waiter back until its batch begins. If no
/// batch follows, the turn ends after this time.
const TURN_TIME: Duration = Duration::from_millis(10);

/// After this time without an answer, a publisher isn't paced until its batches in flight have ended: a stalled
/// partition must not stop the others.
const STALLED_AFTER: Duration = Duration::from_millis(250);

/// The longest time for which one batch waits for room in its publisher's window.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The unit of fairness: an identified caller, or else a connection.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Publisher {
    Caller(Identity),
    Connection(u64),
}

/// Tracks the publishers of this node, and makes heavy ones wait for room in their windows.
#[derive(Default)]
pub(crate) struct Pacing {
    /// Whether both a light and a heavy publisher are active.
    is_active: AtomicBool,
    state: Mutex<State>,
    delayed_at: DelayedAt,
}

/// When the last answer to a light publisher came, if it was delayed.
type DelayedAt = Arc<Mutex<Option<Instant>>>;

#[derive(Default)]
struct State {
    flows: BTreeMap<Publisher, Arc<Flow>>,
    reviewed_at: Option<Instant>,
}

/// One publisher's batches in flight.
struct Flow {
    load: Mutex<Load>,
    /// Held by the request that is next in line, so that waiting requests get room in the order of their arrival.
    queue: tokio::sync::Mutex<()>,
    /// Wakes the request that is next in line when a batch ends, or when a turn is used.
    changed: Notify,
    delayed_at: DelayedAt,
}

/// The bytes that one publisher has in flight, and the measurements from which its window is computed.
struct Load {
    bytes: usize,
    /// Rises when the batches in flight have stalled. Batches of an earlier generation count in `stalled_bytes` instead
    /// of `bytes`, so that they don't fill the window.
    generation: u64,
    stalled_bytes: usize,
    /// When a batch last ended, or when one began while no other was in flight.
    active_at: Instant,
    /// When a waiting request got its turn. It is cleared when the next batch begins.
    turn_at: Option<Instant>,
    /// The lowest latency of any of this publisher's batches.
    fastest: Duration,
    /// The last time at which the publisher filled the smallest window.
    heavy_at: Option<Instant>,
    estimate: Estimate,
}

/// Estimates the window that a publisher needs.
struct Estimate {
    since: Instant,
    sample_since: Instant,
    sample_bytes: u128,
    /// The sum of each answered batch's latency in microseconds times its size.
    sample_latency: u128,
    best_bytes_per_second: u128,
    best_latency_us: Option<u128>,
}

/// A batch that counts towards its publisher's window until it is dropped.
pub(crate) struct PacedBatch {
    flow: Arc<Flow>,
    bytes: usize,
    generation: u64,
    begun: Instant,
}

impl Estimate {
    fn new(now: Instant) -> Self {
        let (sample_bytes, sample_latency, best_bytes_per_second, best_latency_us) = Default::default();
        Self { since: now, sample_since: now, sample_bytes, sample_latency, best_bytes_per_second, best_latency_us }
    }

    fn window(&self) -> usize {
        let needed = self.best_bytes_per_second * self.best_latency_us.unwrap_or(0) / 1_000_000;
        usize::try_from(needed * WINDOW_PERCENT / 100).unwrap_or(usize::MAX).max(WINDOW_BYTES_MIN)
    }

    fn note_answer(&mut self, bytes: usize, begun: Instant, now: Instant) {
        if now >= self.since + MEASURED_FOR {
            *self = Self::new(now);
        }
        // A batch from before this estimate began may have waited behind a larger window, so it isn't measured.
        if begun < self.since {
            self.sample_since = now;
            return;
        }
        self.sample_bytes += bytes as u128;
        self.sample_latency += bytes as u128 * (now - begun).as_micros();
        let elapsed = now - self.sample_since;
        if elapsed >= SAMPLE_TIME && self.sample_bytes > 0 {
            let latency_us = self.sample_latency / self.sample_bytes;
            let rate = self.sample_bytes * 1_000_000 / elapsed.as_micros().max(latency_us);
            self.best_bytes_per_second = self.best_bytes_per_second.max(rate);
            self.best_latency_us = Some(self.best_latency_us.map_or(latency_us, |best| best.min(latency_us)));
            self.sample_since = now;
            self.sample_bytes = 0;
            self.sample_latency = 0;
        }
    }
}

impl Load {
    fn is_heavy(&self, now: Instant) -> bool {
        self.heavy_at.is_some_and(|at| now < at + REMEMBERED_FOR)
    }
}

impl Flow {
    fn new(now: Instant, delayed_at: DelayedAt) -> Self {
        let (bytes, generation, stalled_bytes, turn_at, heavy_at) = Default::default();
        let fastest = Duration::MAX;
        let estimate = Estimate::new(now);
        let load = Load { bytes, generation, stalled_bytes, active_at: now, turn_at, fastest, heavy_at, estimate };
        Self { load: Mutex::new(load), queue: tokio::sync::Mutex::new(()), changed: Notify::new(), delayed_at }
    }

    /// Returns whether a batch may begin now: the window has room, or earlier batches have stalled.
    fn take_turn(&self) -> bool {
        let is_delaying = self.delayed_at.lock().is_some_and(|at| at.elapsed() < DELAYED_FOR);
        let mut load = self.load.lock();
        if load.active_at.elapsed() >= STALLED_AFTER {
            load.stalled_bytes += std::mem::take(&mut load.bytes);
            load.generation += 1;
        }
        let window = if is_delaying { WINDOW_BYTES_MIN } else { load.estimate.window() };
        let has_room = load.bytes < window && load.turn_at.is_none_or(|at| at.elapsed() >= TURN_TIME);
        if has_room {
            load.turn_at = Some(Instant::now());
        }
        has_room || load.stalled_bytes > 0
    }
}

impl Pacing {
    /// Whether publishers may have to wait for their turn.
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Counts a batch that begins now.
    pub(crate) fn begin(&self, publisher: Publisher, bytes: usize) -> PacedBatch {
        let mut state = self.state.lock();
        let now = Instant::now();
        let new = || Arc::new(Flow::new(now, Arc::clone(&self.delayed_at)));
        let flow = Arc::clone(state.flows.entry(publisher).or_insert_with(new));
        let mut load = flow.load.lock();
        if load.bytes == 0 {
            load.active_at = now;
        }
        load.bytes += bytes;
        if load.turn_at.take().is_some() {
            flow.changed.notify_one();
        }
        if load.bytes >= WINDOW_BYTES_MIN {
            load.heavy_at = Some(now);
        }
        let generation = load.generation;
        drop(load);
        if state.reviewed_at.is_none_or(|at| now >= at + SAMPLE_TIME) {
            self.review(&mut state, now);
        }
        PacedBatch { flow, bytes, generation, begun: now }
    }

    /// Forgets the publishers that have left, and decides whether the others are paced.
    fn review(&self, state: &mut State, now: Instant) {
        state.reviewed_at = Some(now);
        state.flows.retain(|_, flow| Arc::strong_count(flow) > 1 || now < flow.load.lock().active_at + REMEMBERED_FOR);
        let heavy = state.flows.values().filter(|flow| flow.load.lock().is_heavy(now)).count();
        let is_active = (1..state.flows.len()).contains(&heavy);
        if !self.is_active.swap(is_active, Ordering::Relaxed) && is_active {
            // The estimates start again, because without windows the latencies included the publishers' own queues.
            state.flows.values().for_each(|flow| flow.load.lock().estimate = Estimate::new(now));
        }
    }

    /// Waits until a publisher's window has room. Its batch should then begin at once.
    pub(crate) async fn turn(&self, publisher: &Publisher) {
        let flow = self.state.lock().flows.get(publisher).cloned();
        let Some(flow) = flow.filter(|flow| flow.load.lock().is_heavy(Instant::now())) else { return };
        let waiting = async {
            let _first = flow.queue.lock().await;
            while self.is_active() && !flow.take_turn() {
                let _ = timeout(TURN_TIME, flow.changed.notified()).await;
            }
        };
        let _ = timeout(WAIT_MAX, waiting).await;
    }
}

impl Drop for PacedBatch {
    fn drop(&mut self) {
        let mut load = self.flow.load.lock();
        let now = Instant::now();
        if load.generation == self.generation {
            load.bytes -= self.bytes;
            load.active_at = now;
            load.estimate.note_answer(self.bytes, self.begun, now);
        } else {
            load.stalled_bytes -= self.bytes;
        }
        let latency = now - self.begun;
        let is_light = !load.is_heavy(self.begun);
        load.fastest = load.fastest.min(latency);
        let is_delayed = latency > (load.fastest * DELAY_FACTOR).max(load.fastest + DELAY_MIN);
        drop(load);
        if is_light {
            *self.flow.delayed_at.lock() = is_delayed.then_some(now);
        }
        self.flow.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, sleep_until};

    use super::*;

    const BATCH_BYTES: usize = 16 << 10;
    const GREEDY: Publisher = Publisher::Connection(1);
    const LIGHT: Publisher = Publisher::Connection(2);

    /// A queue that serves a batch per millisecond, and answers after a round trip.
    struct Link {
        pacing: Pacing,
        free_at: Mutex<Instant>,
        round_trip: Duration,
    }

    impl Link {
        fn send(&self, publisher: Publisher, bytes: usize) -> impl Future<Output = ()> + use<> {
            let batch = self.pacing.begin(publisher, bytes);
            let mut free_at = self.free_at.lock();
            *free_at = Instant::now().max(*free_at) + Duration::from_millis(u64::from(bytes == BATCH_BYTES));
            let answered_at = *free_at + self.round_trip;
            async move {
                sleep_until(answered_at).await;
                drop(batch);
            }
        }
    }

    /// The greedy publisher's batches in 8 s, with up to 200 in flight, and the light one's median latency.
    async fn run(round_trip: Duration, with_light: bool) -> (usize, Duration) {
        let link = Link { pacing: Pacing::default(), free_at: Mutex::new(Instant::now()), round_trip };
        let end = Instant::now() + Duration::from_secs(8);
        let mut batches = 0;
        let mut latencies = vec![Duration::ZERO];
        let greedy = async {
            let mut in_flight = tokio::task::JoinSet::new();
            while Instant::now() < end {
                link.pacing.turn(&GREEDY).await;
                in_flight.spawn(link.send(GREEDY, BATCH_BYTES));
                while in_flight.len() >= 200 {
                    batches += usize::from(in_flight.join_next().await.is_some());
                }
            }
        };
        let light = async {
            while with_light && Instant::now() < end {
                let begun = Instant::now();
                link.send(LIGHT, 100).await;
                latencies.push(begun.elapsed());
                sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::join!(greedy, light);
        latencies.sort_unstable();
        (batches, latencies[latencies.len() / 2])
    }

    #[tokio::test(start_paused = true)]
    async fn pacing_keeps_a_light_publishers_latency_low_and_a_heavy_publishers_rate_high() {
        for round_trip in [2, 30].map(Duration::from_millis) {
            let (alone, _) = run(round_trip, false).await;
            let (beside, latency) = run(round_trip, true).await;
            assert!(beside * 100 >= alone * 85, "{beside} of {alone} batches with {round_trip:?}");
            // Without a window, the light publisher would wait behind nearly 200 batches.
            assert!(latency <= 2 * round_trip + Duration::from_millis(10), "{latency:?} with {round_trip:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn batches_for_a_stalled_partition_delay_their_publisher_only_once() {
        let pacing = Pacing::default();
        let mut stalled = vec![pacing.begin(GREEDY, 100 * WINDOW_BYTES_MIN)];
        sleep(SAMPLE_TIME).await;
        drop(pacing.begin(LIGHT, 1));
        for waits in [true, false, false] {
            let begun = Instant::now();
            pacing.turn(&GREEDY).await;
            assert!(begun.elapsed() <= STALLED_AFTER && begun.elapsed().is_zero() != waits);
            stalled.push(pacing.begin(GREEDY, 100 * WINDOW_BYTES_MIN));
        }
        sleep(2 * REMEMBERED_FOR).await;
        drop(pacing.begin(GREEDY, 1));
        assert!(!pacing.is_active() && pacing.state.lock().flows.len() == 1, "the light publisher has left");
    }
}
