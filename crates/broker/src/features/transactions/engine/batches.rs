//! Groups the messages of a transaction into one batch per partition.

use std::collections::BTreeMap;

use quorate_model::partition::Payload;
use quorate_model::partition::commit::partition_in_transaction;
use quorate_model::{PartitionId, Reason, Record, TopicName};

use crate::features::schemas::engine::violation;
use crate::log::rules::{Origin, TopicRules};
use crate::platform::error::ApiError;
use crate::platform::limits::TRANSACTION_DATA_BYTES;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;

/// A message for a topic.
#[derive(Clone)]
pub(crate) struct New {
    pub(crate) topic: String,
    /// The partition that the request names. With `None`, the ordering key chooses the partition, or the transaction's
    /// id if the message has no key.
    pub(crate) partition: Option<u32>,
    pub(crate) record: Record,
}

/// The messages of a transaction, by partition, in the order of each partition's first message.
pub(crate) struct TopicBatches {
    pub(crate) batches: Vec<(PartitionId, Payload)>,
    /// For each batch: its partition, and the positions of its messages in the request.
    pub(crate) positions: Vec<(PartitionId, Vec<usize>)>,
}

/// Checks the messages of a client's transaction, and builds its batches.
///
/// `id` chooses the partitions of messages without a key. `list` is the name of the request's field with the messages,
/// for errors.
pub(crate) async fn validated_batches(
    cluster: &Cluster,
    id: u128,
    list: &'static str,
    messages: impl IntoIterator<Item = Result<New, ApiError>>,
) -> Result<TopicBatches, ApiError> {
    let by_partition = build(cluster, id, messages, Origin::Transaction).await?;
    let map = cluster.map.current();
    for ((to, payload), (_, positions)) in by_partition.batches.iter().zip(&by_partition.positions) {
        let Some(topic) = map.topic_by_id(to.topic) else { continue };
        let rules = TopicRules::of_topic(cluster, topic, Origin::Transaction);
        if !rules.has_schema()? {
            continue;
        }
        let records = payload.batch()?.records()?;
        let records = positions.iter().copied().zip(&records).collect();
        if let Some((position, why)) = rules.violations(cluster, records, 1).await?.first() {
            return Err(violation(&format!("{list}[{position}]"), why).with("position", position));
        }
    }
    Ok(by_partition)
}

/// Builds the batches of a route, which has checked the schemas when it chose the topics.
pub(crate) async fn routed_batches(
    cluster: &Cluster,
    id: u128,
    messages: impl IntoIterator<Item = Result<New, ApiError>>,
) -> Result<TopicBatches, ApiError> {
    build(cluster, id, messages, Origin::Route).await
}

/// Assigns each message to a partition and builds the batches. A repeated request gets the same partitions.
async fn build(
    cluster: &Cluster,
    id: u128,
    messages: impl IntoIterator<Item = Result<New, ApiError>>,
    origin: Origin,
) -> Result<TopicBatches, ApiError> {
    let mut positions = Vec::new();
    let mut records = Vec::new();
    let mut by_partition: BTreeMap<PartitionId, usize> = BTreeMap::new();
    let mut bytes = 0;
    for (position, message) in messages.into_iter().enumerate() {
        let place = |error: ApiError| error.with("position", &position);
        let New { topic, partition, record } = message.map_err(place)?;
        TopicName::parse(&topic).map_err(|error| place(error.into()))?;
        let topic = cluster.topic(&topic).await.map_err(place)?;
        let partitioner = topic.id.partitioner();
        let count = topic.partition_count();
        let index = partition.unwrap_or_else(|| partition_in_transaction(id, &record.ordering_key, partitioner, count));
        let named = partition.filter(|_| topic.id.has_fixed_placement()).map(|index| Partition::of(&topic, index));
        let named = named.transpose().map_err(place)?;

        let mut rules = TopicRules::of_topic(cluster, &topic, origin);
        let record = rules.adapted(record);
        rules.limit_delays(cluster, record.options.deliver_at_ms).await;
        rules.check(&record, named.as_ref()).map_err(place)?;
        rules.report_misplaced_keys(cluster, std::slice::from_ref(&record), index, count);

        let attributes: usize = record.attributes.iter().map(|(name, value)| name.len() + value.len()).sum();
        bytes += record.data.len() + record.ordering_key.len() + attributes;
        if bytes > TRANSACTION_DATA_BYTES {
            let text = format!("messages: more than {TRANSACTION_DATA_BYTES} bytes in one request");
            return Err(ApiError::new(Reason::BatchTooLarge, text).with("limit", &TRANSACTION_DATA_BYTES));
        }

        let partition = PartitionId::new(topic.id, index);
        let batch_index = *by_partition.entry(partition).or_insert(positions.len());
        if batch_index == positions.len() {
            cluster.partition(topic.id, index).await.map_err(place)?;
            cluster.check_open(topic.id).await.map_err(place)?;
            positions.push((partition, Vec::new()));
            records.push(Vec::new());
        }
        if cluster.blobs.needs_registration(topic.id, &record) {
            cluster.blobs.register(cluster.map.current(), topic.id).await?;
        }
        positions[batch_index].1.push(position);
        records[batch_index].push(record);
    }

    let batches = positions.iter().zip(records).map(|((to, _), records)| Ok((*to, Payload::of(*to, records)?)));
    let batches = batches.collect::<Result<_, ApiError>>()?;
    Ok(TopicBatches { batches, positions })
}
