//! Prepares a topic for more partitions, which move most keys to another partition (docs/design/publishing.md).

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use quorate_model::coordinator::GROUPS_TOPIC;
use quorate_model::level::OLDEST_LEVEL;
use quorate_model::meta::deduplication::TopicCommand;
use quorate_model::meta::kafka_settings::KafkaSettings;
use quorate_model::meta::topic_options::TopicOptions;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::subscription::OwedOffsets;
use quorate_model::{ClusterMap, Offset, Reason, TopicChange, TopicState};
use quorate_proto::internal::AddedPartitions;
use quorate_proto::internal::query_groups_request::Query;

use crate::features::kafka::engine::coordinator::consumer_groups::{self, uncommitted};
use crate::log::read::{Fetched, Start};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALLS_AT_ONCE;
use crate::platform::partition::Partition;
use crate::routing::router::Routing;
use crate::session::Session;

/// The longest search for a key among a topic's unfinished messages.
const KEY_SEARCH_TIME_MAX: Duration = Duration::from_secs(5);

/// Whether a request accepts that new partitions break the order of keys, or deduplication.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MovedKeys {
    Accepted,
    Refused,
}

/// The ways in which new partitions would do harm in one of the present ones.
enum KeyHazard {
    UnfinishedKey(Offset),
    DeduplicationIds,
    /// The search for keys has run out of time.
    LargeBacklog,
    OlderLeader,
}

impl KeyHazard {
    fn refusal(&self, partition: &Partition) -> ApiError {
        let why = match self {
            Self::UnfinishedKey(offset) => {
                format!("has an unfinished message with a key at offset {offset}, which later ones could overtake")
            }
            Self::DeduplicationIds => {
                "has deduplication ids within their window, whose repeats could be stored again".to_owned()
            }
            Self::LargeBacklog => "has too many unfinished messages to search them for keys".to_owned(),
            Self::OlderLeader => "has a leader of an older version, which can't be asked about its keys".to_owned(),
        };
        let index = partition.id.index;
        let text = format!("more partitions would move keys, and partition {index} of {} {why}", partition.topic);
        ApiError::new(Reason::WouldMoveKeys, text).with("topic", &partition.topic).with("partition", &index)
    }
}

impl Session {
    /// Checks the partitions that a change adds, if it adds any. `kafka` are the Kafka settings that the change sets.
    /// Returns what [`Session::start_groups_in`] needs.
    pub(super) async fn check_added_partitions(
        &self,
        change: &TopicChange,
        kafka: Option<&KafkaSettings>,
        moved_keys: MovedKeys,
        deadline: Deadline,
    ) -> Result<Option<AddedPartitions>, ApiError> {
        let Some(wanted) = change.partitions else { return Ok(None) };
        let map = self.cluster.known_map(deadline).await?;
        // A copy gets its keys' partitions, and its groups' offsets, from its source.
        let grows = |topic: &TopicState| wanted > topic.partition_count() && !map.is_importing(topic.id);
        let Some(topic) = map.topic(change.name.as_str()).filter(|topic| grows(topic)) else { return Ok(None) };

        // A change that can't succeed gets its own error, and not the advice to force it.
        let TopicChange { partitions, replication_factor, etag, .. } = *change;
        let growth = TopicChange { partitions, replication_factor, etag, ..TopicChange::new(change.name.clone()) };
        let growth = TopicCommand::Update(growth);
        self.check_replica_limit(growth.requested_size())?;
        map.dry_run(growth, TopicOptions::default())?;

        if map.kafka_settings(topic.id).is_compacted() || kafka.is_some_and(KafkaSettings::is_compacted) {
            self.check_no_values(topic, deadline).await?;
        }
        if moved_keys == MovedKeys::Refused {
            self.check_keys(&map, topic, deadline).await?;
        }
        Ok(Some(AddedPartitions { topic_id: topic.id.get(), present: topic.partition_count(), wanted }))
    }

    /// Makes the Kafka groups that consume a topic start at 0 in the partitions that it is about to get.
    pub(super) async fn start_groups_in(&self, added: AddedPartitions, deadline: Deadline) -> Result<(), ApiError> {
        let map = self.cluster.map.current();
        let query = Query::StartIn(added);
        let start = async |coordinator: &Partition| {
            let coordinators = &self.broker.kafka.coordinators;
            match consumer_groups::query(&self.cluster, coordinators, coordinator, &query, Routing::Forward, deadline)
                .await
            {
                Err(error) if !is_from_older_coordinator(&map, &error) => Err(error),
                _ => Ok(()),
            }
        };
        try_join_all(coordinators(&map)?.iter().map(start)).await.map(drop)
    }

    /// Refuses a compacted topic that has messages. A key's value in its former partition would never be replaced or
    /// deleted, however long the topic waited.
    async fn check_no_values(&self, topic: &TopicState, deadline: Deadline) -> Result<(), ApiError> {
        let messages = self.count_messages(topic, deadline).await?;
        if messages == 0 {
            return Ok(());
        }
        let text = format!(
            "a compacted topic gets more partitions only while it is empty, and the number of messages in {} is \
             {messages}; their keys would move, and keep their old values. Copy them to a new topic instead",
            topic.name
        );
        Err(ApiError::new(Reason::ResourceUnusable, text).with("field", &"topic.partitions").with("value", &messages))
    }

