//! [`Assignment`]: which stream serves which partition to a reader or a subscriber, and what happens when a stream
//! ends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::partition_state::{FAILURES_UNTIL_REFRESH, LEADER_PROVEN_AFTER, PartitionState};
use super::{Route, Router, RoutingMode, TopicRef};
use crate::error::ClientError;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StreamId(u64);

/// The partitions of a topic, and the open streams to the nodes that serve them.
pub(crate) struct Assignment<S> {
    router: Arc<Router>,
    topic: TopicRef,
    partitions: BTreeMap<u32, PartitionState>,
    streams: BTreeMap<StreamId, OpenStream<S>>,
    next_stream: u64,
}

/// Partitions that one stream can serve.
type PartitionGroup = (Route, Vec<u32>);

/// One call to one node, for some partitions.
pub(crate) struct OpenStream<S> {
    pub(crate) route: Route,
    opened_at: Instant,
    /// The reader's or subscriber's handle of the call. Dropping it ends the call.
    stream: S,
}

impl<S> Assignment<S> {
    pub(crate) fn new(router: Arc<Router>, topic: TopicRef, partitions: impl IntoIterator<Item = u32>) -> Self {
        let partitions = partitions.into_iter().map(|partition| (partition, PartitionState::new(&router))).collect();
        Self { router, topic, partitions, streams: BTreeMap::new(), next_stream: 0 }
    }

    /// Adds a partition, unless it is there.
    pub(crate) fn add(&mut self, partition: u32) {
        self.partitions.entry(partition).or_insert_with(|| PartitionState::new(&self.router));
    }

    /// Returns the partitions that need a stream now, in groups that can share one stream: they have the same route and
    /// the same kind. `kind` gives a partition's kind, such as a reader's phase, or `None` if the partition needs no
    /// stream. `route` chooses a route, given the partition and its number of consecutive failures.
    pub(crate) fn due<K: Ord>(
        &mut self,
        kind: impl Fn(u32) -> Option<K>,
        route: impl Fn(&Router, u32, u32) -> Option<Route>,
    ) -> Vec<(Route, K, Vec<u32>)> {
        let now = Instant::now();
        let mut shared: BTreeMap<(Arc<str>, RoutingMode, K), PartitionGroup> = BTreeMap::new();
        for (partition, state) in &mut self.partitions {
            let Some(kind) = kind(*partition).filter(|_| state.wants_stream(now)) else { continue };
            match route(&self.router, *partition, state.failures()) {
                Some(route) => {
                    let way = (Arc::clone(&route.connection.address), route.mode, kind);
                    shared.entry(way).or_insert_with(|| (route, Vec::new())).1.push(*partition);
                }
                None => {
                    let pause = self.router.retry().delay_max;
                    state.lacks_route(now, pause, || self.router.nothing_reachable());
                }
            }
        }
        shared.into_iter().map(|((.., kind), (route, partitions))| (route, kind, partitions)).collect()
    }

    /// Opens a stream for some partitions.
    pub(crate) fn open(&mut self, route: Route, partitions: &[u32], open: impl FnOnce(StreamId, Route) -> S) {
        let id = StreamId(self.next_stream);
        self.next_stream += 1;
        for partition in partitions {
            if let Some(state) = self.partitions.get_mut(partition) {
                state.stream = Some(id);
            }
        }
        let stream = open(id, route.clone());
        self.streams.insert(id, OpenStream { route, opened_at: Instant::now(), stream });
    }

    pub(crate) fn stream_count(&self) -> usize {
        self.streams.len()
    }

    pub(crate) fn is_open(&self, id: StreamId) -> bool {
        self.streams.contains_key(&id)
    }

    pub(crate) fn route(&self, id: StreamId) -> Option<&Route> {
        self.streams.get(&id).map(|open| &open.route)
    }

    pub(crate) fn stream(&self, id: StreamId) -> Option<&S> {
        self.streams.get(&id).map(|open| &open.stream)
    }

    pub(crate) fn stream_mut(&mut self, id: StreamId) -> Option<&mut S> {
        self.streams.get_mut(&id).map(|open| &mut open.stream)
    }

    pub(crate) fn streams_mut(&mut self) -> impl Iterator<Item = &mut S> {
        self.streams.values_mut().map(|open| &mut open.stream)
    }

    pub(crate) fn partition(&mut self, partition: u32) -> Option<&mut PartitionState> {
        self.partitions.get_mut(&partition)
    }

    /// Returns the state of a partition, if the stream `id` serves that partition.
    pub(crate) fn served_by(&mut self, id: StreamId, partition: u32) -> Option<&mut PartitionState> {
        self.partition(partition).filter(|state| state.stream == Some(id))
    }

    /// The partitions that a stream serves.
    pub(crate) fn partitions_of(&self, id: StreamId) -> impl Iterator<Item = u32> {
        self.partitions.iter().filter(move |(_, state)| state.stream == Some(id)).map(|(partition, _)| *partition)
    }

