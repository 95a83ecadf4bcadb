//! `ReaderService`: merges fetches from several partitions into one stream of batches or messages.

mod search;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use futures::future::{Either, try_join_all};
use futures::stream::{self, BoxStream, Stream, StreamExt, TryStreamExt};
use quorate_filter::Filter;
use quorate_model::{Offset, PartitionId, Reason, Record, RecordBatch, TopicName, TopicState};
use quorate_proto::v1;
use quorate_proto::v1::read_response::{Batch, Content, Deleted, EndOfPartition, Messages, Started};
use quorate_storage::StoredBatch;
use tokio_stream::wrappers::WatchStream;

use self::search::Search;
use super::Session;
use super::operations::streaming_operations;
use crate::log::convert::packing::split;
use crate::log::convert::{self, positions};
use crate::log::read::{Fetch, FetchOptions, Fetched, Start, TombstoneCheck};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{PEER_CALLS_AT_ONCE, READ_BYTES, READ_BYTES_MIN, READ_RESPONSE_BYTES, REQUEST_TIME_MAX};
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;
use crate::routing::read_budget::Decoder;
use crate::routing::router::Routing;

type Reads = BoxStream<'static, Result<v1::ReadResponse, ApiError>>;

streaming_operations! {
    /// Reads a topic. The stream ends if the caller loses the permission.
    read(ReadRequest) -> ReadResponse = handle_read;
}

impl Session {
    /// Resolves every partition's position before sending the first record, so that an invalid position fails the call
    /// rather than the stream.
    async fn open_read(&self, request: v1::ReadRequest, deadline: Deadline) -> Result<Reads, ApiError> {
        TopicName::parse_existing(&request.topic)?;
        let consistency = convert::consistency(request.consistency)?;
        let default_start = convert::start_or_earliest(request.start, "start")?;
        let read = |start, field: &str| convert::start_or_earliest(Some(start), field);
        let starts = positions::named(request.partitions, || Ok(default_start), read)?;
        let starts: BTreeMap<u32, Start> = starts.into_iter().collect();
        let filter = Filter::optional(&request.filter)?.map(Arc::new);
        if filter.is_some() && request.as_batches {
            return Err(ApiError::invalid(
                Reason::InvalidArgument,
                "as_batches",
                &true,
                "false where there is a filter",
            ));
        }

        let mut topic = self.cluster.topic(&request.topic).await?;
        self.check_audit(&topic.name)?;
        if let Some(last) = request.next_offsets.keys().next_back().filter(|last| **last >= topic.partition_count()) {
            // The earlier read may have used a node with a newer cluster map.
            self.cluster.partition(topic.id, *last).await?;
            topic = self.cluster.topic(&request.topic).await?;
        }

        let follows_all = starts.is_empty() && !request.stop_at_end;
        let resumed = resumed_partitions(&request.next_offsets, request.compacted_offsets);
        let starts = complete_starts(starts, request.next_offsets, default_start, topic.partition_count())?;
        let bytes_max = READ_BYTES.checked_div(starts.len() as u64).unwrap_or(0).max(READ_BYTES_MIN);

        let options = FetchOptions {
            start: default_start,
            consistency,
            reads: self.reads().for_stream(None),
            stop_at_end: request.stop_at_end,
            uncommitted: false,
            tombstones: TombstoneCheck::NewReader,
            bytes_max,
            map: self.cluster.map.watch(),
            draining: self.cluster.draining.clone(),
        };
        let opener = PartitionOpener {
            cluster: Arc::clone(&self.cluster),
            options,
            resumed,
            routing: self.routing,
            as_batches: request.as_batches,
            filter,
            decoder: self.cluster.reads.decoder(),
        };
        opener.open_all(&topic, starts, follows_all, request.report_start, deadline).await
    }
}

/// Returns the start of each partition that is read. `starts` has the partitions that the request names, where none
/// means all. `next_offsets` resumes an earlier read, and replaces the starts of its partitions.
fn complete_starts(
    mut starts: BTreeMap<u32, Start>,
    next_offsets: BTreeMap<u32, u64>,
    default_start: Start,
    partition_count: u32,
) -> Result<BTreeMap<u32, Start>, ApiError> {
    if starts.is_empty() {
        let start = if next_offsets.is_empty() { default_start } else { of_new_partition(default_start) };
        starts = (0..partition_count).map(|index| (index, start)).collect();
    }

    for (index, offset) in next_offsets {
        let expected = "only partitions that are in `partitions`";
        let not_read = || ApiError::invalid(Reason::InvalidArgument, "next_offsets", &index, expected);
        *starts.get_mut(&index).ok_or_else(not_read)? = Start::Offset(Offset::new(offset));
    }
    Ok(starts)
}

