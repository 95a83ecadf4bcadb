//! [`SagaWatches`]: the claims, the stuck sagas and the metrics of the saga partitions that this node leads.
//!
//! A leader reads each new message of its log. So it also sees the states that clients append themselves. Nothing
//! here is replicated: a new leader restarts the timer of every claim.

mod claims;
mod metrics;
pub(crate) mod token;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use parking_lot::Mutex;
use quorate_consensus::RaftGroup;
use quorate_model::saga::SagaState;
use quorate_model::{GroupId, Offset, Reason, Record};
use quorate_proto::internal::{GetClaimTimeRequest, GetClaimTimeResponse};

use self::claims::Claims;
use self::metrics::SagaMetrics;
use crate::log::read::{self, FetchOptions, Fetched, Start};
use crate::platform::background::report;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;

pub(crate) use self::claims::CLAIM_GRACE;

/// A new leader reads the messages of this last period. That finds the stuck sagas: as long as a worker runs, a stuck
/// saga gets a new state at least every five minutes.
const RECENT_MS: u64 = 600_000;

/// The most stuck sagas that are counted in one partition.
const STUCK_MAX: usize = 10_000;

/// Pause before the log is read again after an error.
const PAUSE: Duration = Duration::from_secs(1);

/// The watches of this node, and their metrics.
#[derive(Default)]
pub(crate) struct SagaWatches {
    watches: Mutex<BTreeMap<GroupId, Arc<Watch>>>,
    metrics: Mutex<SagaMetrics>,
}

/// One partition of `BUS.sagas`, for one term of leadership.
pub(crate) struct Watch {
    pub(crate) bus: String,
    pub(crate) partition: Partition,
    group: RaftGroup,
    term: u64,
    /// About when the term began. The metrics skip earlier states, because the previous leader has counted those.
    since_ms: u64,
    claims: Mutex<Claims>,
    /// The offset of the last state of each stuck saga.
    stuck: Mutex<BTreeMap<String, Offset>>,
}

impl SagaWatches {
    /// Begins to watch a partition that this node has led since about `since_ms`.
    pub(crate) fn insert(&self, bus: &str, partition: Partition, group: RaftGroup, since_ms: u64) -> Arc<Watch> {
        let term = group.leadership().term;
        let end = group.progress().borrow().end;
        let claims = Mutex::new(Claims::new(end));
        let watch = Watch { bus: bus.to_owned(), partition, group, term, since_ms, claims, stuck: Mutex::default() };
        let watch = Arc::new(watch);
        self.metrics.lock().add_bus(bus);
        self.watches.lock().insert(watch.group.id(), Arc::clone(&watch));
        watch
    }

    /// Drops the watches of partitions that aren't in `groups` or whose term of leadership has ended, and the metrics
    /// of buses that aren't in `buses`. Returns the Raft groups that are still watched.
    ///
    /// Call this regularly. A long gap between two calls counts as an outage, during which no claim expires.
    pub(crate) fn confirm(&self, groups: &BTreeSet<GroupId>, buses: &BTreeSet<&str>) -> BTreeSet<GroupId> {
        self.metrics.lock().retain_buses(buses);
        let mut watches = self.watches.lock();
        watches.retain(|id, watch| groups.contains(id) && watch.is_current());
        for watch in watches.values() {
            let end = watch.group.progress().borrow().end;
            watch.claims.lock().confirm(watch.group.has_working_leader(), end);
        }
        watches.keys().copied().collect()
    }

    /// How long a claim in a partition that this node leads still lasts.
    pub(crate) fn claim_time(&self, group: &RaftGroup, claim: &GetClaimTimeRequest) -> GetClaimTimeResponse {
        let watch = self.watches.lock().get(&group.id()).cloned();
        let timeout = Duration::from_millis(claim.timeout_ms);
        let left = match watch.filter(|watch| watch.is_current() && group.has_working_leader()) {
            Some(watch) => watch.claims.lock().left(&claim.saga_id, Offset::new(claim.offset), timeout),
            None => PAUSE,
        };
        GetClaimTimeResponse { left_ms: u64::try_from(left.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX) }
    }

    /// Reads the states that are appended to a watched partition. Never returns.
    pub(crate) async fn follow(&self, cluster: &Cluster, watch: &Watch) {
        let recent = Start::Time(cluster.env.wall_clock_ms().saturating_sub(RECENT_MS));
        let mut from = recent;
        loop {
            let result = self.read(cluster, watch, &mut from).await;
            if result.as_ref().is_err_and(|error| error.reason() == Reason::OffsetOutOfRange) {
                from = Start::Earliest;
            } else {
                report(watch.partition.label(), &result);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn read(&self, cluster: &Cluster, watch: &Watch, from: &mut Start) -> Result<(), ApiError> {
        let options = FetchOptions { stop_at_end: false, ..cluster.fetch_to_end(*from) };
        let mut fetch = read::local(watch.group.clone(), watch.partition.label(), options).await?;
        // After the fetch's read barrier, the log includes all claims of earlier leaders.
        let end = watch.group.progress().borrow().end;
        watch.claims.lock().confirm(false, end);
        let decoder = cluster.reads.decoder();
        while let Some(fetched) = fetch.content.try_next().await? {
            let Fetched::Batch(stored) = fetched else { continue };
            let (records, _memory) = decoder.records(&stored, watch.partition.id).await?;
            for (offset, record) in records.into_iter().filter(|(offset, _)| *offset >= fetch.start) {
                self.note(watch, offset, &record, stored.appended_ms);
                *from = Start::Offset(offset.next());
                tokio::task::consume_budget().await;
            }
        }
        Ok(())
    }

    fn note(&self, watch: &Watch, offset: Offset, record: &Record, appended_ms: u64) {
        let Ok(state) = SagaState::decode(&record.ordering_key, &record.data) else { return };
        let failed_step = watch.claims.lock().note(&state, offset);
        if appended_ms >= watch.since_ms && !state.claimed {
            self.metrics.lock().count(&watch.bus, &state, failed_step, appended_ms);
        }
        let mut stuck = watch.stuck.lock();
        stuck.remove(&state.id);
        if state.is_stuck() && stuck.len() < STUCK_MAX {
            stuck.insert(state.id, offset);
        }
    }

    /// The metrics of sagas, in the text format of Prometheus.
    pub(crate) fn render_metrics(&self) -> String {
        let watches: Vec<_> = self.watches.lock().values().cloned().collect();
        let stuck: Vec<_> =
            watches.iter().map(|it| (it.bus.as_str(), it.partition.id.index, it.count_stuck())).collect();
        self.metrics.lock().render(&stuck)
    }

    /// The number of stuck sagas in a partition that this node leads.
    pub(crate) fn stuck_in(&self, group: GroupId) -> usize {
        let watch = self.watches.lock().get(&group).cloned();
        watch.map_or(0, |watch| watch.count_stuck())
    }
}

impl Watch {
    fn is_current(&self) -> bool {
        let leadership = self.group.leadership();
        leadership.is_self && leadership.term == self.term
    }

    /// Counts the stuck sagas, without those whose states were deleted.
    fn count_stuck(&self) -> usize {
        let log_start = self.group.progress().borrow().log_start;
        let mut stuck = self.stuck.lock();
        stuck.retain(|_, offset| *offset >= log_start && !self.group.is_deleted(*offset));
        stuck.len()
    }
}
