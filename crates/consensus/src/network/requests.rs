//! Passes a peer's votes, appends, transfers and snapshots to a group's Raft instance.

use std::sync::atomic::Ordering;

use futures::stream::{self, BoxStream, StreamExt as _};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest, VoteResponse};
use openraft_rt::MpscReceiver as _;
use quorate_model::ReplicaId;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_proto::internal::{self as wire, envelope::Body};
use quorate_storage::EntryId;

use super::refusal;
use crate::codec;
use crate::group::RaftGroup;
use crate::runtime::queue;
use crate::types::{Raft, Snapshot, SnapshotMeta, Types};

/// Runs the requests of a replication session. The results end at a request that contradicts the log.
pub(super) fn run_session(
    group: &RaftGroup,
    requests: queue::Receiver<AppendEntriesRequest<Types>>,
    prev_digest: Option<u64>,
) -> BoxStream<'static, Result<AppendResult<Types>, openraft::errors::Fatal<Types>>> {
    let running = group.running();
    let raft = running.raft.clone();
    // The group's handles are kept only to check requests. They are dropped once the requests have passed the end of
    // the log, after which nothing can contradict it.
    let start = (requests, Some((group.clone(), running)), prev_digest);
    raft.stream_append(stream::unfold(start, |(mut requests, mut unchecked, prev_digest)| async move {
        let request = requests.recv().await?;
        if let Some((group, running)) = &unchecked {
            let end = Box::pin(group.check_append(running, &request, prev_digest)).await.ok()?;
            let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
            unchecked.take_if(|_| last.map_or(0, |id| id.index + 1) >= end);
        }
        Some((request, (requests, unchecked, None)))
    }))
    .boxed()
}

/// Handles a request that has a single response.
pub(super) async fn answer(group: &RaftGroup, request: Body) -> Body {
    let (Body::Vote(vote) | Body::PreVote(vote)) = request else {
        return try_answer(group, request).await.unwrap_or_else(|reason| refusal(&reason));
    };
    let wire::RaftVote { term, voted_for, .. } = vote.vote.unwrap_or_default();
    let is_vote = matches!(request, Body::Vote(_));
    let candidate = ReplicaId::new(voted_for);
    let last = vote.last_log_id.map(|id| EntryId { term: id.term, index: id.index });
    group.on_vote_request(candidate, term).await;
    group.note_candidate(candidate, last);
    if vote.leadership_transfer {
        // Wait for the candidate already now. While the vote is being stored, this replica knows no leader, and would
        // campaign itself.
        group.await_candidate(candidate, term);
    }
    let interrupts = !is_vote && group.awaited_candidate().is_some_and(|awaited| awaited != candidate);
    let answer = if term == 0 || interrupts || !group.may_elect(last).await {
        Body::VoteReply(group.vote_refusal())
    } else {
        try_answer(group, request).await.unwrap_or_else(|reason| refusal(&reason))
    };
    match &answer {
        Body::VoteReply(reply) if !reply.granted => group.assert_leadership().await,
        Body::VoteReply(_) if is_vote => group.await_candidate(candidate, term),
        _ => {}
    }
    answer
}

