//! Limits what a heavy publisher has in flight at this node while a light one is active (docs/design/limits.md).
//!
//! The queues before the disks and the peers serve batches in their order, so the light publisher waits behind
//! everything that was admitted. The limit, a *window*, keeps the heavy publisher's latency near its lowest.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_consensus::LightPublishers;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

/// A publisher is heavy once it has this much in flight.
const HEAVY_BYTES: usize = 64 << 10;

/// How long a publisher stays heavy, and how long an idle one is remembered.
const REMEMBERED_FOR: Duration = Duration::from_secs(1);

/// A new publisher is neither heavy nor light for this long, because heavy ones begin with small batches too.
const NEW_FOR: Duration = Duration::from_millis(200);

/// The smallest window.
const WINDOW_BYTES_MIN: usize = 128 << 10;

/// A window grows while batches take less than this multiple of the lowest latency, and shrinks otherwise.
const LATENCY_FACTOR: f64 = 1.5;

/// After this many replies in a row with the smallest window, the fastest of them becomes the lowest latency. The
/// window can then grow again after the way to a majority has become longer for good.
const REPLIES_AT_MINIMUM: usize = 64;

/// The longest pause after a batch that is larger than the window, as a multiple of its latency. With longer
/// pauses, uneven latencies cost the heavy publisher most of its rate.
const PAUSE_MAX: f64 = 1.0;

/// After this time without a reply, a window is suspended until its batches in flight have ended: a stalled partition
/// must not stop the others.
const STALLED_AFTER: Duration = Duration::from_millis(250);

/// The longest time for which a batch waits for room in its window.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Identifies a publisher by the hash of its caller, or by the number of its connection if it has no credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PublisherId {
    Caller(u64),
    Connection(u64),
}

/// The publishers of this node.
#[derive(Default)]
pub(crate) struct Windows {
    publishers: Mutex<Publishers>,
    /// Heavy connections without a credential share one window, because they may all belong to one application.
    anonymous: Arc<Window>,
}

#[derive(Default)]
struct Publishers {
    by_id: BTreeMap<PublisherId, Arc<Publisher>>,
    pruned_at: Option<Instant>,
}

struct Publisher {
    since: Instant,
    activity: Mutex<Activity>,
    window: Arc<Window>,
}

struct Activity {
    /// The bytes that are in flight or wait for the window.
    bytes: usize,
    active_at: Instant,
    heavy_at: Option<Instant>,
}

#[derive(Default)]
struct Window {
    state: Mutex<WindowState>,
    /// Held by the batch that is next in line, so that batches are admitted in the order of their arrival.
    queue: tokio::sync::Mutex<()>,
    batch_ended: Notify,
}

struct WindowState {
    size: usize,
    bytes: usize,
    /// The bytes of batches that were admitted before the last stall. They don't count in `bytes`.
    stalled_bytes: usize,
    stalls: u32,
    /// When a batch last ended, or began while no other was in flight.
    moved_at: Instant,
    paused_until: Instant,
    lowest_latency: Duration,
    latencies_at_minimum: Vec<Duration>,
}

/// A batch's place among its publisher's bytes in flight. Keep it until the reply.
pub struct Turn(Option<Box<Batch>>);

struct Batch {
    publisher: Arc<Publisher>,
    bytes: usize,
    /// The window's number of stalls when it admitted the batch; `None` if the batch isn't in the window.
    stalls: Option<u32>,
    /// When the batch was admitted, if it had to fit into the window.
    limited_at: Option<Instant>,
}

