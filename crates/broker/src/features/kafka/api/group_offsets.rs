//! Commits, fetches and deletes the offsets of Kafka's consumer groups.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_model::access::Permission;
use quorate_model::coordinator::{
    CommittedOffset, Committer, Coordinator, GroupCommand, GroupRejected, NewOffset, OFFSET_METADATA_BYTES_MAX,
    OffsetCommit,
};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{ClusterMap, PartitionId, Reason, TopicState};

use crate::features::kafka::engine::coordinator::groups::{FetchedOffset, GroupError, OffsetQuery, TopicOffset};
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALL_TIMEOUT;
use crate::session::Session;

/// Looks up the topics of one request. It refreshes the cluster map and the grants at most once each.
struct Lookup<'a> {
    session: &'a Session,
    permission: Permission,
    map: Arc<ClusterMap>,
    /// Whether the refresh of the map has succeeded; `None` if it hasn't been tried.
    is_newest: Option<bool>,
    /// Whether a permission check has failed. That check has refreshed the grants, so later checks needn't.
    was_refused: bool,
    checked: BTreeMap<String, Result<(), GroupError>>,
}

impl<'a> Lookup<'a> {
    fn new(session: &'a Session, permission: Permission) -> Self {
        let map = session.cluster.map.current();
        Self { session, permission, map, is_newest: None, was_refused: false, checked: BTreeMap::new() }
    }

    /// Fetches the newest cluster map, so that a topic or partition that it lacks really doesn't exist. A consumer
    /// would reset its position if an outdated map hid its offset.
    async fn refresh(&mut self) -> Result<(), ApiError> {
        let Session { cluster, deadline, .. } = self.session;
        if self.is_newest.is_none() {
            let newest = Box::pin(cluster.newest_map(deadline.within(PEER_CALL_TIMEOUT))).await;
            self.is_newest = Some(newest.is_some());
            self.map = newest.unwrap_or_else(|| cluster.map.current());
        }
        if self.is_newest == Some(true) { Ok(()) } else { Err(cluster.no_metadata_leader()) }
    }

    async fn check_permission(&mut self, topic: &str) -> Result<(), GroupError> {
        if let Some(checked) = self.checked.get(topic) {
            return checked.clone();
        }
        let Session { broker, caller, .. } = self.session;
        let permission = self.permission;
        let checked = broker.access.check(caller, &|needs| needs.on(permission, topic), self.was_refused).await;
        self.was_refused |= checked.is_err();
        let checked = checked.map_err(|error| GroupError::Topic(Arc::new(error)));
        self.checked.insert(topic.to_owned(), checked.clone());
        checked
    }

    /// Finds a partition on which the caller has the permission.
    async fn partition(&mut self, topic: &str, index: i32) -> Result<PartitionId, GroupError> {
        self.check_permission(topic).await?;
        let find = |map: &ClusterMap| {
            let topic = map.topic(topic)?;
            let index = u32::try_from(index).ok()?;
            (is_consumable(topic) && index < topic.partition_count()).then(|| PartitionId::new(topic.id, index))
        };
        if find(&self.map).is_none() {
            self.refresh().await?;
        }
        find(&self.map).ok_or_else(|| {
            let text = format!("there is no partition {index} of a topic with this name");
            GroupError::Topic(Arc::new(ApiError::new(Reason::PartitionNotFound, text)))
        })
    }
}

fn is_consumable(topic: &TopicState) -> bool {
    topic.name.as_str() != quorate_model::coordinator::GROUPS_TOPIC
}

/// The topic of a partition that exists. Groups get their offsets in a new partition before it does.
fn topic_of(map: &ClusterMap, partition: PartitionId) -> Option<&Arc<TopicState>> {
    map.topic_by_id(partition.topic).filter(|topic| partition.index < topic.partition_count())
}

fn is_missing(error: &GroupError) -> bool {
    matches!(error, GroupError::Topic(error) if error.reason() == Reason::PartitionNotFound)
}

/// The offset that a group has for a partition, and whether a transaction may still change it.
type StoredOffset = (Option<CommittedOffset>, bool);

