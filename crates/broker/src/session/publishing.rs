//! Publishes single messages: the broker chooses their partitions, and builds the batches.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use quorate_model::access::{Permission, Resource};
use quorate_model::batch::HEADER_BYTES;
use quorate_model::batch::kafka::partition_for_record;
use quorate_model::partition::Payload;
use quorate_model::partition::commit::{self, deduplication_key};
use quorate_model::{
    Appended, MessageId, Offset, PartitionId, Reason, Record, RecordBatch, RecordBatchBuilder, TopicName, TopicState,
};
use tokio::time::Instant;

use super::{Admission, Session};
use crate::access::quotas::Meters;
use crate::delivery::dispatch::content_bytes;
use crate::log::append::{Append, OnElection};
use crate::log::rules::checked::Checked;
use crate::log::rules::{Origin, ScreenedRules, TopicRules};
use crate::platform::error::ApiError;
use crate::platform::limits::{
    BUILT_BATCH_BYTES, PUBLISH_MESSAGES_MAX, QUOTA_OVERHEAD_BYTES, REQUEST_ID_BYTES, SMALL_PUBLISH_BYTES,
    SMALL_PUBLISH_MESSAGES,
};
use crate::platform::partition::Partition;
use crate::routing::merger::{MergeKey, Merged, SmallPublish};
use crate::routing::router::Routing;

/// Messages to publish to one topic.
pub struct Publish {
    /// The name of the topic.
    pub topic: String,
    /// `None`: the ordering key chooses each message's partition. Messages without one all go to the same partition.
    pub partition: Option<u32>,
    /// The messages, or the front end's decoding error for each. They are decoded only after the request is admitted.
    pub messages: Box<dyn ExactSizeIterator<Item = Result<NewMessage, ApiError>> + Send>,
    /// Whether an invalid message fails the whole request, and the messages for one partition are stored all or none.
    pub is_atomic: bool,
}

/// A message to publish.
pub struct NewMessage {
    /// The message.
    pub record: Record,
    /// The partition stores only one message with this id and ordering key, within the topic's window.
    pub deduplication_id: Option<String>,
}

impl AsRef<Record> for NewMessage {
    fn as_ref(&self) -> &Record {
        &self.record
    }
}

/// A message that is on disk on a quorum.
#[derive(Clone, Copy, Debug)]
pub struct Published {
    /// Its partition and offset.
    pub id: MessageId,
    /// Whether the message was a duplicate; `None` if it had no deduplication id.
    pub duplicate: Option<bool>,
}

/// One partition's messages, each with its position in the request.
type PartitionRecords = Vec<(usize, Checked<Record>)>;

/// A batch or its error, with the positions that its messages have in the request.
type PositionedBatch = (Vec<usize>, Result<Checked<RecordBatch>, ApiError>);

/// The messages of one request, after each was checked and given a partition.
struct GroupedMessages {
    /// The valid messages, by the index of their partition.
    by_partition: BTreeMap<u32, PartitionRecords>,
    /// The result of each message in the request's order. So far, only an invalid message has one.
    results: Vec<Option<Result<Published, ApiError>>>,
    /// The hash of each message's deduplication id, in the request's order.
    ids: Vec<Option<u128>>,
    /// Whether the messages are bound to their partitions: by the request, an ordering key or a deduplication id.
    is_placed: bool,
}