impl Windows {
    /// Waits until a publisher may submit a batch.
    pub(crate) async fn admit(&self, id: PublisherId, bytes: usize, lights: &LightPublishers) -> Turn {
        let now = Instant::now();
        let mut batch = Box::new(Batch { publisher: self.publisher(id, now), bytes, stalls: None, limited_at: None });
        // Nodes number their connections independently, so those all count as the light publisher 0.
        let caller = if let PublisherId::Caller(hash) = id { Some(hash) } else { None };
        if !batch.publisher.add_and_is_heavy(bytes, now) {
            if now >= batch.publisher.since + NEW_FOR {
                lights.record(caller.unwrap_or(0));
            }
        } else if lights.has_active(caller) {
            // Boxed, because the timers of this wait would enlarge the future of every publish.
            batch.stalls = Some(Box::pin(batch.publisher.window.enter_when_there_is_room(bytes)).await);
            batch.limited_at = Some(Instant::now());
        } else {
            batch.stalls = Some(batch.publisher.window.state.lock().enter(bytes, now));
        }
        Turn(Some(batch))
    }

    fn publisher(&self, id: PublisherId, now: Instant) -> Arc<Publisher> {
        let mut publishers = self.publishers.lock();
        if publishers.pruned_at.is_none_or(|at| now >= at + REMEMBERED_FOR) {
            publishers.pruned_at = Some(now);
            publishers.by_id.retain(|_, publisher| {
                Arc::strong_count(publisher) > 1 || now < publisher.activity.lock().active_at + REMEMBERED_FOR
            });
        }
        let new = || {
            let window = match id {
                PublisherId::Caller(_) => Arc::default(),
                PublisherId::Connection(_) => Arc::clone(&self.anonymous),
            };
            let activity = Mutex::new(Activity { bytes: 0, active_at: now, heavy_at: None });
            Arc::new(Publisher { since: now, activity, window })
        };
        Arc::clone(publishers.by_id.entry(id).or_insert_with(new))
    }
}

impl Publisher {
    fn add_and_is_heavy(&self, bytes: usize, now: Instant) -> bool {
        let mut activity = self.activity.lock();
        activity.bytes += bytes;
        activity.active_at = now;
        if activity.bytes >= HEAVY_BYTES {
            activity.heavy_at = Some(now);
        }
        activity.heavy_at.is_some_and(|at| now < at + REMEMBERED_FOR)
    }
}

impl Window {
    async fn enter_when_there_is_room(&self, bytes: usize) -> u32 {
        let waiting = async {
            let first = self.queue.lock().await;
            loop {
                let Some(until) = self.state.lock().blocked_until(bytes, Instant::now()) else { return first };
                let _ = timeout_at(until, self.batch_ended.notified()).await;
            }
        };
        // The next in line must not see the room that this batch is about to take.
        let _first = timeout(WAIT_MAX, waiting).await;
        self.state.lock().enter(bytes, Instant::now())
    }
}

impl Default for WindowState {
    fn default() -> Self {
        Self {
            size: WINDOW_BYTES_MIN,
            bytes: 0,
            stalled_bytes: 0,
            stalls: 0,
            moved_at: Instant::now(),
            paused_until: Instant::now(),
            lowest_latency: Duration::MAX,
            latencies_at_minimum: Vec::new(),
        }
    }
}

impl WindowState {
    /// When to ask again, unless a batch ends earlier; `None` if the batch may enter now.
    fn blocked_until(&mut self, bytes: usize, now: Instant) -> Option<Instant> {
        let stalls_at = self.moved_at + STALLED_AFTER;
        if self.bytes > 0 && now >= stalls_at {
            self.stalled_bytes += std::mem::take(&mut self.bytes);
            self.stalls = self.stalls.wrapping_add(1);
        }
        if self.stalled_bytes > 0 || self.bytes + bytes <= self.size {
            None
        } else if self.bytes > 0 {
            Some(stalls_at)
        } else {
            (now < self.paused_until).then_some(self.paused_until)
        }
    }

    fn enter(&mut self, bytes: usize, now: Instant) -> u32 {
        if self.bytes == 0 {
            self.moved_at = now;
        }
        self.bytes += bytes;
        self.stalls
    }

