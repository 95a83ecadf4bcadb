//! Registration: at every start, a node reports its addresses until the metadata group has recorded them.

use std::convert::Infallible;
use std::sync::Arc;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use quorate_model::access::AccessMode;
use quorate_model::{
    Attribution, AuditedCommand, ClusterMap, GroupId, MetaCommand, MetaRejected, MetaReply, NodeCommand, NodeId,
    NodeInfo, Reason,
};
use quorate_proto::internal::RegisterRequest;
use tracing::{debug, info};

use crate::platform::background::Pauses;
use crate::platform::deadline::Deadline;
use crate::platform::error::{ApiError, reason_of};
use crate::platform::failure::NodeFailure;
use crate::platform::limits::{PEER_CALL_TIMEOUT, REQUEST_TIME_MAX, RETRY_PAUSE};
use crate::routing::cluster::{Cluster, METADATA_GROUP};
use crate::routing::map::{ask, jittered};
use crate::routing::peers::Traffic;

/// The error of an initial voter whose data directory is newer than its secured cluster.
const MISSED_BOOTSTRAP: &str = "the other nodes in cluster.voters already belong to a cluster, which doesn't know \
     this data directory. To replace a lost disk, set cluster.replace_lost_disk, cluster.ca_file, and \
     cluster.admin_key_file to an administrator's key. Or join with an invitation (`quorate node invite`)";

/// The id and details with which a node registers.
#[derive(Clone)]
pub(crate) struct Registrant {
    pub(crate) id: NodeId,
    pub(crate) info: NodeInfo,
}

/// Registers the node, and returns the version of the map that includes it. Registration is idempotent, and is retried
/// while there is no leader or no answer.
///
/// # Errors
/// If the cluster rejects the node, for example because its disk was replaced.
pub(crate) async fn register(cluster: Arc<Cluster>, node: Registrant) -> Result<u64, NodeFailure> {
    let before = cluster.map.current().nodes.get(&node.id).map(|known| known.peer_address.clone());
    if before.is_none_or(|address| address == node.info.peer_address) {
        return register_until_answered(&cluster, &node).await;
    }
    let version = tokio::select! {
        biased;
        registered = register_until_answered(&cluster, &node) => registered?,
        never = keep_announcing(&cluster, &node) => match never {},
    };
    announce(&cluster, &node).await;
    Ok(version)
}

/// Repeats the registration until the cluster accepts it, or refuses it for good.
async fn register_until_answered(cluster: &Cluster, node: &Registrant) -> Result<u64, NodeFailure> {
    let mut pauses = Pauses::new(RETRY_PAUSE);
    loop {
        match register_once(cluster, node).await {
            Ok(version) => {
                info!("node registered");
                return Ok(version);
            }
            Err(error) if is_final(error.reason()) && !is_transient(cluster, error.reason()) => {
                return Err(NodeFailure::new(error.reason(), error.message()));
            }
            Err(error) => debug!(reason = %error.reason(), "not registered yet; trying again"),
        }
        if cluster.node_tls.has_missed_bootstrap() {
            return Err(NodeFailure::new(Reason::CertificateRequired, MISSED_BOOTSTRAP));
        }
        // Peers refuse Raft traffic from an unknown disk, so a node whose disk was replaced would wait for ever. Their
        // maps show the reason.
        ask_maps(cluster, node).await?;
        tokio::time::sleep(jittered(pauses.next_pause())).await;
    }
}

async fn register_once(cluster: &Cluster, node: &Registrant) -> Result<u64, ApiError> {
    let mut attempt = Err(ApiError::no_leader(METADATA_GROUP));
    if cluster.router.groups().get(GroupId::METADATA).is_some() {
        attempt = propose(cluster, node.clone()).await;
    }
    // After this node's address has changed, the leader can't reach the local replica, which then never learns who
    // leads. So the other voters are asked to propose the registration.
    if attempt.as_ref().is_err_and(|error| !is_final(error.reason())) {
        attempt = ask_voters(cluster, node).await;
    }
    attempt
}

/// Keeps announcing this node's new address to all nodes. The majority that has to record the address may need this
/// node's vote, so the others must reach it first. The announcement is repeated, because a newer map with the old
/// address undoes it.
async fn keep_announcing(cluster: &Cluster, node: &Registrant) -> Infallible {
    loop {
        announce(cluster, node).await;
        tokio::time::sleep(jittered(RETRY_PAUSE.end)).await;
    }
}

/// Sends this node's address to all other nodes. They can't look it up if this node has the only metadata replica.
async fn announce(cluster: &Cluster, node: &Registrant) {
    let map = cluster.map.current();
    let others = map.nodes.keys().filter(|other| **other != node.id).map(|other| async {
        let Some(mut client) = cluster.peers.client(*other, Traffic::Control) else { return };
        let told = client.register(introduction(cluster.config.name.clone(), node));
        // A node that is down gets the address from the cluster map when it returns.
        let _ = tokio::time::timeout(PEER_CALL_TIMEOUT, told).await;
    });
    join_all(others).await;
}

