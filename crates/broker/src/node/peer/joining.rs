//! The `NodeService` calls with which a node joins the cluster.

use std::sync::Arc;

use quorate_model::{
    AccessChange, AccessCommand, AccessRejected, CertificateCommand, ClusterMap, MetaCommand, MetaRejected, MetaReply,
    NodeCommand, NodeId, Reason,
};
use quorate_proto::internal as wire;

use super::service::PeerService;
use crate::access::caller::{hash, new_secret};
use crate::control::membership::registration::{self, Registrant};
use crate::net::node_tls::PUBLIC_KEY_BYTES;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{PEER_CALL_TIMEOUT, REQUEST_TIME_MAX};
use crate::routing::cluster::METADATA_GROUP;

/// How long the invitation is valid that this node creates for a node which replaces a lost disk.
const OWN_INVITATION_MS: u64 = 60_000;

impl PeerService {
    /// Registers a node, or updates its addresses. `is_itself` says whether the caller may be that node. Its new
    /// address is then used at once, before the registration is committed.
    pub(super) async fn register_here(
        &self,
        request: wire::RegisterRequest,
        is_itself: bool,
    ) -> Result<wire::RegisterResponse, ApiError> {
        self.cluster.accepting()?;
        self.check_cluster(&request)?;
        if is_itself {
            self.cluster.map.relocate(NodeId::new(request.node_id), request.store_id, &request.peer_address);
        }
        let version = registration::propose(&self.cluster, registration::introduced(request)).await?;
        Ok(wire::RegisterResponse { version })
    }

    fn check_cluster(&self, request: &wire::RegisterRequest) -> Result<(), ApiError> {
        if request.cluster == self.cluster.config.name {
            return Ok(());
        }
        let text =
            format!("this is cluster {:?}, and the node belongs to {:?}", self.cluster.config.name, request.cluster);
        Err(ApiError::new(Reason::ClusterMismatch, text).with("cluster", &self.cluster.config.name))
    }

    /// Assigns a node id to a new node, or confirms the membership of one that has joined before. An unknown id belongs
    /// to another cluster, or to a removed node.
    pub(super) async fn join_here(&self, request: wire::JoinRequest) -> Result<wire::JoinResponse, ApiError> {
        self.cluster.accepting()?;
        let has_joined = request.has_joined;
        let request = request.node.ok_or_else(|| ApiError::missing("node"))?;
        if !request.cluster.is_empty() {
            self.check_cluster(&request)?;
        }

        // The response must name the metadata group's replicas, so wait until they are placed.
        if self.cluster.map.find(|map| (!map.metadata.replicas.is_empty()).then_some(())).await.is_none() {
            return Err(ApiError::no_leader(METADATA_GROUP));
        }

        let Registrant { id, info } = registration::introduced(request);
        let command = if id == NodeId::default() {
            NodeCommand::Join { info }
        } else {
            if has_joined && !self.cluster.map.current().nodes.contains_key(&id) {
                // This node's own map may be old.
                let map = self.cluster.newest_map(Deadline::after(PEER_CALL_TIMEOUT)).await;
                if !map.ok_or_else(|| ApiError::no_leader(METADATA_GROUP))?.nodes.contains_key(&id) {
                    let text = format!(
                        "node {id} is none of this cluster: it was removed, or its data directory is another cluster's"
                    );
                    return Err(ApiError::new(Reason::NodeNotFound, text).with("node", &id));
                }
            }
            NodeCommand::Register { node: id, info }
        };

        let (node, version) = registration::admit(&self.cluster, command).await?;
        let map = self.cluster.map.reaching(version, Deadline::after(PEER_CALL_TIMEOUT)).await;
        let map: Arc<ClusterMap> = map.ok_or_else(|| ApiError::no_leader(METADATA_GROUP))?;
        let cluster = self.cluster.config.name.clone();
        let cluster_map = map.encode();
        Ok(wire::JoinResponse { cluster, node_id: node.get(), cluster_map })
    }