    /// Adapts the size to the latency of a batch that is still counted in `bytes`.
    fn adapt(&mut self, bytes: usize, latency: Duration, now: Instant) {
        self.lowest_latency = self.lowest_latency.min(latency);
        if self.size > WINDOW_BYTES_MIN {
            self.latencies_at_minimum.clear();
        }
        self.latencies_at_minimum.push(latency);
        if self.latencies_at_minimum.len() == REPLIES_AT_MINIMUM {
            self.lowest_latency = self.latencies_at_minimum.drain(..).min().unwrap_or(latency);
        }
        // Over one round trip, the replies together scale the size by the ratio of the target to the latency.
        let part = bytes.min(self.size);
        let scaled = part as u128 * self.lowest_latency.mul_f64(LATENCY_FACTOR).as_nanos() / latency.as_nanos();
        let size = self.size - part + usize::try_from(scaled).unwrap_or(part);
        // A publisher that doesn't fill its window must not build up room for a burst.
        self.size = size.min(4 * self.bytes).max(WINDOW_BYTES_MIN);
        // A batch that is larger than the window makes up for that with a pause.
        let excess = bytes.saturating_sub(self.size) as f64 / self.size as f64;
        self.paused_until = now + latency.mul_f64(excess.min(PAUSE_MAX));
    }
}

impl Turn {
    /// The turn of a publisher that is never limited.
    pub(crate) const EXEMPT: Self = Self(None);

