//! [`BackgroundBudget`]: the share of a node's time that its background work may take (docs/design/background-work.md).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::stagger::Stagger;
use crate::storage::Storage;

/// A worker runs for at least this time, a *slice*, before the time is charged to the budget and the worker may pause.
const SLICE: Duration = Duration::from_millis(1);
/// The most time that is charged for one slice. A longer slice has mostly waited, or was a step that couldn't be
/// divided.
const CHARGE_MAX: Duration = Duration::from_millis(250);
/// The pause after a slice, as a multiple of its length. All workers together then run a fifth of the time.
const PAUSE_FACTOR: f64 = 4.0;
/// The work of other workers lengthens a worker's pause by at most this factor.
const WORKERS_MAX: u32 = 4;
/// The limit on the pauses that all workers together still owe.
const DEBT_MAX: Duration = Duration::from_secs(1);
/// Work isn't paced on a node that has stored no message for this long.
const IDLE_AFTER: Duration = Duration::from_secs(1);

/// Limits the time that background work takes from publishes. Each node has one budget, which clones share.
#[derive(Clone, Default)]
pub struct BackgroundBudget(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// Set by each publish, and cleared by the next worker that is charged. A publish thus needs neither a lock nor the
    /// clock.
    has_published: AtomicBool,
    disk_is_short: AtomicBool,
    disk_is_low: AtomicBool,
    stagger: OnceLock<Stagger>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// When a worker last noticed a publish.
    published_at: Option<Instant>,
    /// The time at which the pauses for all slices so far will have ended.
    paid_at: Option<Instant>,
    paused: Duration,
}

/// How far a worker is behind with its work, which shortens its pauses: 0 means the full pause, and 1 or more means
/// none.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Urgency(pub f64);

/// Paces one worker. The time between two calls of [`Pacer::step`] counts as work.
pub struct Pacer {
    budget: BackgroundBudget,
    slice_began: Mutex<Instant>,
}

impl Storage {
    /// The budget that all background work of the node shares.
    pub fn background_budget(&self) -> &BackgroundBudget {
        self.control().budget()
    }
}

impl BackgroundBudget {
    /// Records that the node stores messages. Background work pauses only while that happens.
    pub fn record_publish(&self) {
        self.0.has_published.store(true, Ordering::Relaxed);
    }

    /// Begins a worker's first slice.
    pub fn pacer(&self) -> Pacer {
        Pacer { budget: self.clone(), slice_began: Mutex::new(Instant::now()) }
    }

    /// Shifts the storage's flushes and collections against those of other nodes. A node may learn its id only after it
    /// has opened its storage. Only the first call has an effect.
    pub fn set_stagger(&self, stagger: Stagger) {
        self.0.stagger.get_or_init(|| stagger);
    }

    /// The node's offset in the cycles of background work; `None` while the storage doesn't belong to a running node.
    pub(crate) fn stagger(&self) -> Option<Stagger> {
        self.0.stagger.get().copied()
    }

    /// Sets whether the disk is short of space. While it is, space is freed without waiting for the node's turn, and
    /// without pauses.
    pub fn set_disk_is_short(&self, is_short: bool) {
        self.0.disk_is_short.store(is_short, Ordering::Relaxed);
    }

    pub(crate) fn disk_is_short(&self) -> bool {
        self.0.disk_is_short.load(Ordering::Relaxed) || self.0.disk_is_low.load(Ordering::Relaxed)
    }

    /// Sets whether the disk is nearly full. While it is, no background work pauses, because that work may free space.
    pub(crate) fn set_disk_is_low(&self, is_low: bool) {
        self.0.disk_is_low.store(is_low, Ordering::Relaxed);
    }

    /// The sum of all pauses.
    pub(crate) fn paused(&self) -> Duration {
        self.0.state.lock().paused
    }

