//! The recent results of each consumer, and how it compares with its peers (docs/design/failing-consumers.md).
//!
//! A *probe* is a single message that a failing consumer gets, to test whether it works again.

use std::collections::BTreeMap;

use super::leases::Lease;

/// A consumer is suspect once this many messages in a row have failed their first attempt there. It is reliable while
/// its last 8 results have fewer such failures.
const FAILURES_MIN: u32 = 3;
/// A consumer is slow if a peer is faster by this factor.
const PEER_FACTOR: u64 = 4;
/// A consumer may hold as many messages as it acknowledges in this time.
const WORK_MS: u64 = 2_000;
/// Messages that a consumer may hold before its speed is known.
const WORK_MIN: u64 = 2;
/// The period over which a consumer's rate of acks is measured.
const RATE_MS: u64 = 10_000;
/// For how long after its last ack a consumer is assumed to work.
const WORKING_MS: u64 = 10_000;
/// The time between probes doubles with each failure, up to these limits for a suspect and for a failing consumer.
const SUSPECT_PROBE_MS: u64 = 50;
const FAILING_PROBE_MS: u64 = 1_000;

/// Identifies a stream, or all pulls of one worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConsumerId(pub u64);

/// How the dispatcher rates a consumer, compared with the other consumers of the subscription, its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConsumerState {
    /// No peer is far better.
    #[default]
    Healthy,
    /// A peer is far faster. The consumer holds only a few seconds of work.
    Slow,
    /// The consumer fails messages that a peer then acknowledges. It gets only probes.
    Failing,
}

/// A consumer's figures, for monitoring.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ConsumerFigures {
    /// The number of acks.
    pub acknowledged: u64,
    /// The number of nacks and expired leases.
    pub failed: u64,
    /// Recent acks per second.
    pub per_second: f64,
    /// Messages in flight.
    pub in_flight: u64,
    /// How the consumer is treated.
    pub state: ConsumerState,
}

/// Estimates the number of events in the last `PERIOD_MS`. It counts them in fixed periods, and adds the current period
/// to the part of the previous one that still lies within that time.
#[derive(Clone, Copy, Debug, Default)]
struct RecentCount<const PERIOD_MS: u64> {
    period: u64,
    current: u64,
    previous: u64,
}

impl<const PERIOD_MS: u64> RecentCount<PERIOD_MS> {
    fn moved_to(self, now_ms: u64) -> Self {
        let period = now_ms / PERIOD_MS;
        match period.saturating_sub(self.period) {
            0 => self,
            1 => Self { period, current: 0, previous: self.current },
            _ => Self { period, current: 0, previous: 0 },
        }
    }

    fn add(&mut self, now_ms: u64) {
        *self = self.moved_to(now_ms);
        self.current += 1;
    }

    fn at(self, now_ms: u64) -> u64 {
        let now = self.moved_to(now_ms);
        now.current + (now.previous * (PERIOD_MS - now_ms % PERIOD_MS)).div_ceil(PERIOD_MS)
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Consumer {
    acknowledged: u64,
    failed: u64,
    in_flight: u64,
    /// One bit for each of the latest results, the newest in the lowest bit. A bit is set for the first failure of a
    /// message. Later failures of a message are left out, because the message may be poison.
    failures: u8,
    /// The number of messages that have had their first failure here since the last ack.
    streak: u32,
    has_just_failed: bool,
    /// Whether, since the last ack, a reliable peer has acknowledged a message that failed here.
    is_at_fault: bool,
    acknowledged_ms: Option<u64>,
    work: RecentCount<WORK_MS>,
    rate: RecentCount<RATE_MS>,
    /// The time from delivery to ack of the last acknowledged message.
    latency_ms: u64,
    /// The time of the last ack, or of a later delivery while nothing was in flight.
    progress_ms: u64,
    delivered_ms: u64,
}

/// The best results among the consumers. Each field may come from another consumer.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Best {
    is_reliable: bool,
    may_work: bool,
    acks: u64,
}

impl Consumer {
    pub(super) fn delivered(&mut self, now_ms: u64) {
        if self.in_flight == 0 {
            self.progress_ms = now_ms;
        }
        self.in_flight += 1;
        self.delivered_ms = now_ms;
    }