    /// Ends the turn. Only a batch that `was_stored` says something about the latency: a refusal comes at once.
    pub fn end(self, was_stored: bool) {
        let Some(batch) = self.0.filter(|_| was_stored) else { return };
        let Some(limited_at) = batch.limited_at else { return };
        let now = Instant::now();
        let mut window = batch.publisher.window.state.lock();
        if batch.stalls == Some(window.stalls) && now > limited_at {
            window.adapt(batch.bytes, now - limited_at, now);
        }
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        self.publisher.activity.lock().bytes -= self.bytes;
        let Some(stalls) = self.stalls else { return };
        let mut window = self.publisher.window.state.lock();
        if stalls == window.stalls {
            window.bytes -= self.bytes;
            window.moved_at = Instant::now();
        } else {
            window.stalled_bytes -= self.bytes;
        }
        self.publisher.window.batch_ended.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::task::JoinSet;
    use tokio::time::{sleep, sleep_until};

    use super::PublisherId::{Caller, Connection};
    use super::*;

    /// The disk takes 2 ms for a batch of this size, and no time for a single message.
    const BATCH_BYTES: usize = 256 << 10;
    const RUN_TIME: Duration = Duration::from_secs(8);

    /// Nodes that share one queue, as replicas share their disks, and reply after a round trip.
    struct Nodes {
        windows: [Windows; 3],
        lights: LightPublishers,
        free_at: Mutex<Instant>,
        round_trip: Mutex<Duration>,
    }

    impl Nodes {
        fn new(round_trip_ms: u64) -> Self {
            Self {
                windows: Default::default(),
                lights: LightPublishers::default(),
                free_at: Mutex::new(Instant::now()),
                round_trip: Mutex::new(Duration::from_millis(round_trip_ms)),
            }
        }

        /// Admits a batch, and returns the wait for its reply.
        async fn send(&self, node: usize, id: PublisherId, bytes: usize) -> impl Future<Output = ()> + use<> {
            let turn = self.windows[node].admit(id, bytes, &self.lights).await;
            let mut free_at = self.free_at.lock();
            *free_at = Instant::now().max(*free_at) + Duration::from_millis(2 * (bytes / BATCH_BYTES) as u64);
            let replied_at = *free_at + *self.round_trip.lock();
            async move {
                sleep_until(replied_at).await;
                turn.end(true);
            }
        }

        /// Keeps 8 batches in flight at each node for each publisher, and returns the number of replies.
        async fn flood(&self, ids: &[PublisherId]) -> usize {
            let end = Instant::now() + RUN_TIME;
            let stream = async |node, id| {
                let mut replies = 0;
                let mut in_flight = JoinSet::new();
                while Instant::now() < end {
                    in_flight.spawn(self.send(node, id, BATCH_BYTES).await);
                    if in_flight.len() == 8 {
                        replies += usize::from(in_flight.join_next().await.is_some());
                    }
                }
                replies
            };
            let streams = (0..3).flat_map(|node| ids.iter().map(move |id| (node, *id)));
            join_all(streams.map(|(node, id)| stream(node, id))).await.into_iter().sum()
        }

        /// Publishes single messages at one node, and returns their median latency.
        async fn trickle(&self, id: PublisherId) -> Duration {
            let end = Instant::now() + RUN_TIME;
            let mut latencies = Vec::new();
            while Instant::now() < end {
                let begun = Instant::now();
                self.send(0, id, 100).await.await;
                latencies.push(begun.elapsed());
                sleep(Duration::from_millis(10)).await;
            }
            latencies.sort_unstable();
            latencies[latencies.len() / 2]
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_light_publisher_at_one_node_stays_fast_and_the_heavy_one_keeps_most_of_its_rate() {
        let open = ([1, 2, 3, 4].map(Connection), Connection(5));
        for (heavy, light) in [([Caller(1); 4], Caller(2)), open] {
            for round_trip_ms in [2, 30, 100] {
                let alone = Nodes::new(round_trip_ms).flood(&heavy).await;
                let nodes = Nodes::new(round_trip_ms);
                let (beside, latency) = tokio::join!(nodes.flood(&heavy), nodes.trickle(light));
                assert!(beside * 100 >= alone * 70, "{beside} of {alone} batches at {round_trip_ms} ms");
                assert!(latency <= Duration::from_millis(5 * round_trip_ms), "{latency:?} at {round_trip_ms} ms");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn heavy_publishers_are_not_limited_by_each_other_or_by_their_own_light_load_at_another_node() {
        let nodes = Nodes::new(30);
        nodes.lights.record(1);
        let begun = Instant::now();
        let mut in_flight = Vec::new();
        for _ in 0..100 {
            in_flight.push(nodes.send(0, Caller(1), BATCH_BYTES).await);
        }
        assert_eq!(begun.elapsed(), Duration::ZERO);

        let nodes = Nodes::new(30);
        nodes.send(0, Caller(2), 100).await.await;
        nodes.flood(&[Caller(1), Caller(2), Connection(1)]).await;
        assert!(!nodes.lights.has_active(None));
    }

    #[tokio::test(start_paused = true)]
    async fn a_window_grows_again_after_the_round_trip_has_become_longer() {
        let nodes = Nodes::new(2);
        let mut batches = Vec::new();
        for round_trip_ms in [2, 30, 30] {
            *nodes.round_trip.lock() = Duration::from_millis(round_trip_ms);
            batches.push(tokio::join!(nodes.flood(&[Caller(1); 4]), nodes.trickle(Caller(2))).0);
        }
        assert!(batches[2] * 100 >= batches[0] * 70, "{batches:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn batches_for_a_stalled_partition_delay_their_publisher_only_once() {
        let nodes = Nodes::new(2);
        nodes.lights.record(2);
        let mut stalled = Vec::new();
        for wait in [Duration::ZERO, STALLED_AFTER, Duration::ZERO, Duration::ZERO] {
            let begun = Instant::now();
            stalled.push(nodes.send(0, Caller(1), BATCH_BYTES).await);
            assert_eq!(begun.elapsed(), wait);
        }
        drop(stalled);
        sleep(REMEMBERED_FOR).await;
        drop(nodes.send(0, Caller(3), 1).await);
        assert_eq!(nodes.windows[0].publishers.lock().by_id.len(), 1, "an idle publisher is forgotten");
    }
}