impl Session {
    /// Checks the permission, the partition and the metadata of each offset. Returns the offsets that pass, and the
    /// outcome of every offset in the order of the request.
    pub(super) async fn check_offsets(
        &self,
        offsets: Vec<TopicOffset>,
    ) -> (Vec<NewOffset>, Vec<Result<(), GroupError>>) {
        let mut lookup = Lookup::new(self, Permission::TopicsRead);
        let mut passed = Vec::new();
        let mut outcomes = Vec::new();
        for TopicOffset { topic, partition, offset, leader_epoch, metadata } in offsets {
            outcomes.push(match lookup.partition(&topic, partition).await {
                Ok(_) if metadata.len() > OFFSET_METADATA_BYTES_MAX => Err(GroupError::MetadataTooLarge),
                found => found.map(|partition| passed.push(NewOffset { partition, offset, leader_epoch, metadata })),
            });
        }
        (passed, outcomes)
    }

    /// Commits offsets, and returns the outcome for each. The valid offsets are stored together, in one command.
    ///
    /// # Errors
    /// If the caller may not use the group, or this node is not its coordinator.
    pub async fn commit_offsets(
        &self,
        group: &str,
        by: Committer,
        offsets: Vec<TopicOffset>,
    ) -> Result<Vec<Result<(), GroupError>>, GroupError> {
        let led = self.coordinator_with(Permission::SubscriptionsConsume, group).await?;
        if is_planted(Bug::CommitFencedOutsideApply) {
            led.look(|coordinator| coordinator.groups().check_commit(group, &by, false))?;
        }
        let (offsets, outcomes) = self.check_offsets(offsets).await;
        let committed = if offsets.is_empty() {
            Ok(())
        } else if by.is_outsider() && led.classic.has_members(group) {
            // A client that is no member may commit only to an empty group. This is checked here too, because the
            // replicated state doesn't know the members that wait for the first generation.
            Err(GroupRejected::UnknownMember.into())
        } else if let Err(full) = led.check_caller_limit(&self.caller, |state| state.groups().growth(group, &offsets)) {
            Err(full.into())
        } else {
            // A commit counts as a heartbeat. The heartbeat's result is ignored, because the state machine decides
            // whether it accepts the commit.
            let _ = led.classic.heartbeat(group, &by);
            let commit = OffsetCommit { group: group.to_owned(), by, offsets };
            self.answered(led.change_group(GroupCommand::Commit(commit))).await
        };
        Ok(outcomes.into_iter().map(|outcome| outcome.and_then(|()| committed.clone())).collect())
    }

    /// Returns a group's offsets, including all commits that were acknowledged before the call. The partitions of one
    /// topic are adjacent, and each appears once.
    ///
    /// # Errors
    /// If the caller may not see the group, its member epoch is outdated, or this node is not the coordinator.
    pub async fn fetch_offsets(&self, group: &str, query: OffsetQuery) -> Result<Vec<FetchedOffset>, GroupError> {
        let led = self.coordinator_with(Permission::SubscriptionsGet, group).await?;
        let OffsetQuery { topics, member, requires_stable } = query;
        let mut lookup = Lookup::new(self, Permission::TopicsGet);
        let mut named = Vec::new();
        for (topic, partitions) in topics.iter().flatten() {
            for index in partitions {
                match lookup.partition(topic, *index).await {
                    Err(GroupError::Api(error)) => return Err(error.into()),
                    found => named.push((topic.as_str(), *index, found)),
                }
            }
        }

        let wanted = topics.as_ref().map(|_| named.iter().filter_map(|(_, _, it)| it.as_ref().ok().copied()).collect());
        let mut stored = led.read(|coordinator| stored(coordinator, group, member.as_ref(), wanted)).await??;
        if topics.is_none() && stored.keys().any(|partition| topic_of(&lookup.map, *partition).is_none()) {
            lookup.refresh().await?;
        }

        // A query without topics gets all stored offsets whose topics the caller may see.
        let map = &lookup.map;
        if topics.is_none() {
            let name = |partition: &PartitionId| {
                let name = topic_of(map, *partition)?.name.as_str();
                let index = i32::try_from(partition.index).ok()?;
                self.may(Permission::TopicsGet, name).then_some((name, index, Ok(*partition)))
            };
            named = stored.keys().filter_map(name).collect();
        }
        let mut seen = BTreeSet::new();
        named.retain(|(topic, index, _)| seen.insert((*topic, *index)));

        let fetched = |(topic, partition, found): (&str, i32, Result<PartitionId, GroupError>)| {
            let topic = topic.to_owned();
            let mut offset = TopicOffset { topic, partition, offset: -1, leader_epoch: -1, metadata: String::new() };
            let error = match found.map(|id| (id, stored.remove(&id).unwrap_or_default())) {
                Ok((_, (_, true))) if requires_stable => Some(GroupError::UnstableOffset),
                Ok((id, (Some(committed), _))) => {
                    offset.leader_epoch = self.known_epoch(map, id, committed.leader_epoch);
                    offset.offset = committed.offset;
                    offset.metadata = committed.metadata;
                    None
                }
                // The topic's first import isn't complete, so the group's offset may still come. A consumer that was
                // told of no offset would reset its position.
                Ok((id, _)) if map.imports.get(&id.topic).is_some_and(|it| !it.is_finished && it.synced_ms == 0) => {
                    Some(GroupError::UnstableOffset)
                }
                Ok(_) => None,
                Err(error) => Some(error).filter(|error| !is_missing(error)),
            };
            FetchedOffset { offset, error }
        };
        Ok(named.into_iter().map(fetched).collect())
    }

