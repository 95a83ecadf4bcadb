//! Seeks a subscription by sending a command to each of its partitions.

use futures::stream::{self, StreamExt, TryStreamExt};
use quorate_model::limits::REQUEST_ID_BYTES_MAX;
use quorate_model::partition::subscription::{OwedOffsets, REWIND_LEVEL, Rewind};
use quorate_model::{Executed, Offset, PartitionCommand, Reason, Reply, SubscriptionInfo, SubscriptionName};
use quorate_proto::v1;
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64;

use super::snapshot::restores;
use crate::log::convert;
use crate::log::convert::positions::targets;
use crate::log::read::Start;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALLS_AT_ONCE;
use crate::platform::partition::Partition;
use crate::routing::router::{LEADER_POLL, Routing};
use crate::session::Session;
use crate::session::operations::unary_operations;

unary_operations! {
    /// Moves a subscription to a position or a snapshot.
    seek_subscription(SeekSubscriptionRequest) -> SeekSubscriptionResponse = handle_seek_subscription;
}

impl Session {
    /// Validates the request before moving any partition.
    async fn handle_seek_subscription(
        &self,
        request: v1::SeekSubscriptionRequest,
        deadline: Deadline,
    ) -> Result<v1::SeekSubscriptionResponse, ApiError> {
        let v1::SeekSubscriptionRequest { name, position, partitions, request_id, snapshot, force } = request;
        let name = SubscriptionName::parse(&name)?;
        let request = request_number(&request_id)?;
        // Catches up with the map, to include partitions that were just added.
        self.cluster.known_map(deadline).await?;
        let info = self.cluster.subscription(name.as_str()).await?;
        self.cluster.check_open(info.topic).await?;
        let all = self.partitions_of(&info).await?;
        let info = &*info;

        let commands: Vec<(Partition, PartitionCommand)> = if snapshot.is_empty() {
            let whole = position.map(|position| convert::start(position, "position")).transpose()?;
            let targets = targets(all, whole, partitions, "position")?;
            let targets = stream::iter(targets).map(|(partition, start)| async move {
                let to = self.cluster.offset_in(&partition, start, "position", deadline).await?;
                let command = if matches!(start, Start::Time(_)) && !force {
                    Box::pin(self.seek_keeping_owed(&partition, info, request, to, deadline)).await?
                } else {
                    PartitionCommand::Seek { subscription: info.id, request, to }
                };
                Ok::<_, ApiError>((partition, command))
            });
            targets.buffered(PEER_CALLS_AT_ONCE).try_collect().await?
        } else if position.is_some() || !partitions.is_empty() {
            let expected = "either a snapshot, or position and partitions";
            return Err(ApiError::invalid(Reason::InvalidArgument, "snapshot", &"<bytes>", expected));
        } else {
            let map = self.cluster.map.current();
            restores(all, map.subscriptions_of(info.topic).len(), info.id, request, &snapshot)?
        };

        self.audit("subscriptions.seek", name.as_str(), described(&commands, force), deadline).await?;
        let moved: Vec<(u32, Result<Offset, ApiError>)> = stream::iter(commands)
            .map(|(partition, command)| async move {
                // The subscription is begun in the partition before it is moved. Otherwise a partition that never had a
                // consumer wouldn't count the messages that retention has deleted as lost.
                let moved = match self.begin_in(&partition, info, deadline).await {
                    Ok(()) => self.move_in(&partition, &command, deadline).await,
                    Err(error) => Err(error),
                };
                (partition.id.index, moved)
            })
            .buffered(PEER_CALLS_AT_ONCE)
            .collect()
            .await;
        answer(moved)
    }

    /// Builds a command that delivers the messages from `to` on again, and drops no older one that is owed.
    async fn seek_keeping_owed(
        &self,
        partition: &Partition,
        info: &SubscriptionInfo,
        request: u64,
        to: Offset,
        deadline: Deadline,
    ) -> Result<PartitionCommand, ApiError> {
        let subscription = info.id;
        self.begin_in(partition, info, deadline).await?;
        if self.cluster.map.current().writable_level() < REWIND_LEVEL {
            // The leader may be older, and the status is what every version answers.
            let first_owed = self.status_in(partition, info, deadline).await.lowest_owed_offset;
            if first_owed.ok_or_else(|| ApiError::no_leader(&partition.label()))? >= to.get() {
                return Ok(PartitionCommand::Seek { subscription, request, to });
            }
            let text = format!(
                "subscription {} owes messages of {} from before that time, which a seek can keep only once the \
                 cluster's upgrade is finished (`quorate cluster finish-upgrade`)",
                info.name,
                partition.label()
            );
            return Err(ApiError::new(Reason::WouldDropMessages, text).with("partition", &partition.id.index));
        }

        // Messages that aren't searched yet count as owed, and would be delivered again. Each call continues the
        // search.
        loop {
            let counted = self.count_owed_in(partition, info.name.as_str(), to, true, deadline).await?;
            if !counted.estimated {
                let too_large = |error| ApiError::new(Reason::SnapshotTooLarge, format!("{}: {error}", info.name));
                let owed = OwedOffsets::decode(&counted.offsets).map_err(too_large)?;
                return Ok(PartitionCommand::Rewind(Rewind { subscription, request, to, owed }));
            }
            deadline.limit(sleep(LEADER_POLL)).await.map_err(|_| ApiError::unanswered(Executed::No))?;
        }
    }