    async fn check_keys(&self, map: &ClusterMap, topic: &TopicState, deadline: Deadline) -> Result<(), ApiError> {
        let uncommitted = &self.first_uncommitted_in(map, topic, deadline).await?;
        let search = deadline.within(KEY_SEARCH_TIME_MAX.min(deadline.remaining() / 2));
        let check = |partition: Partition| async move {
            let uncommitted = uncommitted.get(&partition.id.index).copied();
            match self.key_hazard(&partition, uncommitted, search, deadline).await? {
                Some(hazard) => Err(hazard.refusal(&partition)),
                None => Ok(()),
            }
        };
        stream::iter(Partition::all(topic)?).map(check).buffered(PEER_CALLS_AT_ONCE).try_collect().await
    }

    /// For each partition, the lowest offset that a Kafka group hasn't committed. As for retention, only groups with
    /// members count, because any other may have been abandoned.
    async fn first_uncommitted_in(
        &self,
        map: &ClusterMap,
        topic: &TopicState,
        deadline: Deadline,
    ) -> Result<BTreeMap<u32, Offset>, ApiError> {
        let ask = |coordinator: Partition| async move {
            match uncommitted::ask(&self.cluster, &coordinator, deadline).await {
                Err(error) if is_from_older_coordinator(map, &error) => Ok(Vec::new()),
                answer => answer,
            }
        };
        let groups = try_join_all(coordinators(map)?.into_iter().map(ask)).await?.into_iter().flatten();

        let mut lowest = BTreeMap::new();
        for held in groups.flat_map(|group| group.offsets).filter(|held| held.topic_id == topic.id.get()) {
            let offset = Offset::new(u64::try_from(held.offset).unwrap_or(0));
            let first = lowest.entry(held.partition).or_insert(offset);
            *first = offset.min(*first);
        }
        Ok(lowest)
    }

    /// Examines one partition. Its messages from `uncommitted` on are unfinished, as are those that subscriptions owe.
    async fn key_hazard(
        &self,
        partition: &Partition,
        uncommitted: Option<Offset>,
        search: Deadline,
        deadline: Deadline,
    ) -> Result<Option<KeyHazard>, ApiError> {
        let log = self.offsets(partition, deadline).await?;
        let end = Offset::new(log.end_offset);
        let owed = match self.count_owed_in(partition, "", end, true, deadline).await {
            Err(error) if error.reason() == Reason::NotYetSupported => return Ok(Some(KeyHazard::OlderLeader)),
            owed => owed?,
        };
        match owed.has_deduplication_ids {
            None => return Ok(Some(KeyHazard::OlderLeader)),
            Some(true) => return Ok(Some(KeyHazard::DeduplicationIds)),
            Some(false) => {}
        }

        // The decoder refuses a list that is too large.
        let Ok(OwedOffsets { offsets: mut unfinished, .. }) = OwedOffsets::decode(&owed.offsets) else {
            return Ok(Some(KeyHazard::LargeBacklog));
        };
        if let Some(first) = uncommitted.filter(|first| *first < end) {
            unfinished.insert_range(&(first..end));
        }
        unfinished.remove_before(Offset::new(log.log_start_offset));

        match search.limit(self.first_with_key(partition, &unfinished, deadline)).await {
            Ok(found) => Ok(found?.map(KeyHazard::UnfinishedKey)),
            Err(_) => Ok(Some(KeyHazard::LargeBacklog)),
        }
    }

    /// Finds the first of these messages that has an ordering key.
    async fn first_with_key(
        &self,
        partition: &Partition,
        messages: &OffsetSet,
        deadline: Deadline,
    ) -> Result<Option<Offset>, ApiError> {
        let Some(first) = messages.first() else { return Ok(None) };
        let read = |start| async move {
            self.cluster.fetch(partition, Routing::Forward, deadline, &self.cluster.fetch_to_end(start)).await
        };
        let mut fetch = match read(Start::Offset(first)).await {
            // Retention has just removed that message.
            Err(error) if error.reason() == Reason::OffsetOutOfRange => read(Start::Earliest).await?,
            fetch => fetch?,
        };

        while let Some(fetched) = fetch.content.try_next().await? {
            let Fetched::Batch(stored) = fetched else { continue };
            let decoded = self.cluster.reads.decoder().records(&stored, partition.id).await?;
            for (offset, record) in decoded.0 {
                if messages.contains(offset) && !record.ordering_key.is_empty() {
                    return Ok(Some(offset));
                }
                if Some(offset) >= messages.last() {
                    return Ok(None);
                }
            }
        }
        Ok(None)
    }
}

/// The partitions of Kafka's coordinators. They exist only once a Kafka client has needed one.
fn coordinators(map: &ClusterMap) -> Result<Vec<Partition>, ApiError> {
    map.topic(GROUPS_TOPIC).map_or(Ok(Vec::new()), |topic| Partition::all(topic))
}

/// Whether a coordinator runs 0.5.0, which takes a query that it doesn't know for a missing one.
fn is_from_older_coordinator(map: &ClusterMap, error: &ApiError) -> bool {
    map.level <= OLDEST_LEVEL && error.reason() == Reason::InvalidArgument
}
