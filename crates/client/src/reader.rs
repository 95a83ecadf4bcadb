//! [`Reader`]: a topic's messages as an async stream.
//!
//! The reader makes one `Read` call to each node that leads some of the partitions, and receives whole batches. A
//! cursor for each partition selects the records to return. So within a partition no message is missing, none comes
//! twice, and the order is that of the log, even if leaders change. Across partitions there is no order.

mod cursor;
mod stream;
mod worker;
mod zone;

pub use cursor::Start;

use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::Stream;
use quorate_types::Reason;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use self::cursor::Cursor;
use self::worker::{Worker, WorkerSettings};
use self::zone::Zone;
use crate::client::Client;
use crate::error::{Cause, ClientError};
use crate::message::ReceivedMessage;
use crate::outage::FOREVER;

/// Builds a [`Reader`]; from [`Client::reader`].
#[derive(Debug, Clone)]
#[must_use = "a builder does nothing before `build`"]
pub struct ReaderBuilder {
    client: Client,
    topic: String,
    start: Start,
    starts: BTreeMap<u32, Start>,
    resumed: BTreeMap<u32, u64>,
    offsets: BTreeMap<u32, u64>,
    stop_at_end: bool,
    waits_for_ends: bool,
    is_fresh: bool,
    zone: Option<String>,
    /// The follower to try first; `None`: read from the leader.
    follower: Option<u32>,
    aborted: Option<mpsc::UnboundedSender<(u32, Range<u64>)>>,
    filter: String,
    prefetch_bytes: u32,
    leader_timeout: Duration,
}

impl ReaderBuilder {
    pub(crate) fn new(client: Client, topic: String) -> Self {
        Self {
            client,
            topic,
            start: Start::Earliest,
            starts: BTreeMap::new(),
            resumed: BTreeMap::new(),
            offsets: BTreeMap::new(),
            stop_at_end: false,
            waits_for_ends: false,
            is_fresh: false,
            zone: None,
            follower: None,
            aborted: None,
            filter: String::new(),
            prefetch_bytes: 16 << 20,
            leader_timeout: Duration::from_secs(60),
        }
    }

    /// Sets the start of all partitions, except those named in [`partition`](Self::partition). Default the earliest
    /// record.
    pub fn from(mut self, start: Start) -> Self {
        self.start = start;
        self
    }

    /// Reads this partition, from this start. Once called, only partitions that were named are read.
    pub fn partition(mut self, partition: u32, start: Start) -> Self {
        self.starts.insert(partition, start);
        self
    }

    /// Continues at the [`Reader::resume_positions`] of an earlier reader. A partition without a position, such as one
    /// that was added since, starts at its oldest record, or at the time of [`Start::Time`]. Without any positions,
    /// [`from`](Self::from) applies. With [`partition`](Self::partition), only the named partitions are read.
    ///
    /// The reader fails with `COMPACTED_PAST` if compaction has removed a tombstone after a position. Drop what you
    /// have read then, and read from the start.
    pub fn resume_from(mut self, positions: impl IntoIterator<Item = (u32, u64)>) -> Self {
        self.resumed = positions.into_iter().collect();
        self
    }

    /// Starts these partitions at these offsets, if they are read. Unlike [`resume_from`](Self::resume_from), it leaves
    /// the start of the others as it is.
    pub fn offsets(mut self, offsets: impl IntoIterator<Item = (u32, u64)>) -> Self {
        self.offsets = offsets.into_iter().collect();
        self
    }

    /// Declares that the caller keeps no values from before the start offsets. Tombstones that compaction has already
    /// removed then cause no `COMPACTED_PAST`.
    pub fn afresh(mut self) -> Self {
        self.is_fresh = true;
        self
    }

    /// Makes [`build`](Self::build) wait until it knows the ends to which [`Start::Latest`] and
    /// [`stop_at_end`](Self::stop_at_end) refer. A message that is published afterwards then lies beyond them.
    pub fn wait_for_ends(mut self) -> Self {
        self.waits_for_ends = true;
        self
    }

