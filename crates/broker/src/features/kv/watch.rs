//! `WatchValues`: reads each partition of a store to its end, tells the client that it has caught up, and then streams
//! the new changes of all partitions.

mod token;

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use quorate_model::{Offset, Reason, TopicState};
use quorate_proto::v1::{self, WatchPosition};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use self::token::ResumeToken;
use super::entry;
use crate::log::convert::packing::split;
use crate::log::read::{Fetch, FetchOptions, Fetched, Start, TombstoneCheck};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{PEER_CALLS_AT_ONCE, READ_RESPONSE_BYTES, REQUEST_TIME_MAX};
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;
use crate::routing::read_budget::{Decoder, Reads};
use crate::routing::router::Routing;
use crate::session::Session;
use crate::session::operations::streaming_operations;

/// A partition without matching changes reports its position at most this often.
const POSITION_PAUSE: Duration = Duration::from_secs(1);

type Responses = BoxStream<'static, Result<v1::WatchValuesResponse, ApiError>>;

/// The watch of one partition.
struct Watch {
    cluster: Arc<Cluster>,
    partition: Partition,
    prefix: Arc<str>,
    reads: Reads,
    decoder: Decoder,
    position: WatchPosition,
    reported: Instant,
    fetch: Fetch,
}

streaming_operations! {
    /// Streams the changes of a key-value store. The stream ends if the caller loses the permission.
    watch_values(WatchValuesRequest) -> WatchValuesResponse = handle_watch_values;
}

impl Session {
    async fn handle_watch_values(
        &self,
        request: v1::WatchValuesRequest,
        deadline: Deadline,
    ) -> Result<Responses, ApiError> {
        let topic = self.store(&request.store).await?;
        let positions = start_positions(&self.cluster, &topic, &request)?;
        let prefix = Arc::<str>::from(request.prefix);
        let decoder = self.cluster.reads.decoder();
        let reads = self.reads().for_stream(None);
        let start = if request.only_new { Start::Latest } else { Start::Earliest };

        let open = |(partition, position): (Partition, Option<WatchPosition>)| {
            let cluster = Arc::clone(&self.cluster);
            let prefix = Arc::clone(&prefix);
            let decoder = decoder.clone();
            let reads = reads.clone();
            async move {
                let position = match position {
                    Some(position) => resumed(&cluster, &partition, position)?,
                    None => first_position(&cluster, &partition, start, deadline).await?,
                };
                let fetch = open(&cluster, &reads, &partition, position, true, deadline).await?;
                Ok::<_, ApiError>(Watch {
                    cluster,
                    partition,
                    prefix,
                    reads,
                    decoder,
                    position,
                    reported: Instant::now(),
                    fetch,
                })
            }
        };

        let partitions = Partition::all(&topic)?.into_iter().zip(positions);
        let watches: Vec<Watch> = stream::iter(partitions).map(open).buffered(PEER_CALLS_AT_ONCE).try_collect().await?;
        Ok(merged(watches))
    }
}

/// Merges the responses of all partitions, and gives each the token that resumes after it.
fn merged(watches: Vec<Watch>) -> Responses {
    let positions = Vec::from_iter(watches.iter().map(|watch| watch.position));
    let mut token = ResumeToken::new(&positions);
    let first = v1::WatchValuesResponse { positions, resume_token: token.text(), ..Default::default() };

    // The client is told that it has caught up only when the last partition has.
    let mut behind = watches.len();
    let responses = stream::select_all(watches.into_iter().map(Watch::responses)).map_ok(move |mut response| {
        behind -= usize::from(response.caught_up);
        response.caught_up &= behind == 0;
        token.advance(&response.positions);
        response.resume_token = token.text();
        response
    });
    stream::iter([Ok(first)]).chain(responses).boxed()
}

/// The position at which each partition resumes, or `None` in a new watch.
fn start_positions(
    cluster: &Cluster,
    topic: &TopicState,
    request: &v1::WatchValuesRequest,
) -> Result<Vec<Option<WatchPosition>>, ApiError> {
    if request.resume_token.is_empty() {
        return checked(request.positions.clone(), topic);
    }
    if !request.positions.is_empty() {
        let expected = "none together with `resume_token`";
        return Err(ApiError::invalid_length(Reason::InvalidArgument, "positions", request.positions.len(), expected));
    }
    let token = ResumeToken::parse(&request.resume_token)?;
    let positions = checked(token.positions(), topic)?;
    if !token.has_history(Partition::all(topic)?.iter().map(|partition| history(cluster, partition))) {
        return Err(ApiError::other_history(&format!("store {}", topic.name)));
    }
    Ok(positions)
}

/// Validates the positions from which a client resumes, and orders them by partition. For a new watch, which sends no
/// positions, each partition gets `None`.
fn checked(mut positions: Vec<WatchPosition>, topic: &TopicState) -> Result<Vec<Option<WatchPosition>>, ApiError> {
    let count = topic.partition_count();
    if positions.is_empty() {
        return Ok(vec![None; count as usize]);
    }
    if positions.iter().any(|position| position.topic_id != topic.id.get()) {
        let text = format!("store {} was deleted and created again since the watch began", topic.name);
        return Err(ApiError::new(Reason::TopicNotFound, text).with("topic", &topic.name));
    }
    positions.sort_by_key(|it| it.partition);
    if !positions.iter().map(|it| it.partition).eq(0..count) {
        let expected = format!("none, or one for each of the {count} partitions");
        return Err(ApiError::invalid_length(Reason::InvalidArgument, "positions", positions.len(), &expected));
    }
    Ok(positions.into_iter().map(Some).collect())
}

