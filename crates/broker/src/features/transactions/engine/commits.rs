//! Routes a transaction, half message or deduplicated publish to the leader of its primary partition.

mod committer;
mod versions;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::RaftGroup;
use quorate_model::partition::Payload;
use quorate_model::partition::commit::{Decision, MessageLocation, Request};
use quorate_model::{AckId, Executed, Offset, PartitionId, TopicName};
use quorate_proto::internal::{CommitRequest, CommitResponse, Placed};

use self::committer::{Answer, Entry};
use super::Transactions;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::metrics::spans::Spans;
use crate::platform::partition::Partition;
use crate::routing::cluster::Leader;
use crate::routing::router::Routing;

pub(crate) use self::committer::Commits;

/// How often the answer to a repeated transaction checks whether its messages have arrived.
const REPEAT_POLL: Duration = Duration::from_millis(10);

impl Transactions {
    /// Commits a request at the leader of its primary partition, locally or by one hop. `ordered_acks` are the
    /// deliveries that it acknowledges, if their subscription is ordered.
    pub(crate) async fn commit(
        self: &Arc<Self>,
        primary: &Partition,
        request: Request,
        ordered_acks: &[AckId],
        routing: Routing,
        deadline: Deadline,
    ) -> Result<CommitResponse, ApiError> {
        self.cluster.check_open(primary.id.topic).await?;

        let request = Arc::new(request);
        let spans = Spans::commit(&primary.topic, primary.id, request.batches());
        let committed = self.cluster.ask_leader(primary, routing, deadline, Executed::Maybe, |leader| async {
            match leader {
                Leader::Local(group) => self.commit_here(&group, Arc::clone(&request), ordered_acks, deadline).await,
                Leader::Remote(leader, mut client) => {
                    let mut request = tonic::Request::new(CommitRequest {
                        group_id: primary.group.get(),
                        request: request.encode(),
                        ordered_ack_ids: ordered_acks.iter().map(AckId::to_string).collect(),
                    });
                    request.set_timeout(deadline.remaining());
                    let response = tokio::select! {
                        biased;
                        response = client.commit(request) => response,
                        _ = self.cluster.router.abandoned(primary.group, leader) => {
                            Err(tonic::Status::unavailable("another node has become the leader"))
                        }
                    };
                    response.map(tonic::Response::into_inner).map_err(|status| ApiError::lost(leader.node, &status))
                }
            }
        });
        committed.await.inspect(|_| spans.stored())
    }

    /// Carries out a request in a partition that this node leads, and waits until its messages are in their topics, but
    /// not beyond the deadline.
    pub(crate) async fn commit_here(
        self: &Arc<Self>,
        group: &RaftGroup,
        request: Arc<Request>,
        ordered_acks: &[AckId],
        deadline: Deadline,
    ) -> Result<CommitResponse, ApiError> {
        if !ordered_acks.is_empty() {
            let checked = deadline.limit(Box::pin(self.check_key_order(group, ordered_acks))).await;
            checked.map_err(|_| ApiError::unanswered(Executed::No))??;
        }
        let answered = deadline.limit(committer::submit(self, group, Arc::clone(&request))).await;
        let answer = answered.map_err(|_| ApiError::unanswered(Executed::Maybe))??;
        // Use only half the time, so that the response arrives in time even through another node or to a busy client.
        let deadline = deadline.within(deadline.remaining() / 2);
        let mut response = CommitResponse { places: Vec::new(), repeated: matches!(answer, Answer::Repeated) };
        match (answer, &*request) {
            (Answer::Accepted(entry, places), _) => {
                for place in places {
                    response.places.push(placed(&entry, place, deadline).await);
                }
            }
            (Answer::Repeated, Request::Commit { batches, .. }) => {
                response.places = await_outbox(group, batches, deadline).await
            }
            (Answer::Repeated, Request::Decide { id, topics, decision: Decision::Publish }) => {
                response.places.push(self.await_published(group, *id, topics, deadline).await?);
            }
            (Answer::Repeated, _) => {}
        }
        Ok(response)
    }

    /// Waits for the messages of a half message that an earlier request published. Their outbox entries are found by
    /// the time of that decision, so messages for the same topics from the same millisecond count too.
    async fn await_published(
        &self,
        group: &RaftGroup,
        id: u128,
        topics: &[TopicName],
        deadline: Deadline,
    ) -> Result<Placed, ApiError> {
        let found = group.find_ids(&BTreeSet::from([id])).await;
        let (_, found) = found.map_err(|error| ApiError::from_read(error, "the half message's partition"))?;
        let decided_ms = found.get(&id).map(|decision| decision.time_ms);
        let map = self.cluster.map.current();
        let topics: BTreeSet<_> = topics.iter().filter_map(|name| Some(map.topic(name.as_str())?.id)).collect();
        loop {
            let pending = group.look(|machine| {
                let entries = machine.outgoing().staged().map(|(_, entry)| entry);
                let own = entries.filter(|entry| Some(entry.time_ms) == decided_ms && topics.contains(&entry.to.topic));
                own.map(|entry| entry.batch.count()).sum::<u32>()
            });
            let pending = pending.unwrap_or_default();
            if pending == 0 || deadline.remaining() < 2 * REPEAT_POLL {
                return Ok(Placed { pending, ..Placed::default() });
            }
            tokio::time::sleep(REPEAT_POLL).await;
        }
    }
}

/// Resolves a message's location to an offset. Waits until the deadline for a batch that is still in the outbox.
async fn placed(entry: &Entry, place: MessageLocation, deadline: Deadline) -> Placed {
    let at = |base: Offset, position: u32| base.get() + u64::from(position);
    let known = |offset, duplicate| Placed { offset: Some(offset), pending: 0, duplicate };
    match place {
        MessageLocation::Here(position) => known(at(entry.base, position), false),
        MessageLocation::DuplicateHere(position) => known(at(entry.base, position), true),
        MessageLocation::Duplicate(offset) => known(offset.get(), true),
        MessageLocation::Staged { nth, position, count } => match deadline.limit(entry.arrivals.of(nth)).await {
            Ok(Ok(base)) => Placed { offset: base.map(|base| at(base, position)), ..Placed::default() },
            _ => Placed { pending: count, ..Placed::default() },
        },
    }
}

/// Waits for the batches of a transaction that an earlier request committed. It isn't known which outbox entries are
/// that transaction's, so a batch counts as pending until all entries that the outbox now has for its partition have
/// arrived.
async fn await_outbox(group: &RaftGroup, batches: &[(PartitionId, Payload)], deadline: Deadline) -> Vec<Placed> {
    let end = group.look(|machine| machine.outgoing().next()).unwrap_or_default();
    loop {
        let waiting = group.look(|machine| machine.outgoing().destinations_before(end)).unwrap_or_default();
        let pending = |(to, batch): &(PartitionId, Payload)| if waiting.contains(to) { batch.count() } else { 0 };
        if batches.iter().all(|batch| pending(batch) == 0) || deadline.remaining() < 2 * REPEAT_POLL {
            return batches.iter().map(|batch| Placed { pending: pending(batch), ..Placed::default() }).collect();
        }
        tokio::time::sleep(REPEAT_POLL).await;
    }
}