    /// Reads each partition from a replica on a node with this `node.zone`. While there is none, or it fails, is cut
    /// off or lags by more than 5 s, the reader uses the leader, without a gap or a repeat.
    pub fn in_zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = Some(zone.into());
        self
    }

    /// Ends the stream after the records that were committed when reading began, instead of waiting for more.
    pub fn stop_at_end(mut self) -> Self {
        self.stop_at_end = true;
        self
    }

    /// Reads from any replica, preferably a follower. Returns only committed records, but the replica may lag: its end
    /// may be before records that were acknowledged when reading began. Takes load off the leader, and works without
    /// one.
    pub fn from_follower(self) -> Self {
        self.from_nth_follower(0)
    }

    /// Like [`from_follower`](Self::from_follower), but tries the `n`th follower first, counted from 0. Use it to
    /// spread readers over the followers, or to avoid one that lags.
    pub fn from_nth_follower(mut self, n: u32) -> Self {
        self.follower = Some(n);
        self
    }

    /// Reads only the messages that match this CEL expression, which is written like the filter of a subscription. The
    /// broker evaluates it, and doesn't send the other messages. An invalid expression ends the stream with
    /// `INVALID_FILTER`.
    pub fn filter(mut self, filter: impl Into<String>) -> Self {
        self.filter = filter.into();
        self
    }

    /// Reports to `gaps` the partition and the offsets of each gap that consists only of aborted Kafka transactions,
    /// before the reader returns a later message. A gap may be reported twice. No gaps are reported if the reader has a
    /// filter.
    pub fn report_aborted(mut self, gaps: mpsc::UnboundedSender<(u32, Range<u64>)>) -> Self {
        self.aborted = Some(gaps);
        self
    }

    /// The most bytes of messages that are fetched before the caller asks for them. Default 16 MiB. A batch above this
    /// limit is still fetched, but alone.
    pub fn prefetch_bytes(mut self, bytes: u32) -> Self {
        self.prefetch_bytes = bytes.max(1);
        self
    }

    /// How long a partition may stay without a reachable leader before the reader ends with an error. Default 60 s.
    pub fn patience(mut self, leader_timeout: Duration) -> Self {
        self.leader_timeout = leader_timeout.min(FOREVER);
        self
    }

    /// Looks the topic up and starts to read, on the current tokio runtime.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`, `PARTITION_NOT_FOUND`, or why no node could be asked within the client's deadline.
    pub async fn build(self) -> Result<Reader, ClientError> {
        let (topic, view) = self.client.resolve(&self.topic).await?;
        let count = u32::try_from(view.partitions.len()).unwrap_or(u32::MAX);
        if let Some(partition) = self.starts.keys().chain(self.resumed.keys()).find(|partition| **partition >= count) {
            let message =
                format!("topic {:?} has {count} partitions, numbered from 0; there is no {partition}", topic.name);
            return Err(ClientError::known(Reason::PartitionNotFound, message).with_fact("partition", partition));
        }

        let starts = self.starts_of(count);
        let cursors = starts.iter().map(|(partition, start)| (*partition, self.cursor(*start))).collect();
        let router = self.client.router();
        let mut zone = None;
        if let Some(name) = self.zone {
            let chosen = self.starts.keys().copied().collect();
            zone = Some(Arc::new(Zone::connect(name, Arc::clone(router), topic.clone(), chosen).await));
        }
        let (surveying, surveyed) = oneshot::channel();
        let follows_all = self.starts.is_empty() && !self.stop_at_end;
        let later = follows_all.then(|| self.start.in_later_partitions());

        let budget = Arc::new(Semaphore::new(self.prefetch_bytes as usize));
        // The channel needs no limit of its own: every chunk holds a part of the byte budget.
        let (output, chunks) = mpsc::unbounded_channel();
        let ends = Arc::default();
        let settings = WorkerSettings {
            topic,
            ends: Arc::clone(&ends),
            later,
            stop_at_end: self.stop_at_end,
            follower: self.follower,
            zone,
            surveying: self.waits_for_ends.then_some(surveying),
            aborted: self.aborted,
            filter: self.filter,
            prefetch_bytes: self.prefetch_bytes,
            leader_timeout: self.leader_timeout,
        };
        tokio::spawn(Worker::new(settings, Arc::clone(router), cursors, output, budget).run());
        let time = router.retry().total;
        let late =
            |_| ClientError::new(Cause::Deadline, format!("the end of {:?} is unknown after {time:?}", self.topic));
        let _ = tokio::time::timeout(time, surveyed).await.map_err(late)?;
        Ok(Reader { chunks, current: Vec::new().into_iter(), share: None, positions: BTreeMap::new(), ends, starts })
    }

    /// Returns the start of each partition that is read, of a topic with `count` partitions.
    fn starts_of(&self, count: u32) -> BTreeMap<u32, Start> {
        let start = if self.resumed.is_empty() { self.start } else { self.start.in_later_partitions() };
        let all = || (0..count).map(|partition| (partition, start)).collect();
        let mut starts = if self.starts.is_empty() { all() } else { self.starts.clone() };
        for (partition, offset) in self.resumed.iter().chain(&self.offsets) {
            starts.entry(*partition).and_modify(|start| *start = Start::Offset(*offset));
        }
        starts
    }

    fn cursor(&self, start: Start) -> Cursor {
        let mut cursor = Cursor::new(start, self.stop_at_end);
        if self.zone.is_some() && matches!(start, Start::Offset(_)) {
            cursor.survey();
        }
        if self.is_fresh {
            cursor.start_afresh();
        }
        cursor
    }
}