    /// Admits a node that has an invitation, and answers once its certificate is signed.
    pub(super) async fn enroll_here(&self, request: wire::EnrollRequest) -> Result<wire::JoinResponse, ApiError> {
        self.cluster.accepting()?;
        let wire::EnrollRequest { node, secret, public_key } = request;
        let node = node.ok_or_else(|| ApiError::missing("node"))?;
        if !node.cluster.is_empty() {
            self.check_cluster(&node)?;
        }

        let invitation = hash(&secret);
        let time_ms = self.cluster.env.wall_clock_ms();
        let store_id = node.store_id;
        let is_valid = || self.cluster.map.current().access.certificates.admits(&invitation, time_ms, store_id);
        if !is_valid() {
            self.broker.access.refresh().await;
        }
        // Check here, so that guessed secrets never reach the metadata group's log.
        if !is_valid() || public_key.len() != PUBLIC_KEY_BYTES {
            return Err(ApiError::from(MetaRejected::from(AccessRejected::InvitationInvalid)));
        }

        let asked = public_key.to_vec();
        let Registrant { id: node, info } = registration::introduced(node);
        let command = CertificateCommand::Enroll { invitation, time_ms, node, info, public_key: public_key.to_vec() };
        let deadline = Deadline::after(REQUEST_TIME_MAX);
        let changed = self
            .cluster
            .change(&registration::audited(&self.cluster, MetaCommand::Certificates(command)), deadline)
            .await?;
        let MetaReply::NodeRegistered { node, .. } = changed else { return Err(ApiError::unexpected_reply()) };

        // The leader of the metadata group signs the certificate, which then appears in the map.
        let mut maps = self.cluster.map.watch();
        let signed = maps.wait_for(|map| {
            let known = map.access.certificates.nodes.get(&node);
            known.is_some_and(|known| !known.certificate.is_empty() && known.public_key == asked)
        });
        let unsigned = || ApiError::no_leader(METADATA_GROUP);
        let map = deadline.limit(signed).await.map_err(|_| unsigned())?.map_err(|_| unsigned())?.encode();
        Ok(wire::JoinResponse { cluster: self.cluster.config.name.clone(), node_id: node.get(), cluster_map: map })
    }

    /// Assigns a new node id to a node that has lost its data directory, or that joins with an administrator's key
    /// instead of an invitation. For any other node, the response is empty.
    pub(super) async fn rejoin_here(&self, request: wire::EnrollRequest) -> Result<wire::JoinResponse, ApiError> {
        let node = request.node.ok_or_else(|| ApiError::missing("node"))?;
        let map = self.cluster.map.current();
        // Once the metadata group is placed, all initial voters are in the map, so a missing one was removed.
        let was_removed = node.node_id != 0
            && !map.metadata.replicas.is_empty()
            && !map.nodes.contains_key(&NodeId::new(node.node_id));
        let is_lost =
            map.nodes.values().any(|known| known.peer_address == node.peer_address && known.store_id != node.store_id);
        let administrator = map.caller(&hash(&request.secret)).filter(|caller| map.access.is_administrator(caller));
        let is_invited = node.node_id == 0 && administrator.is_some();
        if !(was_removed || is_lost || is_invited) {
            return Ok(wire::JoinResponse::default());
        }
        let node = Some(wire::RegisterRequest { node_id: 0, ..node });
        if !self.cluster.requires_certificates() && request.secret.is_empty() {
            return self.join_here(wire::JoinRequest { node, has_joined: false }).await;
        }
        let Some(caller) = administrator else {
            let text = "to replace a lost disk in a closed cluster, set cluster.ca_file, and cluster.admin_key_file to an administrator's key";
            return Err(ApiError::new(Reason::CertificateRequired, text));
        };
        let secret = new_secret("")?;
        let time_ms = self.cluster.env.wall_clock_ms();
        let change = AccessChange::Invite { invitation: hash(&secret), time_ms, until_ms: time_ms + OWN_INVITATION_MS };
        self.cluster
            .change(&MetaCommand::Access(AccessCommand { by: vec![caller], change }), Deadline::after(REQUEST_TIME_MAX))
            .await?;
        self.enroll_here(wire::EnrollRequest { node, secret, public_key: request.public_key }).await
    }
}