    pub(super) fn lease_ended(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    fn count_ack(&mut self, delivered_ms: u64, now_ms: u64) {
        self.failures <<= 1;
        self.streak = 0;
        self.has_just_failed = false;
        self.is_at_fault = false;
        self.acknowledged += 1;
        self.work.add(now_ms);
        self.rate.add(now_ms);
        self.latency_ms = now_ms.saturating_sub(delivered_ms);
        self.progress_ms = now_ms;
        self.acknowledged_ms = Some(now_ms);
    }

    pub(super) fn count_failure(&mut self, held: &Lease) {
        if held.attempt == 1 && held.failed_at.is_none() {
            self.failures = self.failures << 1 | 1;
            self.streak = self.streak.saturating_add(1);
        }
        self.failed += 1;
        self.has_just_failed = true;
    }

    /// Notes a failed step of a saga. A step that has only one attempt is never retried at a peer, so no peer can show
    /// that this consumer is at fault. A long series of failures is taken as proof instead.
    pub(super) fn count_failed_step(&mut self) {
        self.is_at_fault |= self.streak >= 2 * FAILURES_MIN;
    }

    fn is_reliable(&self) -> bool {
        self.failures.count_ones() < FAILURES_MIN
    }

    /// Whether the consumer is reliable, and either has messages in flight or has recently succeeded. This is also true
    /// of a consumer that hangs, which [`Consumer::works`] rules out.
    pub(super) fn may_work(&self, now_ms: u64) -> bool {
        let has_succeeded = self.acknowledged_ms.is_some_and(|ms| now_ms.saturating_sub(ms) < WORKING_MS);
        self.is_reliable() && (self.in_flight > 0 || (has_succeeded && !self.has_just_failed))
    }

    pub(super) fn works(&self, now_ms: u64) -> bool {
        self.may_work(now_ms) && now_ms.saturating_sub(self.progress_ms) < WORKING_MS
    }

    pub(super) fn has_just_failed(&self) -> bool {
        self.has_just_failed
    }

    /// Whether the failures of the message in `held` may be this consumer's fault, and not the message's. That requires
    /// that the consumer has acknowledged nothing since the message's first delivery. In addition, the message's
    /// previous failure must have been here too, or the consumer must have failed [`FAILURES_MIN`] messages in a row.
    /// At a message's first failure, it is enough that the consumer has never acknowledged anything.
    pub(super) fn may_be_cause_of(&self, held: &Lease) -> bool {
        let failed_only_here = match held.failed_at {
            Some(_) => held.failed_at == held.consumer,
            None => self.acknowledged == 0,
        };
        self.acknowledged_ms < Some(held.first_delivered_ms) && (failed_only_here || self.streak >= FAILURES_MIN)
    }

    /// Whether a probe is due; `None` if the consumer isn't limited to probes.
    pub(super) fn is_probe_due(&self, best: Best, now_ms: u64) -> Option<bool> {
        let is_due = |max_ms: u64| now_ms.saturating_sub(self.delivered_ms) >= max_ms.min(1 << self.streak.min(16));
        if self.is_failing(best) {
            return Some(self.in_flight == 0 && is_due(FAILING_PROBE_MS));
        }
        (self.streak >= FAILURES_MIN && best.may_work).then(|| is_due(SUSPECT_PROBE_MS))
    }

    /// The number of messages that the consumer acknowledges in [`WORK_MS`], but at least [`WORK_MIN`].
    pub(super) fn work(&self, now_ms: u64) -> u64 {
        self.work.at(now_ms).max(WORK_MIN)
    }

    pub(super) fn is_failing(&self, best: Best) -> bool {
        self.streak >= FAILURES_MIN && self.is_at_fault && best.is_reliable
    }

    pub(super) fn state(&self, best: Best, now_ms: u64) -> ConsumerState {
        if self.is_failing(best) {
            return ConsumerState::Failing;
        }
        let is_slow = self.in_flight > 0
            && self.latency_ms.max(now_ms.saturating_sub(self.progress_ms)) > WORK_MS
            && self.rate.at(now_ms).max(1) * PEER_FACTOR < best.acks;
        if is_slow { ConsumerState::Slow } else { ConsumerState::Healthy }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Consumers {
    all: BTreeMap<ConsumerId, Consumer>,
}

impl Consumers {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn insert(&mut self, id: ConsumerId) {
        self.all.entry(id).or_default();
    }

    pub(super) fn remove(&mut self, id: ConsumerId) {
        self.all.remove(&id);
    }

    pub(super) fn get(&self, id: Option<ConsumerId>) -> Option<&Consumer> {
        self.all.get(&id?)
    }

    pub(super) fn update(&mut self, id: Option<ConsumerId>, change: impl FnOnce(&mut Consumer)) {
        id.and_then(|id| self.all.get_mut(&id)).map(change);
    }

    pub(super) fn count_ack(&mut self, held: &Lease, now_ms: u64) {
        self.update(held.consumer, |it| it.count_ack(held.delivered_ms, now_ms));
        if held.failed_at.is_some() && self.get(held.consumer).is_some_and(Consumer::is_reliable) {
            self.update(held.failed_at, |it| it.is_at_fault = it.has_just_failed);
        }
    }

    pub(super) fn peers_of(&self, id: ConsumerId) -> impl Iterator<Item = &Consumer> {
        self.all.iter().filter(move |(other, _)| **other != id).map(|(_, it)| it)
    }

    pub(super) fn best(&self, now_ms: u64) -> Best {
        self.all.values().fold(Best::default(), |best, it| Best {
            is_reliable: best.is_reliable || it.is_reliable(),
            may_work: best.may_work || it.may_work(now_ms),
            acks: best.acks.max(it.rate.at(now_ms)),
        })
    }

    pub(super) fn figures(&self, now_ms: u64) -> BTreeMap<ConsumerId, ConsumerFigures> {
        let best = self.best(now_ms);
        let figures = |it: &Consumer| ConsumerFigures {
            acknowledged: it.acknowledged,
            failed: it.failed,
            per_second: it.rate.at(now_ms) as f64 * 1_000.0 / RATE_MS as f64,
            in_flight: it.in_flight,
            state: it.state(best, now_ms),
        };
        self.all.iter().map(|(id, it)| (*id, figures(it))).collect()
    }
}