    /// Tells the router about the error that ended a stream, so that it replaces a broken connection and applies a
    /// leader hint.
    pub(crate) fn learn(&self, id: StreamId, error: &ClientError) {
        let Some(route) = self.route(id) else { return };
        if error.is_transport() {
            self.router.suspect(&route.connection);
        }
        let mut served = self.partitions_of(id);
        let only = served.next().filter(|_| served.next().is_none());
        if let Some(partition) = named_partition(error).or(only) {
            self.router.learn(route, &self.topic, partition, error);
        }
    }

    /// Removes a stream that has ended. Its partitions get a new stream after their backoff.
    pub(crate) fn lose(&mut self, id: StreamId, error: &ClientError) {
        let Some(OpenStream { opened_at, .. }) = self.streams.remove(&id) else { return };
        let lived = opened_at.elapsed();
        for state in self.partitions.values_mut().filter(|state| state.stream == Some(id)) {
            state.lose(lived, error);
            if state.failures() >= FAILURES_UNTIL_REFRESH {
                self.router.refresh();
            }
        }
    }

    /// Takes a partition away from a stream that stays open. The partition gets a new stream after its backoff. Returns
    /// false if the stream didn't serve the partition.
    pub(crate) fn lose_partition(&mut self, id: StreamId, partition: u32, error: &ClientError) -> bool {
        let Some(lived) = self.streams.get(&id).map(|open| open.opened_at.elapsed()) else { return false };
        let state = self.served_by(id, partition);
        state.map(|state| state.lose(lived, error)).is_some()
    }

    /// Closes a stream. Its partitions get a new stream at once, without backoff.
    pub(crate) fn leave(&mut self, id: StreamId) {
        self.streams.remove(&id);
        let served = self.partitions.values_mut().filter(|state| state.stream == Some(id));
        served.for_each(|state| state.stream = None);
    }

    pub(crate) fn leave_all(&mut self) {
        self.streams.clear();
        self.partitions.values_mut().for_each(|state| state.stream = None);
    }

    /// Closes the streams for which `is_left` returns true, because a partition has a better route now. `is_left` gets
    /// the partition, its number of consecutive failures and the stream's route.
    pub(crate) fn leave_where(&mut self, is_left: impl Fn(&Router, u32, u32, &Route) -> bool) {
        let left = self.partitions.iter().filter_map(|(partition, state)| {
            let id = state.stream?;
            let route = self.route(id)?;
            is_left(&self.router, *partition, state.failures(), route).then_some(id)
        });
        left.collect::<Vec<_>>().into_iter().for_each(|id| self.leave(id));
    }

    /// Ends the backoff of partitions after a routing change, unless they have failed often.
    pub(crate) fn resume(&mut self) {
        for state in self.partitions.values_mut().filter(|state| state.failures() <= FAILURES_UNTIL_REFRESH) {
            state.resume();
        }
    }

    pub(crate) fn forget_failures(&mut self) {
        self.partitions.values_mut().for_each(PartitionState::forget_failures);
    }

    /// Returns the error of a failing partition, if any.
    pub(crate) fn failure(&self) -> Option<&ClientError> {
        self.partitions.values().find_map(PartitionState::failing).map(|(_, error)| error)
    }

    /// The error of a partition that has been failing for longer than `leader_timeout`.
    pub(crate) fn gave_up(&mut self, leader_timeout: Duration) -> Option<ClientError> {
        let now = Instant::now();
        for state in self.partitions.values_mut() {
            // A stream that has stayed open for `LEADER_PROVEN_AFTER` counts as a success, even if it had no messages
            // to send.
            let opened_at = state.stream.and_then(|id| self.streams.get(&id)).map(|open| open.opened_at);
            if state.failing().is_some() && opened_at.is_some_and(|at| at + LEADER_PROVEN_AFTER <= now) {
                state.record_success();
            }
        }
        let late = |state: &&PartitionState| self.gives_up_at(state, leader_timeout).is_some_and(|at| at <= now);
        let (_, error) = self.partitions.values().find(late)?.failing()?;
        Some(self.router.mismatch().unwrap_or_else(|| error.clone()))
    }

    /// When a failing partition times out. A newly opened stream first gets `LEADER_PROVEN_AFTER` to succeed.
    fn gives_up_at(&self, state: &PartitionState, leader_timeout: Duration) -> Option<Instant> {
        let (since, _) = state.failing()?;
        let stream = state.stream.and_then(|id| self.streams.get(&id));
        let proven_at = stream.map(|stream| stream.opened_at + LEADER_PROVEN_AFTER);
        Some(proven_at.unwrap_or(*since).max(*since + leader_timeout))
    }

    /// Returns the next time at which a partition's backoff ends or it times out.
    pub(crate) fn next_timer(&self, leader_timeout: Duration) -> Option<Instant> {
        let resumes = self.partitions.values().filter_map(PartitionState::resume_at);
        let ends = self.partitions.values().filter_map(|state| self.gives_up_at(state, leader_timeout));
        resumes.chain(ends).min()
    }
}

/// Returns the partition that an error's metadata names.
pub(crate) fn named_partition(error: &ClientError) -> Option<u32> {
    error.metadata().get("partition").and_then(|partition| partition.parse().ok())
}