/// Messages that were fetched together, with their share of the byte budget.
struct Chunk {
    messages: Vec<ReceivedMessage>,
    share: OwnedSemaphorePermit,
}

/// A stream of messages. Ends after its last message with [`ReaderBuilder::stop_at_end`], or after an error.
///
/// Dropping it ends the reading.
#[derive(Debug)]
#[must_use = "streams do nothing unless polled"]
pub struct Reader {
    chunks: mpsc::UnboundedReceiver<Result<Chunk, ClientError>>,
    current: std::vec::IntoIter<ReceivedMessage>,
    share: Option<OwnedSemaphorePermit>,
    positions: BTreeMap<u32, u64>,
    starts: BTreeMap<u32, Start>,
    ends: Arc<Mutex<BTreeMap<u32, u64>>>,
}

impl Reader {
    /// Returns the offset after the last returned message of each partition. A partition without a returned message has
    /// its start offset, if that is known. Pass the result to [`ReaderBuilder::resume_from`] to continue later.
    #[must_use]
    pub fn resume_positions(&self) -> BTreeMap<u32, u64> {
        self.starts_and(&self.positions)
    }

    pub(crate) fn starts_and(&self, positions: &BTreeMap<u32, u64>) -> BTreeMap<u32, u64> {
        let starts = self.starts.iter().filter_map(|(partition, start)| match start {
            Start::Offset(offset) => Some((*partition, *offset)),
            Start::Latest => Some((*partition, self.end_offset(*partition)?)),
            Start::Earliest | Start::Time(_) | Start::Last(_) => None,
        });
        let mut all: BTreeMap<u32, u64> = starts.collect();
        all.extend(positions);
        all
    }

    /// The offset at which a partition was read to its end with [`ReaderBuilder::stop_at_end`]; `None` if the broker
    /// hasn't reported it yet. While a Kafka transaction is open, that is the transaction's first offset.
    #[must_use]
    pub fn end_offset(&self, partition: u32) -> Option<u64> {
        self.ends.lock().unwrap_or_else(PoisonError::into_inner).get(&partition).copied()
    }

    /// Returns the reader unchanged, because every message has its [`publisher_id`](ReceivedMessage::publisher_id).
    pub fn with_details(self) -> Self {
        self
    }
}

impl Stream for Reader {
    type Item = Result<ReceivedMessage, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(message) = self.current.next() {
                self.positions.insert(message.partition, message.offset + 1);
                return Poll::Ready(Some(Ok(message)));
            }
            self.share = None;
            match self.chunks.poll_recv(context) {
                Poll::Ready(Some(Ok(chunk))) => {
                    self.current = chunk.messages.into_iter();
                    self.share = Some(chunk.share);
                }
                Poll::Ready(Some(Err(error))) => {
                    self.chunks.close();
                    return Poll::Ready(Some(Err(error)));
                }
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Pending => return Poll::Pending,
            }
        }
    }
}

impl std::fmt::Debug for Chunk {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{} messages", self.messages.len())
    }
}