/// Returns the partitions that continue an earlier read, each with the compacted offset at which that read began.
fn resumed_partitions(next_offsets: &BTreeMap<u32, u64>, compacted: BTreeMap<u32, u64>) -> BTreeMap<u32, Offset> {
    let listed = next_offsets.keys().map(|index| (*index, 0)).chain(compacted);
    let mut resumed = BTreeMap::new();
    resumed.extend(listed.map(|(index, offset)| (index, Offset::new(offset))));
    resumed
}

/// The start of a partition that was added after a read began. All its messages are newer than the read, so only a
/// start time affects where it begins.
fn of_new_partition(start: Start) -> Start {
    if let Start::Time(_) = start { start } else { Start::Earliest }
}

/// The read of one partition.
struct OpenedPartition {
    index: u32,
    start: Offset,
    /// How far the log was compacted when the reader first began.
    compacted: Offset,
    responses: Reads,
}

/// The options of one `Read` call, with which each of its partitions is opened.
struct PartitionOpener {
    cluster: Arc<Cluster>,
    options: FetchOptions,
    /// The result of [`resumed_partitions`].
    resumed: BTreeMap<u32, Offset>,
    routing: Routing,
    as_batches: bool,
    filter: Option<Arc<Filter>>,
    decoder: Decoder,
}

impl PartitionOpener {
    /// Opens the partitions in `starts`, and merges their responses. With `follows_all`, partitions that the topic gets
    /// later are read too. With `report_start`, the first response has the offsets at which the partitions start.
    async fn open_all(
        self,
        topic: &TopicState,
        starts: BTreeMap<u32, Start>,
        follows_all: bool,
        report_start: bool,
        deadline: Deadline,
    ) -> Result<Reads, ApiError> {
        let partitions = try_join_all(starts.keys().map(|index| self.cluster.partition(topic.id, *index))).await?;
        let partitions: Vec<(Partition, Start)> = partitions.into_iter().zip(starts.values().copied()).collect();
        let opened: Vec<OpenedPartition> = stream::iter(partitions)
            .map(|(partition, start)| self.open(partition, start, deadline))
            .buffered(PEER_CALLS_AT_ONCE)
            .try_collect()
            .await?;

        let compacted = opened.iter().filter(|partition| partition.compacted > partition.start);
        let started = Started {
            next_offsets: opened.iter().map(|partition| (partition.index, partition.start.get())).collect(),
            compacted_offsets: compacted.map(|partition| (partition.index, partition.compacted.get())).collect(),
        };
        let is_reported = report_start || !started.compacted_offsets.is_empty();
        let started = is_reported.then(|| Ok(response(Content::Started(started))));
        let responses: Vec<Reads> = opened.into_iter().map(|partition| partition.responses).collect();
        if !follows_all {
            return Ok(stream::iter(started).chain(stream::select_all(responses)).boxed());
        }

        let default_start = self.options.start;
        let later = self.later_partitions(topic, default_start);
        let responses = stream::iter(responses).map(Ok).chain(later).try_flatten_unordered(None);
        Ok(stream::iter(started).chain(responses).boxed())
    }

    async fn open(&self, partition: Partition, start: Start, deadline: Deadline) -> Result<OpenedPartition, ApiError> {
        let index = partition.id.index;
        // A reader that resumes at offset 0 has no value yet that a tombstone could delete.
        let seen = self.resumed.get(&index).copied().filter(|_| start != Start::Offset(Offset::ZERO));
        let tombstones = seen.map_or(TombstoneCheck::NewReader, TombstoneCheck::ResumedReader);
        let options = FetchOptions { start, tombstones, ..self.options.clone() };
        let fetch = self.cluster.fetch(&partition, self.routing, deadline, &options).await?;
        let start = fetch.start;
        let compacted = seen.unwrap_or(fetch.compacted);
        let responses = match &self.filter {
            Some(filter) => Search::new(partition, fetch, Arc::clone(filter), self.decoder.clone()).responses(),
            None if self.as_batches => as_batches(partition.id, fetch, self.decoder.clone()),
            None => as_messages(partition, fetch, self.decoder.clone()),
        };
        Ok(OpenedPartition { index, start, compacted, responses })
    }

    /// Reads the partitions that are added to a topic during the read.
    fn later_partitions(self, topic: &TopicState, start: Start) -> impl Stream<Item = Result<Reads, ApiError>> + use<> {
        let start = of_new_partition(start);
        let id = topic.id;
        let mut known = topic.partition_count();
        let opener = Arc::new(self);
        WatchStream::new(opener.cluster.map.watch())
            .flat_map(move |map| {
                let topic = map.topic_by_id(id).cloned();
                let new = topic.iter().flat_map(|topic| {
                    let new = known..topic.partition_count().max(known);
                    new.map(|index| Partition::of(topic, index))
                });
                let new: Vec<Result<Partition, ApiError>> = new.collect();
                known += u32::try_from(new.len()).unwrap_or_default();
                stream::iter(new)
            })
            .then(move |partition| {
                let opener = Arc::clone(&opener);
                async move {
                    let opened = opener.open(partition?, start, Deadline::after(REQUEST_TIME_MAX)).await;
                    opened.map(|partition| partition.responses)
                }
            })
    }
}