impl Session {
    /// Publishes messages, and returns a result for each, in their order.
    pub fn publish(&self, publish: Publish) -> BoxFuture<'_, Result<Vec<Result<Published, ApiError>>, ApiError>> {
        Box::pin(async move {
            let publishing = self.cluster.metrics.publishing(publish.messages.len());
            let published = self.publish_messages(publish).await;
            match &published {
                Ok(results) => publishing.answered(results),
                Err(error) => publishing.ended(error.reason().as_str()),
            }
            published
        })
    }

    /// Checks that the caller may publish to a topic now, for a front end that does costly work first.
    ///
    /// # Errors
    /// If the caller lacks the permission, or a quota is used up.
    pub async fn may_publish(&self, topic: &str) -> Result<(), ApiError> {
        self.publish_meters(topic).await.map(drop)
    }

    /// Records in the metrics messages that the front end has refused itself.
    pub fn count_refused(&self, messages: usize, error: &ApiError) {
        self.cluster.metrics.publishing(messages).ended(error.reason().as_str());
    }

    async fn publish_meters(&self, topic: &str) -> Result<Meters, ApiError> {
        let admission = Admission { spends: Some(Resource::In), ..Admission::default() };
        let meters = self.enter(admission, &|needs| needs.on(Permission::TopicsPublish, topic)).await?;
        meters.check_storage()?;
        Ok(meters)
    }

    async fn publish_messages(&self, publish: Publish) -> Result<Vec<Result<Published, ApiError>>, ApiError> {
        let Publish { topic, partition: named, messages, is_atomic } = publish;
        let meters = self.publish_meters(&topic).await?;
        check_count(messages.len())?;
        let mut messages: Vec<Result<NewMessage, ApiError>> = messages.collect();
        let sizes = messages.iter().flatten().map(|message| QUOTA_OVERHEAD_BYTES + content_bytes(&message.record));
        let bytes = sizes.sum();
        meters.charge(Resource::In, bytes);
        let turn = self.await_turn(bytes).await;

        TopicName::parse(&topic)?;
        let topic = self.cluster.topic(&topic).await?;
        let chosen = match named {
            Some(index) => Some(self.cluster.partition(topic.id, index).await?),
            None => None,
        };
        self.cluster.check_open(topic.id).await?;

        let mut rules = TopicRules::of_topic(&self.cluster, &topic, Origin::Publish);
        let rules = rules.screen(&self.cluster, &mut messages).await?;
        let GroupedMessages { by_partition, mut results, ids, is_placed } =
            self.group_by_partition(&topic, messages, &rules, chosen.as_ref(), is_atomic)?;

        if by_partition.values().flatten().any(|(_, record)| self.cluster.blobs.needs_registration(topic.id, record)) {
            self.cluster.blobs.register(self.cluster.map.current(), topic.id).await?;
        }

        let batch_bytes = if is_atomic { usize::MAX } else { BUILT_BATCH_BYTES };
        let partition = |index: &u32| chosen.clone().map_or_else(|| Partition::of(&topic, *index), Ok);
        let partitions: Vec<Partition> = by_partition.keys().map(partition).collect::<Result<_, _>>()?;
        let appends = partitions.iter().zip(by_partition.into_values()).map(|(partition, partition_records)| {
            let bytes = partition_records.iter().map(|(_, record)| content_bytes(record)).sum();
            let is_small = bytes <= SMALL_PUBLISH_BYTES && partition_records.len() <= SMALL_PUBLISH_MESSAGES;
            if is_small && partition_records.iter().all(|(position, _)| ids[*position].is_none()) {
                self.append_small(partition, is_placed, partition_records, bytes).left_future()
            } else {
                // Boxed, so that the future of a small publish stays small.
                Box::pin(self.append_records(partition, partition_records, &ids, batch_bytes)).right_future()
            }
        });

        for (position, result) in join_all(appends).await.into_iter().flatten() {
            results[position] = Some(result);
        }
        turn.end(results.iter().flatten().any(Result::is_ok));
        let unanswered = || Err(ApiError::internal("the message was given to no partition"));
        Ok(results.into_iter().map(|result| result.unwrap_or_else(unanswered)).collect())
    }

    /// Checks each message, and groups the valid ones by partition. `chosen` is the partition that the request names.
    /// An invalid message gets its error as its result, or fails the whole request if that `is_atomic`.
    fn group_by_partition(
        &self,
        topic: &TopicState,
        messages: Vec<Result<NewMessage, ApiError>>,
        rules: &ScreenedRules<'_>,
        chosen: Option<&Partition>,
        is_atomic: bool,
    ) -> Result<GroupedMessages, ApiError> {
        let count = topic.partition_count();
        let place = |key: &[u8]| topic.id.partition_for_key(key, count);
        let next = self.broker.round_robin.fetch_add(1, Ordering::Relaxed) % count.max(1);

        let mut results = vec![None; messages.len()];
        let mut ids = vec![None; messages.len()];
        let mut by_partition: BTreeMap<u32, PartitionRecords> = BTreeMap::new();
        let mut is_placed = chosen.is_some();
        for (position, message) in messages.into_iter().enumerate() {
            let valid = message.and_then(|mut message| {
                self.check_provenance(&mut message.record);
                check_id(message.deduplication_id.as_deref())?;
                Ok((rules.accept(message.record, chosen)?, message.deduplication_id))
            });
            let (record, id) = match valid {
                Ok(message) => message,
                Err(error) if is_atomic => return Err(error),
                Err(error) => {
                    results[position] = Some(Err(error));
                    continue;
                }
            };

            is_placed |= id.is_some() || !record.ordering_key.is_empty();
            ids[position] = id.as_deref().map(deduplication_key);
            let partition = match chosen {
                Some(chosen) => chosen.id.index,
                None if record.ordering_key.is_empty() => id.map_or(next, |id| place(id.as_bytes())),
                None => partition_for_record(topic.id, &record, count).unwrap_or_else(|| place(&record.ordering_key)),
            };
            by_partition.entry(partition).or_default().push((position, record));
        }
        Ok(GroupedMessages { by_partition, results, ids, is_placed })
    }

    /// Appends a few messages. If other small publishes are in flight, these messages may share a log entry with those
    /// of other clients. Unless they are bound to their partition (`is_placed`), they may then go to another partition.
    async fn append_small(
        &self,
        partition: &Partition,
        is_placed: bool,
        partition_records: PartitionRecords,
        bytes: usize,
    ) -> Vec<(usize, Result<Published, ApiError>)> {
        let (positions, mut records) = split_positions(partition_records);
        let appended = async {
            let PartitionId { topic, index } = partition.id;
            let is_placed = is_placed || self.routing == Routing::Direct;
            let key = MergeKey { topic, partition: is_placed.then_some(index), routing: self.routing };
            let alone = self.cluster.append_alone(key);
            if alone.is_none() && !self.deadline.expired() {
                let _permit = self.reserve(HEADER_BYTES + bytes)?;
                let publish = SmallPublish { records, bytes, producer: None, deadline: self.deadline };
                records = match self.cluster.append_merged(key, partition, publish).await {
                    Merged::Stored(partition, appended) => return Ok(all_published(partition, appended)),
                    Merged::Unknown(error) => return Err(error),
                    Merged::Refused(records) => records,
                };
            }
            let batch = records.encode(partition.id)?;
            drop(records);
            Box::pin(self.append_batch(partition, &batch)).await
        };
        match appended.await {
            Ok(published) => positions.into_iter().zip(published.into_iter().map(Ok)).collect(),
            Err(error) => positions.into_iter().map(|position| (position, Err(error.clone()))).collect(),
        }
    }

    /// Appends one partition's messages, batch after batch, so that they keep their order. `ids` has the deduplication
    /// ids of the whole request.
    async fn append_records(
        &self,
        partition: &Partition,
        partition_records: PartitionRecords,
        ids: &[Option<u128>],
        batch_bytes: usize,
    ) -> Vec<(usize, Result<Published, ApiError>)> {
        let mut results = Vec::with_capacity(partition_records.len());
        for (positions, batch) in batches(partition, partition_records, batch_bytes) {
            let ids: Vec<Option<u128>> = positions.iter().map(|position| ids[*position]).collect();
            let appended = match batch {
                Ok(batch) if ids.iter().any(Option::is_some) => self.append_deduplicated(partition, &batch, ids).await,
                Ok(batch) => self.append_batch(partition, &batch).await,
                Err(error) => Err(error),
            };
            match appended {
                Ok(published) => results.extend(positions.into_iter().zip(published.into_iter().map(Ok))),
                Err(error) => results.extend(positions.into_iter().map(|position| (position, Err(error.clone())))),
            }
        }
        results
    }

    async fn append_batch(
        &self,
        partition: &Partition,
        batch: &Checked<RecordBatch>,
    ) -> Result<Vec<Published>, ApiError> {
        if self.deadline.expired() {
            return Err(ApiError::expired());
        }
        let arrived = Instant::now();
        let _permit = self.reserve(batch.len_bytes())?;
        let append = Append::of_client(partition, batch, None, self.now_ms(), arrived);
        let appended = self.cluster.append(partition, append, self.routing, OnElection::Wait, self.deadline).await;
        Ok(all_published(partition.id, appended.map_err(|error| self.name_backlog(error))??))
    }

    /// Asks the leader to append the messages whose deduplication ids are new.
    async fn append_deduplicated(
        &self,
        partition: &Partition,
        batch: &Checked<RecordBatch>,
        ids: Vec<Option<u128>>,
    ) -> Result<Vec<Published>, ApiError> {
        let arrived = Instant::now();
        let request = commit::Request::publish(ids.clone(), Payload(batch.bytes().clone()))?;
        let places = self.commit_within_turn(partition, request, &[], self.routing, self.deadline).await?.places;
        self.cluster.metrics.appended(batch.len_bytes(), arrived.elapsed());
        let places = places.iter().zip(ids);
        Ok(places.map(|(placed, id)| published(partition.id, placed.offset(), id.map(|_| placed.duplicate))).collect())
    }
}