    async fn move_in(
        &self,
        partition: &Partition,
        command: &PartitionCommand,
        deadline: Deadline,
    ) -> Result<Offset, ApiError> {
        match self.execute_in(partition, command, deadline).await? {
            Reply::Seeked(offset) => Ok(offset),
            other => Err(ApiError::internal(format!("{} answered a seek with {other:?}", partition.label()))),
        }
    }

    pub(super) async fn execute_in(
        &self,
        partition: &Partition,
        command: &PartitionCommand,
        deadline: Deadline,
    ) -> Result<Reply, ApiError> {
        let executed =
            self.cluster.router.execute(partition.target(), command.encode(), Routing::Forward, deadline).await;
        executed.map_err(|error| self.cluster.route_error(error, partition, Routing::Forward))
    }
}

/// Describes the target of a seek, for the audit log.
fn described(commands: &[(Partition, PartitionCommand)], force: bool) -> String {
    let places = commands.iter().map(|(partition, command)| match command {
        PartitionCommand::Seek { to, .. } | PartitionCommand::Rewind(Rewind { to, .. }) => {
            format!("partition {} to offset {to}", partition.id.index)
        }
        _ => format!("partition {} to a snapshot", partition.id.index),
    });
    places.chain(force.then(|| "with force".to_owned())).collect::<Vec<_>>().join(", ")
}

/// The number by which partitions recognize a retried request. A request without an id gets a new number each time.
fn request_number(request_id: &str) -> Result<u64, ApiError> {
    if request_id.len() > REQUEST_ID_BYTES_MAX {
        let expected = format!("at most {REQUEST_ID_BYTES_MAX} bytes");
        let invalid = ApiError::invalid(Reason::InvalidArgument, "request_id", request_id, &expected);
        return Err(invalid.with("value", &request_id.len()).with("limit", &REQUEST_ID_BYTES_MAX));
    }
    Ok(if request_id.is_empty() { fastrand::u64(..) } else { xxh3_64(request_id.as_bytes()) })
}

/// Succeeds only if all partitions were moved. After an unnoticed partial seek, the caller would wait for messages that
/// never arrive.
fn answer(moved: Vec<(u32, Result<Offset, ApiError>)>) -> Result<v1::SeekSubscriptionResponse, ApiError> {
    let failed: Vec<(u32, ApiError)> =
        moved.iter().filter_map(|(index, outcome)| Some((*index, outcome.clone().err()?))).collect();
    let done: Vec<v1::SeekedPartition> = moved
        .into_iter()
        .filter_map(|(partition, outcome)| Some(v1::SeekedPartition { partition, offset: outcome.ok()?.get() }))
        .collect();
    let Some((_, first)) = failed.first() else { return Ok(v1::SeekSubscriptionResponse { partitions: done }) };
    let list = |indices: Vec<u32>| indices.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let certain = list(done.iter().map(|seeked| seeked.partition).collect());
    let uncertain = list(failed.iter().map(|(index, _)| *index).collect());
    let text =
        format!("not all partitions were certainly moved: {certain} were, {uncertain} may not be: {}", first.message());
    Err(ApiError::new(first.reason(), text)
        .with("moved_partitions", &certain)
        .with("other_partitions", &uncertain)
        .executed(Executed::Maybe))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_seek_fails_and_names_the_partitions() {
        let lost = ApiError::new(Reason::NoLeader, "orders/1 has no leader");
        let moved = vec![(0, Ok(Offset::new(7))), (1, Err(lost)), (2, Ok(Offset::new(9)))];
        let error = answer(moved).expect_err("one wasn't moved");
        assert_eq!(error.reason(), Reason::NoLeader);
        assert!(error.message().contains("0,2 were, 1 may not be: orders/1 has no leader"), "{}", error.message());
        let all = answer(vec![(0, Ok(Offset::new(7)))]).expect("all were moved");
        assert_eq!(all.partitions, [v1::SeekedPartition { partition: 0, offset: 7 }]);
    }

    #[test]
    fn seek_numbers_are_equal_only_for_equal_nonempty_request_ids() {
        assert_eq!(request_number("a").ok(), request_number("a").ok());
        assert_ne!(request_number("a").ok(), request_number("b").ok());
        assert_ne!(request_number("").ok(), request_number("").ok());
        assert!(request_number(&"x".repeat(REQUEST_ID_BYTES_MAX)).is_ok());
        assert!(request_number(&"x".repeat(REQUEST_ID_BYTES_MAX + 1)).is_err());
    }
}