/// Proposes a registration to the metadata group's leader.
pub(crate) async fn propose(cluster: &Cluster, node: Registrant) -> Result<u64, ApiError> {
    let command = NodeCommand::Register { node: node.id, info: node.info };
    admit(cluster, command).await.map(|(_, version)| version)
}

/// Commits a join or registration. Returns the node's id, and the version of the map that includes it.
pub(crate) async fn admit(cluster: &Cluster, command: NodeCommand) -> Result<(NodeId, u64), ApiError> {
    let command = match command {
        NodeCommand::Register { node, .. } if cluster.map.current().nodes.contains_key(&node) => {
            MetaCommand::Node(command)
        }
        command => audited(cluster, MetaCommand::Node(command)),
    };
    match cluster.change(&command, Deadline::after(REQUEST_TIME_MAX)).await? {
        MetaReply::NodeRegistered { node, version } => Ok((node, version)),
        _ => Err(ApiError::unexpected_reply()),
    }
}

/// Registers through any node of the metadata group that answers.
async fn ask_voters(cluster: &Cluster, node: &Registrant) -> Result<u64, ApiError> {
    let mut last = ApiError::no_leader(METADATA_GROUP);
    for voter in cluster.map.metadata_replicas().into_iter().filter(|voter| voter.node != node.id) {
        let Some(mut client) = cluster.peers.client(voter.node, Traffic::Control) else { continue };
        match client.register(introduction(cluster.config.name.clone(), node)).await {
            Ok(registered) => return Ok(registered.into_inner().version),
            Err(status) => {
                last = ApiError::from_peer(voter.node, &status);
                if reason_of(&status).is_some_and(is_final) {
                    break;
                }
            }
        }
    }
    Err(last)
}

fn introduction(cluster: String, Registrant { id, info }: &Registrant) -> RegisterRequest {
    RegisterRequest {
        cluster,
        node_id: id.get(),
        client_address: info.client_address.clone(),
        peer_address: info.peer_address.clone(),
        store_id: info.store_id,
        zone: info.zone.clone(),
        level: info.level,
    }
}

/// Converts a registration request from another node.
pub(crate) fn introduced(request: RegisterRequest) -> Registrant {
    let RegisterRequest { node_id, client_address, peer_address, store_id, zone, level, .. } = request;
    Registrant { id: NodeId::new(node_id), info: NodeInfo { client_address, peer_address, store_id, zone, level } }
}

/// Whether an error is permanent, so that a retry can't help.
pub(crate) fn is_final(reason: Reason) -> bool {
    use Reason::{
        CertificateRequired, ClusterMismatch, InvalidArgument, InvitationInvalid, NodeNotFound, NodeOutdated,
        NodeRemoved, StoreMismatch, TooManyNodes,
    };
    matches!(
        reason,
        CertificateRequired
            | ClusterMismatch
            | InvalidArgument
            | InvitationInvalid
            | NodeNotFound
            | NodeOutdated
            | NodeRemoved
            | StoreMismatch
            | TooManyNodes
    )
}

/// Whether a refusal for a missing certificate is transient: the node has one, but its TLS connection failed.
fn is_transient(cluster: &Cluster, reason: Reason) -> bool {
    reason == Reason::CertificateRequired && cluster.node_tls.has_certificate()
}

/// Asks the other voters for their cluster maps.
///
/// # Errors
/// If an answer shows that the cluster rejects this node.
async fn ask_maps(cluster: &Cluster, node: &Registrant) -> Result<(), NodeFailure> {
    let others = cluster.map.metadata_replicas().into_iter().filter(|replica| replica.node != node.id);
    let mut requests: FuturesUnordered<_> =
        others.map(|replica| tokio::time::timeout(PEER_CALL_TIMEOUT, ask(replica.node, &cluster.peers))).collect();
    while let Some(answer) = requests.next().await {
        let rejected = match answer {
            Ok(Ok(Some(map))) => {
                store_mismatch(&map, node).map(|rejected| NodeFailure::new(rejected.reason(), rejected.to_string()))
            }
            Ok(Err(status)) => reason_of(&status)
                .filter(|reason| matches!(reason, Reason::CertificateRequired | Reason::NodeRemoved))
                .filter(|reason| !is_transient(cluster, *reason))
                .map(|reason| NodeFailure::new(reason, status.message())),
            _ => None,
        };
        rejected.map_or(Ok(()), Err)?;
    }
    Ok(())
}

fn store_mismatch(map: &ClusterMap, node: &Registrant) -> Option<MetaRejected> {
    let registered = map.nodes.get(&node.id)?.store_id;
    (registered != node.info.store_id).then_some(MetaRejected::StoreMismatch {
        node: node.id,
        registered,
        presented: node.info.store_id,
    })
}

/// Wraps the command with which a node joins, so that it leaves an event in the audit log.
pub(crate) fn audited(cluster: &Cluster, command: MetaCommand) -> MetaCommand {
    let map = cluster.map.current();
    if map.access.mode == AccessMode::Open {
        return command;
    }
    let audited = AuditedCommand::new(String::new(), String::new(), cluster.env.wall_clock_ms(), &command);
    MetaCommand::Attributed(audited, Attribution::default())
}
