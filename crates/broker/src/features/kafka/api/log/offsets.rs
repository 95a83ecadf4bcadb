//! Looks up offsets in logs, and removes the records before an offset. Both begin with a read barrier.

use futures::future::join_all;
use quorate_consensus::RaftGroup;
use quorate_model::access::Permission;
use quorate_model::partition::subscription::Accounting;
use quorate_model::{Offset, PartitionCommand, PartitionMachine, Reason, Reply};
use tokio::sync::Semaphore;

use super::{Isolation, LogAdmission, LogRange, NamedLog};
use crate::log::led_partition::LedPartition;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::router::Routing;
use crate::session::Session;

/// The most searches by time that one request runs concurrently. Each may decompress a batch.
const SEARCHES_AT_ONCE: usize = 4;

/// An offset to look up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetQuery {
    /// The oldest offset.
    Start,
    /// The offset at which reading ends.
    End,
    /// The highest offset at which a consumer may wait. A consumer beyond it must reset its position.
    WaitLimit,
    /// The first record whose timestamp isn't before this time, in milliseconds.
    Time(u64),
    /// The first record with the greatest timestamp.
    NewestTime,
    /// The oldest offset that the nodes store themselves.
    LocalStart,
    /// The last offset that is only in the tier.
    NewestTiered,
}

/// The answer to an [`OffsetQuery`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FoundOffset {
    /// The offset.
    pub offset: Offset,
    /// The record's timestamp, if the query was about time.
    pub time_ms: Option<u64>,
}

impl Session {
    /// Looks up an offset in each partition; `None` if no record matches. Needs `topics.read` or `topics.get`.
    pub async fn find_offsets(
        &self,
        queries: &[(NamedLog, OffsetQuery)],
        isolation: Isolation,
    ) -> Vec<Result<Option<FoundOffset>, ApiError>> {
        let mut admission = LogAdmission::new(self, None);
        let searches = Semaphore::new(SEARCHES_AT_ONCE);
        let mut lookups = Vec::with_capacity(queries.len());
        for (log, query) in queries {
            let may_read = self.may(Permission::TopicsRead, log.topic.name.as_str());
            let admitted = admission.admit(log, if may_read { Permission::TopicsRead } else { Permission::TopicsGet });
            let group = admitted.await.map(|(group, _)| group);
            let searches = &searches;
            lookups.push(async move { Box::pin(self.find_offset(log, group?, *query, isolation, searches)).await });
        }
        join_all(lookups).await
    }

    async fn find_offset(
        &self,
        log: &NamedLog,
        group: RaftGroup,
        query: OffsetQuery,
        isolation: Isolation,
        searches: &Semaphore,
    ) -> Result<Option<FoundOffset>, ApiError> {
        let range = self.confirmed_range(log, &group).await?;
        let end = range.readable_end(isolation);
        let since_ms = match query {
            OffsetQuery::Start => return Ok(Some(FoundOffset { offset: range.start, time_ms: None })),
            OffsetQuery::End => return Ok(Some(FoundOffset { offset: end, time_ms: None })),
            OffsetQuery::WaitLimit => {
                let offset = range.wait_limit(&self.cluster.map.current(), log);
                return Ok(Some(FoundOffset { offset, time_ms: None }));
            }
            OffsetQuery::LocalStart | OffsetQuery::NewestTiered => {
                let local = group.look(PartitionMachine::local_start).unwrap_or(range.start).max(range.start);
                let tiered = || (local > range.start).then(|| Offset::new(local.get() - 1));
                let offset = if query == OffsetQuery::LocalStart { Some(local) } else { tiered() };
                return Ok(offset.map(|offset| FoundOffset { offset, time_ms: None }));
            }
            OffsetQuery::Time(time_ms) => Some(time_ms),
            OffsetQuery::NewestTime => None,
        };

        let search = async {
            let _turn = searches.acquire().await;
            loop {
                let start = LogRange::now(&group).start;
                let found = match since_ms {
                    Some(time_ms) => group.first_record_since(time_ms).await,
                    None => group.newest_record(end).await,
                };
                // A search that has failed while retention moved the log start is repeated.
                if found.is_ok() || LogRange::now(&group).start == start {
                    break found;
                }
            }
        };

        let found = self.deadline.limit(search).await.map_err(|_| ApiError::expired())?;
        let found = found.map_err(|error| ApiError::from_read(error, &log.label()))?;
        let found = found.filter(|(offset, _)| *offset < end);
        Ok(found.map(|(offset, time_ms)| FoundOffset { offset, time_ms: Some(time_ms) }))
    }

