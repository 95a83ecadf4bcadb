//! Appends and reads for Kafka's clients. They find the leaders themselves, so nothing here is forwarded.
//!
//! | module | operations |
//! |---|---|
//! | `produce` | appends batches, in order |
//! | `fetch`, `batches`, `waiting` | reads many partitions at once, and waits for records |
//! | `selected` | reads the records at given offsets, for share groups |
//! | `zones` | chooses a replica in the consumer's zone |
//! | `offsets` | looks up offsets, and removes the records before one |

mod batches;
mod fetch;
mod offsets;
mod produce;
pub(super) mod selected;
mod waiting;
mod zones;

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_consensus::{Progress, RaftGroup};
use quorate_model::access::{Permission, Resource};
use quorate_model::{ClusterMap, GroupId, Offset, Reason, TopicState};

use self::zones::ConsumerZone;
use crate::access::quotas::Meters;
use crate::platform::error::ApiError;
use crate::routing::leaders::known;
use crate::session::{Admission, Session};

pub use self::fetch::{FetchLimits, FetchMemory, FetchedLog};
pub use self::offsets::{FoundOffset, OffsetQuery};
pub use self::produce::{CheckedBatch, Produced};

/// A partition that a request names. Its topic may have no such partition.
#[derive(Clone)]
pub struct NamedLog {
    /// The topic.
    pub topic: Arc<TopicState>,
    /// The partition's index.
    pub index: u32,
}

/// Which records of Kafka transactions a reader gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    /// All records, also those of open and aborted transactions.
    Uncommitted,
    /// The records before the oldest open transaction, without those of aborted ones.
    Committed,
}

/// The range of a log at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRange {
    /// The oldest offset.
    pub start: Offset,
    /// The first offset of the oldest open transaction, or else the end.
    pub stable: Offset,
    /// The end of the log.
    pub end: Offset,
    /// The offset that the next record will get. It is beyond `end` if an import has skipped offsets, and nothing was
    /// appended since.
    append_offset: Offset,
}

impl NamedLog {
    fn label(&self) -> String {
        format!("{}/{}", self.topic.name, self.index)
    }
}

impl LogRange {
    fn of(progress: &Progress) -> Self {
        let Progress { log_start: start, stable, end, append_offset, .. } = *progress;
        Self { start, stable: stable.max(start), end, append_offset }
    }

    fn now(group: &RaftGroup) -> Self {
        Self::of(&group.progress().borrow())
    }

    /// The offset at which reading ends.
    fn readable_end(self, isolation: Isolation) -> Offset {
        if isolation == Isolation::Committed { self.stable } else { self.end }
    }

    /// The highest offset at which a consumer may wait for records, instead of resetting its position. A consumer that
    /// comes from a mirror's source may be ahead of this log: while the log is imported, and afterwards within the
    /// skipped offsets.
    fn wait_limit(self, map: &ClusterMap, log: &NamedLog) -> Offset {
        if map.is_importing(log.topic.id) { Offset::new(i64::MAX.unsigned_abs()) } else { self.append_offset }
    }

    fn check(self, offset: Offset, log: &NamedLog) -> Result<(), ApiError> {
        if (self.start..=self.end).contains(&offset) {
            return Ok(());
        }
        Err(ApiError::out_of_range(&log.label(), offset, self.start, self.end))
    }
}

/// Admits the partitions of one request. It checks a topic once for all its consecutive partitions.
struct LogAdmission<'a> {
    session: &'a Session,
    spends: Option<Resource>,
    /// The topic of the previous partition, and the result of its admission.
    last: Option<(Arc<TopicState>, Result<Meters, ApiError>)>,
    /// The partitions that the request has named so far.
    named: BTreeSet<GroupId>,
    zone: ConsumerZone<'a>,
}

impl<'a> LogAdmission<'a> {
    fn new(session: &'a Session, spends: Option<Resource>) -> Self {
        Self { session, spends, last: None, named: BTreeSet::new(), zone: ConsumerZone::Ignored }
    }

    /// Returns this node's replica of a partition if it may serve the request, and the quotas that apply. Refuses a
    /// partition that the request has named before, which limits the work of a request.
    async fn admit(&mut self, log: &NamedLog, permission: Permission) -> Result<(RaftGroup, Meters), ApiError> {
        let session = self.session;
        let name = &log.topic.name;
        let admitted = match self.last.take().filter(|(topic, _)| topic.id == log.topic.id) {
            Some((_, admitted)) => admitted,
            None => {
                let admission = Admission { spends: self.spends, ..Admission::default() };
                let entered = session.enter(admission, &|needs| needs.on(permission, name.as_str())).await;
                entered.and_then(|meters| session.check_audit(name).map(|()| meters))
            }
        };
        self.last = Some((Arc::clone(&log.topic), admitted.clone()));
        let meters = admitted?;
        let group = session.serving_group(log, self.zone)?;
        if !self.named.insert(group.id()) {
            return Err(ApiError::new(Reason::InvalidArgument, format!("the request names {} twice", log.label())));
        }
        Ok((group, meters))
    }
}

impl Session {
    /// This node's replica of a partition, if the replica believes that it leads, or is a follower that may serve a
    /// consumer in its zone.
    fn serving_group(&self, log: &NamedLog, zone: ConsumerZone<'_>) -> Result<RaftGroup, ApiError> {
        let NamedLog { topic, index } = log;
        let missing = || ApiError::partition_not_found(&topic.name, *index, topic.partition_count());
        let id = topic.partition(*index).ok_or_else(missing)?.group;
        match self.cluster.router.groups().get(id) {
            Some(group) if self.may_serve(&group, zone) => Ok(group),
            other => Err(match other.and_then(|group| known(&group.leadership())) {
                Some(leader) => ApiError::not_leader(&log.label(), leader, &self.cluster.map.current()),
                None => ApiError::no_leader(&log.label()),
            }),
        }
    }

    /// The log's range after a read barrier. Without the barrier, a new leader may not have applied all acknowledged
    /// records.
    async fn confirmed_range(&self, log: &NamedLog, group: &RaftGroup) -> Result<LogRange, ApiError> {
        // Without a working leader, the read barrier would take seconds to fail.
        if !group.has_working_leader() {
            return Err(ApiError::no_leader(&log.label()));
        }
        let confirmed = self.deadline.limit(Box::pin(group.read_barrier())).await.map_err(|_| ApiError::expired())?;
        confirmed.map_err(|error| ApiError::from_barrier(error, &log.label()))?;
        Ok(LogRange::now(group))
    }
}