pub(crate) fn check_id(id: Option<&str>) -> Result<(), ApiError> {
    let Some(bytes) = id.map(str::len).filter(|bytes| !(1..=REQUEST_ID_BYTES).contains(bytes)) else { return Ok(()) };
    let value = format!("{bytes} bytes");
    let expected = format!("1 to {REQUEST_ID_BYTES} bytes");
    Err(ApiError::invalid(Reason::InvalidArgument, "deduplication_id", &value, &expected)
        .with("limit", &REQUEST_ID_BYTES))
}

fn check_count(messages: usize) -> Result<(), ApiError> {
    if messages == 0 {
        return Err(ApiError::new(Reason::EmptyBatch, "messages: a request needs at least one")
            .with("field", &"messages")
            .with("value", &0));
    }
    if messages > PUBLISH_MESSAGES_MAX {
        let text = format!("messages: {messages} in one request; the limit is {PUBLISH_MESSAGES_MAX}");
        return Err(ApiError::new(Reason::TooManyMessages, text)
            .with("field", &"messages")
            .with("value", &messages)
            .with("limit", &PUBLISH_MESSAGES_MAX));
    }
    Ok(())
}

fn split_positions(partition_records: PartitionRecords) -> (Vec<usize>, Checked<Vec<Record>>) {
    let positions = partition_records.iter().map(|(position, _)| *position).collect();
    let records = partition_records.into_iter().map(|(_, record)| record).collect();
    (positions, records)
}

