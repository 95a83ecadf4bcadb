//! `SetConsumerGroupOffsets`: resolves positions to offsets, and commits them as a client that is no member.

use std::collections::{BTreeMap, BTreeSet};

use futures::stream::{self, StreamExt, TryStreamExt};
use quorate_model::Reason;
use quorate_model::access::Permission;
use quorate_model::coordinator::{Committer, GroupCommand, Groups, NewOffset, OffsetCommit, STATE_BYTES_MAX};
use quorate_model::meta::caller_limits::exceeds_share;
use quorate_proto::internal::query_groups_request::Query;
use quorate_proto::v1;

use super::check_empty;
use crate::log::convert;
use crate::log::read::Start;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALLS_AT_ONCE;
use crate::platform::partition::Partition;
use crate::session::Session;
use crate::session::operations::unary_operations;

/// The most partitions in one request.
const PARTITIONS_MAX: usize = 10_000;

/// A partition, the position that it should get, and the request's field with that position, for errors.
type Target = (Partition, Start, String);

unary_operations! {
    /// Sets the offsets of a consumer group that has no members.
    set_consumer_group_offsets(SetConsumerGroupOffsetsRequest) -> SetConsumerGroupOffsetsResponse =
        handle_set_consumer_group_offsets;
}

impl Session {
    async fn handle_set_consumer_group_offsets(
        &self,
        request: v1::SetConsumerGroupOffsetsRequest,
        deadline: Deadline,
    ) -> Result<v1::SetConsumerGroupOffsetsResponse, ApiError> {
        let v1::SetConsumerGroupOffsetsRequest { name, positions, dry_run } = request;
        let targets = self.targets(positions).await?;
        let group = self.find_groups(&name, deadline).await?.into_consumer_group(Reason::InvalidArgument)?;
        group.as_ref().map_or(Ok(()), check_empty)?;
        self.check_coordinator_limit(&name, group.unwrap_or_default(), &targets, deadline).await?;
        let resolve = |(partition, start, field): Target| async move {
            let offset = self.cluster.offset_in(&partition, start, &field, deadline).await?;
            Ok::<_, ApiError>((partition, offset.get()))
        };
        let offsets: Vec<_> = stream::iter(targets).map(resolve).buffered(PEER_CALLS_AT_ONCE).try_collect().await?;
        if !dry_run {
            let topics: BTreeSet<_> = offsets.iter().map(|(partition, _)| partition.id.topic).collect();
            let detail = match offsets.as_slice() {
                [(partition, offset)] => format!("{} to offset {offset}", partition.label()),
                [(first, _), ..] if topics.len() == 1 => format!("{} partitions of {}", offsets.len(), first.topic),
                all => format!("{} partitions of {} topics", all.len(), topics.len()),
            };
            self.audit("group.seek", &name, detail, deadline).await?;
            let offsets = offsets.iter().map(|(partition, offset)| new_offset(partition, *offset));
            let commit = OffsetCommit { group: name.clone(), by: Committer::outsider(), offsets: offsets.collect() };
            self.change_group(&name, GroupCommand::Commit(commit), deadline).await?;
        }
        let offsets = offsets.into_iter().map(|(partition, offset)| v1::ConsumerGroupOffset {
            topic: partition.topic.to_string(),
            partition: partition.id.index,
            offset,
        });
        Ok(v1::SetConsumerGroupOffsetsResponse { offsets: offsets.collect() })
    }

    /// Refuses new offsets that would take the caller beyond its share of the coordinator's state, like a Kafka commit.
    /// This node computes the caller's use itself, because the coordinator may be another node, which doesn't know the
    /// caller.
    async fn check_coordinator_limit(
        &self,
        name: &str,
        group: v1::ConsumerGroup,
        targets: &[Target],
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let is_own = |name: &str| self.may(Permission::SubscriptionsConsume, name);
        let stored = group.partitions.iter().filter(|it| it.committed_offset.is_some());
        let stored: BTreeSet<_> = stored.map(|it| (it.topic.as_str(), it.partition)).collect();
        let added = targets.iter().filter(|(it, ..)| !stored.contains(&(it.topic.as_str(), it.id.index)));
        let added = Vec::from_iter(added.map(|(partition, ..)| new_offset(partition, 0)));
        // Only a grant for all names matches the empty name. All groups count as such a caller's own, so it has no
        // limit.
        if added.is_empty() || is_own("") {
            return Ok(());
        }

        let partition = self.broker.kafka.coordinators.partition(name, deadline).await?;
        let growth = Groups::default().growth(name, &added) as u64;
        let mut own = growth;
        let mut after = String::new();
        loop {
            let page = self.query_groups(&partition, Query::NamesAfter(after), deadline).await?;
            own += page.names.iter().zip(page.group_bytes).filter(|(it, _)| is_own(it)).map(|(_, it)| it).sum::<u64>();
            let all = page.state_bytes + growth;
            if exceeds_share(own, all, STATE_BYTES_MAX as u64) {
                let caller = self.caller.identity(&self.cluster.map.current()).map(|it| it.to_string());
                self.cluster.caller_limits.note_reached(&caller.unwrap_or_default(), "a coordinator's bytes of groups");
                let text = format!(
                    "group {name:?}: your groups would have at least {own} bytes, which is more than your share of \
                     their coordinator's {STATE_BYTES_MAX}; delete unused groups"
                );
                return Err(ApiError::new(Reason::CatalogFull, text)
                    .with("value", &own)
                    .with("limit", &STATE_BYTES_MAX));
            }
            if !page.more || !exceeds_share(all, all, STATE_BYTES_MAX as u64) {
                return Ok(());
            }
            after = page.names.last().cloned().unwrap_or_default();
        }
    }

    /// Lists the partitions that the positions name, by topic and index.
    async fn targets(&self, positions: Vec<v1::ConsumerGroupPosition>) -> Result<Vec<Target>, ApiError> {
        let mut targets = BTreeMap::new();
        for (place, wanted) in positions.into_iter().enumerate() {
            let topic = self.cluster.topic(&wanted.topic).await?;
            let field = format!("positions[{place}].position");
            self.check_audit(&topic.name)?;
            let start = convert::start(wanted.position.ok_or_else(|| ApiError::missing(&field))?, &field)?;
            let partitions = self.cluster.partitions(&topic, wanted.partition.as_slice()).await?;
            for partition in partitions {
                let key = (partition.topic.clone(), partition.id.index);
                let label = partition.label();
                if targets.insert(key, (partition, start, field.clone())).is_some() {
                    return Err(ApiError::invalid(Reason::InvalidArgument, "positions", &label, "each partition once"));
                }
            }
            if targets.len() > PARTITIONS_MAX {
                let value = format!("{} partitions", targets.len());
                let expected = format!("at most {PARTITIONS_MAX}");
                return Err(ApiError::invalid(Reason::InvalidArgument, "positions", &value, &expected));
            }
        }
        if targets.is_empty() {
            return Err(ApiError::missing("positions"));
        }
        Ok(targets.into_values().collect())
    }
}

fn new_offset(partition: &Partition, offset: u64) -> NewOffset {
    let offset = i64::try_from(offset).unwrap_or(i64::MAX);
    NewOffset { partition: partition.id, offset, leader_epoch: -1, metadata: String::new() }
}