/// Passes a request to openraft. An error is the reason for which the request is refused.
async fn try_answer(group: &RaftGroup, request: Body) -> Result<Body, String> {
    let running = group.running();
    let raft = running.raft.clone();
    match request {
        Body::Vote(vote) => {
            let response = raft.vote(vote_request_from_wire(&raft, vote).await?).await.map_err(text)?;
            Ok(vote_reply(&response))
        }
        Body::PreVote(vote) => {
            let response = raft.pre_vote(vote_request_from_wire(&raft, vote).await?).await.map_err(text)?;
            Ok(vote_reply(&response))
        }
        Body::Append(append) => {
            group.on_leader_append(&append);
            let request = append_from_wire(append).map_err(text)?;
            if running.checked_term.load(Ordering::Relaxed) != request.vote.leader_id.term {
                Box::pin(group.check_append(&running, &request, None)).await?;
            }
            Ok(append_reply(&raft.append_entries(request).await.map_err(text)?))
        }
        Body::TransferLeader(transfer) => {
            let from = codec::wire_to_vote(transfer.from_leader.ok_or("transfer without a vote")?);
            let last = transfer.last_log_id.map(codec::wire_to_log_id);
            let refusal = group.on_transfer(from, ReplicaId::new(transfer.to), last).await?;
            Ok(Body::TransferLeaderReply(wire::TransferLeaderReply { refusal }))
        }
        Body::Snapshot(snapshot) => {
            let vote = codec::wire_to_vote(snapshot.vote.ok_or("snapshot without a vote")?);
            let meta = SnapshotMeta {
                last_log_id: snapshot.last_log_id.map(codec::wire_to_log_id),
                last_membership: codec::stored_membership_from_bytes(&snapshot.membership).map_err(text)?,
            };
            Box::pin(group.check_snapshot(&running, vote, meta.last_log_id)).await?;

            let snapshot = Snapshot { meta, snapshot: snapshot.data };
            let vote = running.install(vote, snapshot).await?;
            Ok(Body::SnapshotReply(wire::SnapshotReply { vote: Some(codec::vote_to_wire(&vote)) }))
        }
        // The sender logs the refusal, so it must not quote the message, which may hold a reply to a user's command.
        _ => Err("the message is not a request".to_owned()),
    }
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

pub(super) fn append_from_wire(append: wire::Append) -> Result<AppendEntriesRequest<Types>, std::io::Error> {
    let vote = append.vote.ok_or_else(|| std::io::Error::other("append without a vote"))?;
    let mut request: AppendEntriesRequest<Types> = AppendEntriesRequest {
        vote: codec::wire_to_vote(vote),
        prev_log_id: append.prev_log_id.map(codec::wire_to_log_id),
        entries: append.entries.into_iter().map(codec::wire_to_entry).collect::<Result<_, _>>()?,
        leader_commit: append.leader_commit.map(codec::wire_to_log_id),
    };
    if is_planted(Bug::ReceivedTakenForCommitted) {
        request.leader_commit = request.entries.last().map(|entry| entry.log_id).or(request.leader_commit);
    }
    Ok(request)
}

pub(super) fn append_reply(result: &AppendResult<Types>) -> Body {
    use wire::append_reply::{Matching, Outcome};
    let outcome = match result {
        Ok(matching) => Outcome::Matching(Matching { log_id: matching.as_ref().map(codec::log_id_to_wire) }),
        // The reply has no field for openraft's hint at where the two logs may match. Without a hint, the leader
        // searches for the matching entry.
        Err(AppendError::Conflict { log_id, hint: _ }) => Outcome::Conflict(codec::log_id_to_wire(log_id)),
        Err(AppendError::HigherVote(vote)) => Outcome::HigherVote(codec::vote_to_wire(vote)),
    };
    Body::AppendReply(wire::AppendReply { outcome: Some(outcome) })
}

async fn vote_request_from_wire(raft: &Raft, request: wire::Vote) -> Result<VoteRequest<Types>, String> {
    let vote = codec::wire_to_vote(request.vote.ok_or("vote request without a vote")?);
    let mut out = VoteRequest::new(vote, request.last_log_id.map(codec::wire_to_log_id));
    if request.leadership_transfer {
        // The message doesn't name the leader that began the transfer, so it overrides the lease of any leader. That is
        // safe, because no read relies on a lease.
        out.leadership_transfer_from = Some(raft.with_raft_state(|state| *state.vote_ref()).await.map_err(text)?);
    }
    Ok(out)
}

fn vote_reply(response: &VoteResponse<Types>) -> Body {
    Body::VoteReply(wire::VoteReply {
        vote: Some(codec::vote_to_wire(&response.vote)),
        granted: response.vote_granted,
        last_log_id: response.last_log_id.as_ref().map(codec::log_id_to_wire),
        has_seen_commit: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_tests::Cluster;

    #[tokio::test]
    async fn the_refusal_of_an_unexpected_message_does_not_quote_it() {
        let cluster = Cluster::start().await;
        let outcome = Some(wire::propose_reply::Outcome::Reply("secret".into()));
        let refused =
            try_answer(&cluster.group(1), Body::ProposeReply(wire::ProposeReply { outcome, backlog: None })).await;
        assert_eq!(refused, Err("the message is not a request".to_owned()));
    }
}