    /// Returns a committed leader epoch, or -1 if it is above the partition's own epoch. That happens to offsets from
    /// another cluster, and the Java client would then ignore all metadata of the partition.
    fn known_epoch(&self, map: &ClusterMap, partition: PartitionId, epoch: i32) -> i32 {
        let state = map.topic_by_id(partition.topic).and_then(|topic| topic.partition(partition.index));
        let term = state.and_then(|state| self.cluster.router.leader(state.group)).map(|leader| leader.term);
        if term.is_some_and(|term| (0..=map.leader_epoch(partition.topic, term)).contains(&epoch)) { epoch } else { -1 }
    }

    /// Deletes a group's offsets for partitions of topics that it doesn't consume, and returns the outcome for each.
    ///
    /// # Errors
    /// If the group doesn't exist, has members that are no consumers, or this node is not its coordinator.
    pub async fn delete_offsets(
        &self,
        group: &str,
        partitions: &[(&str, i32)],
    ) -> Result<Vec<Result<(), GroupError>>, GroupError> {
        let led = self.coordinator_with(Permission::SubscriptionsDelete, group).await?;
        let mut lookup = Lookup::new(self, Permission::TopicsRead);
        let mut found = Vec::new();
        for (topic, index) in partitions {
            found.push(lookup.partition(topic, *index).await);
        }

        // The offsets of a topic that a member subscribes to can't be deleted.
        let existing = partitions.iter().zip(&found).filter(|(_, found)| found.is_ok());
        let topics: BTreeSet<&str> = existing.map(|((topic, _), _)| *topic).collect();
        let subscribed = led.read(|coordinator| {
            let row = coordinator.groups().get(group);
            // The topics of members that wait for the first generation aren't known yet.
            if row.is_none_or(|row| row.is_empty()) && led.classic.has_members(group) {
                return Err(GroupRejected::NotEmpty);
            }
            let topics = topics.iter().map(|topic| (*topic, *topic));
            row.ok_or(GroupRejected::NotFound)?.subscribed_among(topics).ok_or(GroupRejected::NotEmpty)
        });
        let subscribed = subscribed.await??;
        for (found, (topic, _)) in found.iter_mut().zip(partitions) {
            if found.is_ok() && subscribed.contains(topic) {
                *found = Err(GroupError::Subscribed);
            }
        }

        let partitions: Vec<PartitionId> = found.iter().flatten().copied().collect();
        if !partitions.is_empty() {
            let detail = format!("{} partitions", partitions.len());
            self.audit("group.delete_offsets", group, detail, self.deadline).await?;
            let remove = GroupCommand::RemoveOffsets { group: group.to_owned(), partitions, through_index: u64::MAX };
            self.answered(led.change_group(remove)).await?;
        }
        Ok(found.into_iter().map(|found| found.map(drop)).collect())
    }
}

/// Copies a group's offsets for the `wanted` partitions, or for all.
fn stored(
    coordinator: &Coordinator,
    group: &str,
    member: Option<&(String, i32)>,
    wanted: Option<BTreeSet<PartitionId>>,
) -> Result<BTreeMap<PartitionId, StoredOffset>, GroupRejected> {
    let Some(row) = coordinator.groups().get(group) else { return Ok(BTreeMap::new()) };
    if let Some((group, (member_id, epoch))) = row.consumer().zip(member) {
        group.check_fetch(member_id, *epoch)?;
    }
    let wanted = wanted.unwrap_or_else(|| row.offsets.keys().copied().collect());
    Ok(wanted.into_iter().map(|it| (it, (row.offsets.get(&it).cloned(), row.is_pending(it)))).collect())
}