/// Sends whole batches, in version 1 of the native format, which every release of the SDK reads. Kafka's batches are
/// converted to it.
fn as_batches(partition: PartitionId, fetch: Fetch, decoder: Decoder) -> Reads {
    let Fetch { start, content, .. } = fetch;
    let responses = move |fetched| match fetched {
        Fetched::End(end) => Either::Left(once(Ok(end_of(partition.index, end)))),
        Fetched::Deleted(range, compacted, aborted) => {
            Either::Left(once(Ok(deleted(partition.index, &range, compacted, aborted))))
        }
        Fetched::Batch(stored) if !RecordBatch::holds_kafka(&stored.batch) => {
            Either::Left(once(Ok(batch(partition, stored))))
        }
        Fetched::Batch(stored) => Either::Right(converted(partition, stored, start, decoder.clone())),
    };
    content.map_ok(responses).try_flatten().boxed()
}

/// Converts a Kafka batch to native batches. Omits the resulting batches that end before `start`.
fn converted(partition: PartitionId, stored: StoredBatch, start: Offset, decoder: Decoder) -> Reads {
    let responses = async move {
        let (mut parts, memory) = decoder.native_batches(stored, partition).await?;
        parts.retain(|part| part.end_offset() > start);
        Ok::<_, ApiError>(stream::iter(parts).map(move |part| {
            let _until_the_last_response = &memory;
            Ok(batch(partition, part))
        }))
    };
    stream::once(responses).try_flatten().boxed()
}

fn once<T>(item: T) -> stream::Iter<std::iter::Once<T>> {
    stream::iter(std::iter::once(item))
}

fn batch(PartitionId { topic, index }: PartitionId, stored: StoredBatch) -> v1::ReadResponse {
    let base_offset = stored.base_offset.get();
    let (batch, publishers) = RecordBatch::split_stored(stored.batch);
    response(Content::Batch(Batch { topic_id: topic.get(), partition: index, base_offset, batch, publishers }))
}

fn as_messages(partition: Partition, fetch: Fetch, decoder: Decoder) -> Reads {
    let Fetch { start, content, .. } = fetch;
    let convert = move |fetched| {
        let partition = partition.clone();
        let decoder = decoder.clone();
        async move {
            let (responses, memory) = match fetched {
                Fetched::End(end) => (vec![end_of(partition.id.index, end)], None),
                Fetched::Deleted(range, compacted, aborted) => {
                    (vec![deleted(partition.id.index, &range, compacted, aborted)], None)
                }
                Fetched::Batch(stored) => {
                    let (records, memory) = decoder.records(&stored, partition.id).await?;
                    (messages(&partition, records.into_iter().filter(|(offset, _)| *offset >= start)), memory)
                }
            };
            Ok(stream::iter(responses).map(move |response| {
                let _until_the_last_response = &memory;
                Ok(response)
            }))
        }
    };
    content.and_then(convert).try_flatten().boxed()
}

/// Splits messages into responses of limited size.
fn messages(partition: &Partition, records: impl IntoIterator<Item = (Offset, Record)>) -> Vec<v1::ReadResponse> {
    let received = records
        .into_iter()
        .map(|(offset, record)| convert::received_message(partition.topic.as_str(), partition.id, offset, record));
    let lists = split(received, READ_RESPONSE_BYTES).into_iter();
    lists.map(|messages| response(Content::Messages(Messages { messages }))).collect()
}

fn end_of(partition: u32, end: Offset) -> v1::ReadResponse {
    response(Content::End(EndOfPartition { partition, end_offset: end.get() }))
}

fn deleted(partition: u32, range: &Range<Offset>, compacted: Offset, aborted: bool) -> v1::ReadResponse {
    let base_offset = range.start.get();
    let end_offset = range.end.get();
    response(Content::Deleted(Deleted {
        partition,
        base_offset,
        end_offset,
        compacted_offset: compacted.get(),
        aborted,
    }))
}

fn response(content: Content) -> v1::ReadResponse {
    v1::ReadResponse { content: Some(content) }
}

impl Session {
    async fn handle_read(&self, request: v1::ReadRequest, deadline: Deadline) -> Result<Reads, ApiError> {
        let topic = request.topic.clone();
        let metrics = Arc::clone(&self.cluster.metrics);
        let responses = self.open_read(request, deadline).await?;
        Ok(responses.inspect_ok(move |response| metrics.read(&topic, response)).boxed())
    }
}