/// Cuts a partition's messages into batches of about `bytes`, each with the positions that its
/// messages have in the request.
fn batches(partition: &Partition, partition_records: PartitionRecords, bytes: usize) -> Vec<PositionedBatch> {
    let fresh = || (Vec::new(), Checked::builder(partition.id));
    let sealed = |(positions, builder): (Vec<usize>, Checked<RecordBatchBuilder>)| {
        (positions, builder.build().map_err(ApiError::from))
    };
    let mut done = Vec::new();
    let mut open = fresh();
    for (position, record) in partition_records {
        let (_, builder) = &open;
        if !builder.is_empty() && (builder.bytes_estimate() >= bytes || !builder.has_room(&record)) {
            done.push(sealed(std::mem::replace(&mut open, fresh())));
        }
        match open.1.push(record) {
            Ok(()) => open.0.push(position),
            Err(error) => done.push((vec![position], Err(error.into()))),
        }
    }
    if !open.1.is_empty() {
        done.push(sealed(open));
    }
    done
}

fn all_published(partition: PartitionId, appended: Appended) -> Vec<Published> {
    let offsets = (appended.base_offset.get()..).take(appended.count as usize);
    offsets.map(|offset| published(partition, offset, None)).collect()
}

fn published(partition: PartitionId, offset: u64, duplicate: Option<bool>) -> Published {
    Published { id: MessageId::new(partition, Offset::new(offset)), duplicate }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::deadline::Deadline;

    /// The size of the future that `make` would return. It isn't called, so its arguments needn't exist.
    fn size<F: Future>(_make: impl FnOnce() -> F) -> usize {
        size_of::<F>()
    }

    fn any<T>() -> T {
        unreachable!("only the type is used")
    }

    /// Every publish allocates and copies these futures. If one has grown, box the rare branch that you have added.
    #[test]
    fn the_futures_of_a_single_publish_stay_small() {
        let session = any::<&'static Session>;
        let sizes = [
            ("publish_messages", size(|| session().publish_messages(any())), 1_024),
            ("append_small", size(|| session().append_small(any(), any(), any(), any())), 640),
            ("append_batch", size(|| session().append_batch(any(), any())), 3_072),
            ("answer, around 1,024 bytes", size(|| any::<Deadline>().answer(std::future::ready([0_u8; 1_024]))), 1_100),
        ];
        println!("future, bytes, limit: {sizes:?}");
        assert!(sizes.iter().all(|(_, bytes, limit)| bytes <= limit), "future, bytes, limit: {sizes:?}");
    }
}