    /// Removes each partition's messages before an offset, or all if it is `None`. Returns the new first offsets.
    /// Subscriptions count the messages that they haven't settled as lost.
    pub async fn remove_before(&self, cuts: &[(NamedLog, Option<Offset>)]) -> Vec<Result<Offset, ApiError>> {
        let mut admission = LogAdmission::new(self, None);
        let mut results = Vec::with_capacity(cuts.len());
        for cuts in cuts.chunk_by(|one, next| one.0.topic.id == next.0.topic.id) {
            let mut checks = Vec::with_capacity(cuts.len());
            for (log, offset) in cuts {
                let admitted = admission.admit(log, Permission::TopicsErase).await;
                checks.push(async move { Box::pin(self.check_removal(log, admitted?.0, *offset)).await });
            }
            let removals = join_all(checks).await;
            let audited = self.audit_removals(&removals).await;
            let mut removing = Vec::with_capacity(removals.len());
            for removal in removals {
                let removal = removal.and_then(|removal| audited.clone().map(|()| removal));
                removing.push(async move { Box::pin(self.remove(removal?)).await });
            }
            results.extend(join_all(removing).await);
        }
        results
    }

    async fn check_removal(&self, log: &NamedLog, group: RaftGroup, to: Option<Offset>) -> Result<Removal, ApiError> {
        let partition = Partition::of(&log.topic, log.index)?;
        partition.check_writable()?;
        self.cluster.check_open(log.topic.id).await?;
        if self.cluster.map.current().kafka_settings(log.topic.id).keeps_everything() {
            let text = format!("topic {} allows no deletion: its cleanup.policy lacks `delete`", log.topic.name);
            return Err(ApiError::new(Reason::TopicInUse, text));
        }
        let range = self.confirmed_range(log, &group).await?;
        let to = to.unwrap_or(range.end).max(range.start);
        range.check(to, log)?;
        Ok(Removal { partition, group, to, is_needed: to > range.start })
    }

    /// Writes one audit event for the removals in all partitions of one topic.
    async fn audit_removals(&self, removals: &[Result<Removal, ApiError>]) -> Result<(), ApiError> {
        let needed: Vec<&Removal> = removals.iter().flatten().filter(|removal| removal.is_needed).collect();
        let Some(first) = needed.first() else { return Ok(()) };
        let describe = |it: &&Removal| format!("partition {} before offset {}", it.partition.id.index, it.to);
        let detail = needed.iter().map(describe).collect::<Vec<_>>().join(", ");
        self.audit("topics.purge", first.partition.topic.as_str(), detail, self.deadline).await
    }

    async fn remove(&self, Removal { partition, group, to, is_needed }: Removal) -> Result<Offset, ApiError> {
        let from = group.look(PartitionMachine::first_offset).unwrap_or_default();
        if !is_needed || to <= from {
            return Ok(to.max(from));
        }

        let _trim_lock = self.deadline.limit(group.lock_trims()).await.map_err(|_| ApiError::expired())?;
        let lost = match LedPartition::of(&self.cluster, &group) {
            Some(led) => self.broker.dispatch.scans.count_lost(&led, to).await?.unwrap_or_default(),
            None => Vec::new(),
        };
        // Another trim may have been applied before the count. The count applies only with the present first offset.
        let from = group.look(PartitionMachine::first_offset).unwrap_or_default().min(to);
        let command = PartitionCommand::Account(Accounting::RemoveBefore { removed: from..to, lost }).encode();
        let executed = self.cluster.router.execute(partition.target(), command, Routing::Direct, self.deadline).await;
        match executed.map_err(|error| self.cluster.route_error(error, &partition, Routing::Direct))? {
            Reply::LogStart(first) => Ok(first),
            other => Err(ApiError::internal(format!("{} answered a removal with {other:?}", partition.label()))),
        }
    }
}

/// A checked request to remove the messages before `to`.
struct Removal {
    partition: Partition,
    group: RaftGroup,
    to: Offset,
    /// Whether the log has any message before `to`.
    is_needed: bool,
}
