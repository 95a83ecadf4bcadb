//! Forwards commands to leaders on other nodes.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use quorate_model::{GroupId, NodeId, Replica, ReplicaId, Reply, SubscriptionId};
use quorate_proto::internal::{self as wire, NotLeader, Propose, envelope::Body, propose_reply::Outcome};

use super::RaftGroups;
use crate::admission::Overload;
use crate::group::{BacklogLimit, PendingReply, ProposeError};
use crate::network::Class;
use crate::network::link::LinkError;

impl RaftGroups {
    /// Forwards a command to the leader of `group` on another node, which never forwards it again. Commands to one node
    /// stay in call order. `time` is the caller's timeout; the leader holds an admission permit no longer than that.
    ///
    /// # Errors
    /// `NotLeader` or `NotYetSupported` if nothing was sent. The returned future reports later errors.
    pub async fn propose_at(
        &self,
        leader: Replica,
        group: GroupId,
        command: Bytes,
        time: Duration,
    ) -> Result<PendingReply, ProposeError> {
        let peers = &self.inner.peers;
        peers.check_level(&command)?;
        let timeout_ms = u32::try_from(time.as_millis()).unwrap_or(u32::MAX).max(1);
        let request = Body::Propose(Propose { command, timeout_ms, cluster_level: peers.level() });
        let link = peers.link(leader.node.get(), Class::Forward);
        let answered =
            link.start_call(group.get(), leader.id.get(), request).await.map_err(|error| forward_error(&error))?;
        Ok(async move { forwarded_reply(answered.await) }.boxed())
    }
}

fn forward_error(error: &LinkError) -> ProposeError {
    match error {
        LinkError::Lost(_) => ProposeError::Unknown { why: error.to_string() },
        LinkError::Down(_) | LinkError::Full(_) | LinkError::Refused { .. } => {
            ProposeError::NotLeader { leader: None, term: 0 }
        }
    }
}

fn forwarded_reply(answer: Result<Body, LinkError>) -> Result<Reply, ProposeError> {
    let unknown = |why: String| ProposeError::Unknown { why };
    let Body::ProposeReply(answer) = answer.map_err(|error| forward_error(&error))? else {
        return Err(unknown("unexpected answer to a forwarded command".to_owned()));
    };
    match answer.outcome {
        Some(Outcome::Reply(reply)) => Reply::decode(&reply).map_err(|error| unknown(error.to_string())),
        Some(Outcome::NotLeader(NotLeader { leader_replica_id, leader_node_id, term })) => {
            let leader = (leader_node_id != 0)
                .then(|| Replica { id: ReplicaId::new(leader_replica_id), node: NodeId::new(leader_node_id) });
            Err(ProposeError::NotLeader { leader, term })
        }
        Some(Outcome::Overloaded(wire::Overloaded { setting, limit })) => {
            Err(ProposeError::Overloaded(Overload { setting: setting.into(), limit }))
        }
        Some(Outcome::NotYetSupported(wire::NotYetSupported { level, cluster_level: cluster })) => {
            Err(ProposeError::NotYetSupported { level, cluster })
        }
        Some(Outcome::FullDiskNodeId(node)) => {
            let backlog = answer.backlog.map(|limit| BacklogLimit {
                bytes: limit.bytes,
                subscription: limit.subscription_id.map(SubscriptionId::new),
            });
            Err(ProposeError::DiskFull { node: NodeId::new(node), backlog })
        }
        Some(Outcome::QueueFull(wire::Overloaded { setting, limit })) => {
            Err(ProposeError::QueueFull(Overload { setting: setting.into(), limit }))
        }
        Some(Outcome::Unknown(why)) => Err(unknown(why)),
        None => Err(unknown("empty answer to a forwarded command".to_owned())),
    }
}