    /// Charges a slice that has ended `now`, and returns the pause after it.
    fn charge(&self, worked: Duration, now: Instant, Urgency(urgency): Urgency) -> Duration {
        let mut state = self.0.state.lock();
        if self.0.has_published.swap(false, Ordering::Relaxed) {
            state.published_at = Some(now);
        }
        let is_idle = state.published_at.is_none_or(|at| now.saturating_duration_since(at) >= IDLE_AFTER);
        if is_idle || self.0.disk_is_low.load(Ordering::Relaxed) {
            return Duration::ZERO;
        }
        let worked = worked.min(CHARGE_MAX);
        // The urgency may be NaN, from a ratio of zeros. Unlike `clamp`, `max` turns that into a number.
        let own_pause = worked.mul_f64(PAUSE_FACTOR * (1.0 - urgency.max(0.0)).max(0.0));
        let after_others = state.paid_at.map_or(now, |at| now.max(at + worked));
        let paid_at = (after_others + own_pause).min(now + DEBT_MAX);
        let pause = (paid_at - now).min(own_pause * WORKERS_MAX);
        state.paid_at = Some(paid_at);
        state.paused += pause;
        pause
    }
}

impl Pacer {
    /// Pauses if the worker has used up its slice. Call it after every small step.
    pub async fn step(&self, urgency: Urgency) {
        if let Some(pause) = self.end_slice(|| urgency) {
            tokio::time::sleep(pause).await;
            self.resume();
        }
    }

    /// Awaits something that isn't work, such as a timer or another node. That time isn't charged.
    pub async fn uncharged<T>(&self, waiting: impl Future<Output = T>) -> T {
        let began = Instant::now();
        let outcome = waiting.await;
        *self.slice_began.lock() += began.elapsed();
        outcome
    }

    /// Like [`Pacer::step`], for a worker that is a thread. If a pause is returned, the caller waits that long and then
    /// calls [`Pacer::resume`].
    pub(crate) fn end_slice(&self, urgency: impl FnOnce() -> Urgency) -> Option<Duration> {
        let now = Instant::now();
        let mut began = self.slice_began.lock();
        let worked = Some(now.saturating_duration_since(*began)).filter(|worked| *worked >= SLICE)?;
        *began = now;
        Some(self.budget.charge(worked, now, urgency())).filter(|pause| !pause.is_zero())
    }

    /// Begins a new slice.
    pub(crate) fn resume(&self) {
        *self.slice_began.lock() = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Runs one worker for each urgency for ten seconds, and returns the percentage of the time in which each worked.
    async fn shares(budget: &BackgroundBudget, publishes: bool, urgencies: &[f64]) -> Vec<u32> {
        let end = Instant::now() + Duration::from_secs(10);
        let work = async |urgency: &f64| {
            let pacer = budget.pacer();
            let mut steps = 0;
            while Instant::now() < end {
                if publishes {
                    budget.record_publish();
                }
                sleep(Duration::from_millis(2)).await;
                steps += 1;
                pacer.step(Urgency(*urgency)).await;
            }
            steps / 50
        };
        join_all(urgencies.iter().map(work)).await
    }

    #[tokio::test(start_paused = true)]
    async fn background_workers_together_get_a_fifth_of_the_time_while_the_node_publishes() {
        assert_eq!(shares(&BackgroundBudget::default(), true, &[0.0]).await, [20]);
        assert_eq!(shares(&BackgroundBudget::default(), true, &[f64::NAN]).await, [20]);
        let three = shares(&BackgroundBudget::default(), true, &[0.0; 3]).await;
        assert!(three.iter().all(|share| (6..=7).contains(share)), "{three:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn urgent_work_speeds_up_and_other_work_still_advances() {
        assert_eq!(shares(&BackgroundBudget::default(), true, &[0.75]).await, [50]);
        assert_eq!(shares(&BackgroundBudget::default(), true, &[3.0, 0.0]).await, [100, 5]);
    }

    #[tokio::test(start_paused = true)]
    async fn work_does_not_pause_without_publishes_or_on_a_nearly_full_disk() {
        let budget = BackgroundBudget::default();
        assert_eq!(shares(&budget, false, &[0.0]).await, [100]);
        budget.record_publish();
        assert_eq!(shares(&budget, false, &[0.0]).await, [92], "it pauses for one second");
        budget.set_disk_is_low(true);
        assert_eq!(shares(&budget, true, &[0.0]).await, [100]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_uncharged_wait_does_not_lengthen_the_workers_pause() {
        let budget = BackgroundBudget::default();
        budget.record_publish();
        let pacer = budget.pacer();
        sleep(Duration::from_millis(3)).await;
        pacer.uncharged(sleep(Duration::from_millis(100))).await;
        pacer.step(Urgency::default()).await;
        assert_eq!(budget.paused(), Duration::from_millis(12));
    }
}