async fn first_position(
    cluster: &Cluster,
    partition: &Partition,
    start: Start,
    deadline: Deadline,
) -> Result<WatchPosition, ApiError> {
    let fetch = cluster.fetch(partition, Routing::Forward, deadline, &cluster.fetch_to_end(start)).await?;
    Ok(WatchPosition {
        partition: partition.id.index,
        next_offset: fetch.start.get(),
        compacted_offset: fetch.compacted.get(),
        topic_id: partition.id.topic.get(),
        history: history(cluster, partition),
    })
}

/// A hash that identifies a partition's log, so that a position isn't applied to a restored copy. A restore keeps the
/// topic's id, but it has another Raft group or another cluster id.
fn history(cluster: &Cluster, partition: &Partition) -> u64 {
    let cluster_id = cluster.map.current().id.unwrap_or_default();
    xxh3_64(format!("{cluster_id}/{}", partition.group).as_bytes()).max(1)
}

fn resumed(cluster: &Cluster, partition: &Partition, position: WatchPosition) -> Result<WatchPosition, ApiError> {
    let history = history(cluster, partition);
    let is_same = position.history == 0 || position.history == history;
    if is_same { Ok(WatchPosition { history, ..position }) } else { Err(ApiError::other_history(&partition.label())) }
}

async fn open(
    cluster: &Cluster,
    reads: &Reads,
    partition: &Partition,
    position: WatchPosition,
    stop_at_end: bool,
    deadline: Deadline,
) -> Result<Fetch, ApiError> {
    let start = Start::Offset(Offset::new(position.next_offset));
    let tombstones = TombstoneCheck::Watch(Offset::new(position.compacted_offset));
    let options = FetchOptions { stop_at_end, tombstones, reads: reads.clone(), ..cluster.fetch_to_end(start) };
    cluster.fetch(partition, Routing::Forward, deadline, &options).await
}

impl Watch {
    /// The partition's responses. Exactly one of them has `caught_up` set: the one that marks the end of the first
    /// read.
    fn responses(self) -> Responses {
        let steps = stream::try_unfold(self, |mut watch| async move {
            let (responses, memory) = watch.step().await?;
            let responses = stream::iter(responses).map(move |response| {
                let _until_the_last_response = &memory;
                Ok(response)
            });
            Ok::<_, ApiError>(Some((responses, watch)))
        });
        steps.try_flatten().boxed()
    }

    /// The responses for the next item of the fetch, and the reservation of their memory.
    async fn step(&mut self) -> Result<(Vec<v1::WatchValuesResponse>, Option<impl Send + use<>>), ApiError> {
        let from = Offset::new(self.position.next_offset);
        let mut caught_up = false;
        let mut changes = Vec::new();
        let mut memory = None;
        let ended = || ApiError::no_leader(&self.partition.label());
        let next = match self.fetch.content.try_next().await?.ok_or_else(ended)? {
            Fetched::Deleted(range, ..) => range.end,
            Fetched::End(_) => {
                let deadline = Deadline::after(REQUEST_TIME_MAX);
                self.fetch = open(&self.cluster, &self.reads, &self.partition, self.position, false, deadline).await?;
                caught_up = true;
                from
            }
            Fetched::Batch(stored) => {
                let (records, reserved) = self.decoder.records(&stored, self.partition.id).await?;
                let matching = records.into_iter().filter(|(offset, record)| {
                    *offset >= from && record.ordering_key.starts_with(self.prefix.as_bytes())
                });
                changes = matching.collect();
                memory = Some(reserved);
                stored.end_offset()
            }
        };

        self.position.next_offset = next.max(from).get();
        if changes.is_empty() && !caught_up && self.reported.elapsed() < POSITION_PAUSE {
            return Ok((Vec::new(), None));
        }
        self.reported = Instant::now();

        // Each response has a position of its own, so that a resumed watch repeats no change.
        let offsets: Vec<Offset> = changes.iter().map(|(offset, _)| *offset).collect();
        let entries = changes.into_iter().map(|(offset, record)| entry(self.partition.id, offset, record));
        let mut responses = Vec::new();
        let mut sent = 0;
        for changes in split(entries, READ_RESPONSE_BYTES) {
            sent += changes.len();
            let next_offset = offsets.get(sent).map_or(self.position.next_offset, |offset| offset.get());
            let positions = vec![WatchPosition { next_offset, ..self.position }];
            responses.push(v1::WatchValuesResponse { changes, positions, caught_up, ..Default::default() });
        }
        if responses.is_empty() {
            responses.push(v1::WatchValuesResponse { positions: vec![self.position], caught_up, ..Default::default() });
        }
        Ok((responses, memory))
    }
}
