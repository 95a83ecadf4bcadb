//! Groups the messages of a transaction into one batch per partition.

use std::collections::BTreeMap;

use quorate_model::partition::Payload;
use quorate_model::partition::commit::partition_in_transaction;
use quorate_model::{PartitionId, Reason, Record, TopicName};

use crate::error::ApiError;
use crate::limits::TRANSACTION_DATA_BYTES;
use crate::partition::Partition;
use crate::routing::cluster::Cluster;
use crate::schemas::{enforced_binding, violation};

/// A message for a topic.
#[derive(Clone)]
pub(crate) struct New {
    pub(crate) topic: String,
    /// `None`: chosen by the ordering key, or by the transaction's id without one.
    pub(crate) partition: Option<u32>,
    pub(crate) record: Record,
}

/// The messages of a transaction, by partition, in the order of each partition's first message.
pub(crate) struct TopicBatches {
    pub(crate) batches: Vec<(PartitionId, Payload)>,
    /// For each batch: its partition, and the positions of its messages in the request.
    pub(crate) positions: Vec<(PartitionId, Vec<usize>)>,
}

/// Like [`shares`], and also checks the messages against the schemas of their topics.
pub(crate) async fn validated_shares(
    cluster: &Cluster,
    id: u128,
    messages: impl IntoIterator<Item = Result<New, ApiError>>,
) -> Result<TopicBatches, ApiError> {
    let (shares, map) = (shares(cluster, id, messages).await?, cluster.map.current());
    for ((to, payload), (_, positions)) in shares.batches.iter().zip(&shares.positions) {
        let Some(topic) = map.topic_by_id(to.topic) else { continue };
        let Some(binding) = enforced_binding(&map, topic.name.as_str())? else { continue };
        let records = payload.batch()?.records()?;
        let records = positions.iter().copied().zip(&records).collect();
        if let Some((position, why)) = cluster.schemas.violations(&map, &binding, records, 1).await?.first() {
            return Err(violation(&format!("messages[{position}]"), why).with("position", position));
        }
    }
    Ok(shares)
}

/// Assigns each message to a partition and builds the batches. A repeated request gets the same partitions.
pub(crate) async fn shares(
    cluster: &Cluster,
    id: u128,
    messages: impl IntoIterator<Item = Result<New, ApiError>>,
) -> Result<TopicBatches, ApiError> {
    let (mut positions, mut records) = (Vec::new(), Vec::new());
    let mut by_partition: BTreeMap<PartitionId, usize> = BTreeMap::new();
    let mut bytes = 0;
    for (position, message) in messages.into_iter().enumerate() {
        let place = |error: ApiError| error.with("position", &position);
        let New { topic, partition, record } = message.map_err(place)?;
        TopicName::parse(&topic).map_err(|error| place(error.into()))?;
        let topic = cluster.topic(&topic).await.map_err(place)?;
        record.validate(topic.max_message_bytes).map_err(|error| place(error.into()))?;
        let attributes: usize = record.attributes.iter().map(|(name, value)| name.len() + value.len()).sum();
        bytes += record.data.len() + record.ordering_key.len() + attributes;
        if bytes > TRANSACTION_DATA_BYTES {
            let text = format!("messages: more than {TRANSACTION_DATA_BYTES} bytes in one request");
            return Err(ApiError::new(Reason::BatchTooLarge, text).with("limit", &TRANSACTION_DATA_BYTES));
        }
        cluster.check_storable(&cluster.map.current(), topic.id, &record).map_err(place)?;
        let (partitioner, count) = (topic.id.partitioner(), topic.partition_count());
        let index = partition.unwrap_or_else(|| partition_in_transaction(id, &record.ordering_key, partitioner, count));
        if topic.id.has_fixed_placement() && partition.is_some() {
            Partition::of(&topic, index).and_then(|named| named.check_key(&record)).map_err(place)?;
        }
        let partition = PartitionId::new(topic.id, index);
        let share = *by_partition.entry(partition).or_insert(positions.len());
        if share == positions.len() {
            cluster.partition(topic.id, index).await.map_err(place)?;
            cluster.check_open(topic.id).await.map_err(place)?;
            positions.push((partition, Vec::new()));
            records.push(Vec::new());
        }
        if cluster.blobs.needs_registration(topic.id, &record) {
            cluster.blobs.register(cluster.map.current(), topic.id).await?;
        }
        positions[share].1.push(position);
        records[share].push(record);
    }
    let batches = positions.iter().zip(records).map(|((to, _), records)| Ok((*to, Payload::of(*to, records)?)));
    Ok(TopicBatches { batches: batches.collect::<Result<_, ApiError>>()?, positions })
}
