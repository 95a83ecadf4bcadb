//! Joins a cluster: a node with an empty data directory requests a node id, and a node that has joined checks that it
//! is still a member.

pub(crate) mod damaged_disk;
pub(crate) mod lost_disk;

use std::fmt::Display;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::Env;
use quorate_consensus::env::{ChannelSettings, channel};
use quorate_model::access::{NodeCredentials, PrivateKey};
use quorate_model::level::OLDEST_LEVEL;
use quorate_model::{ClusterMap, NodeId, Reason};
use quorate_proto::internal::node_service_client::NodeServiceClient;
use quorate_proto::internal::{EnrollRequest, JoinRequest, JoinResponse, RegisterRequest, WatchMapRequest};
use quorate_storage::{NodeIdentity, Storage, StorageError};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Response, Status};
use tracing::{info, warn};

use super::authority::new_key;
use super::credentials;
use super::invitation::{Invitation, InvitationError, InvitedEnv};
use super::registration::is_final;
use super::upgrade::first_level;
use crate::net::node_tls::{NodeTls, anonymous_connector};
use crate::platform::background::Pauses;
use crate::platform::error::reason_of;
use crate::platform::limits::{JOIN_TIME, PEER_CALL_TIMEOUT, PEER_MESSAGE_BYTES, RETRY_PAUSE};
use crate::platform::settings::{Addresses, Settings};
use crate::routing::map::jittered;

/// Why a node didn't join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The cluster refused the node.
    #[error("{reason}: the cluster at {address} (cluster.join) refused this node: {why}")]
    Refused {
        /// The address of the node that refused.
        address: String,
        /// The reason, from the error table.
        reason: Reason,
        /// The error message.
        why: String,
    },
    /// A new node can't join a cluster whose feature level is too low for this version.
    #[error(
        "the cluster has feature level {level}, and this version needs level {OLDEST_LEVEL}. Finish the cluster's \
         upgrade to 0.5.0 or later before you add this node{}",
        registered.map(|node| format!(". Until then, remove it with `quorate node remove {node}`")).unwrap_or_default()
    )]
    OldCluster {
        /// The cluster's feature level.
        level: u32,
        /// The id under which the cluster has registered the node. A secured cluster tells its level only then.
        registered: Option<NodeId>,
    },
    /// No node answered.
    #[error(
        "cluster.join: no node answered at {asked} within {JOIN_TIME:?}: {why}. \
         Name the peer listener of a node that runs (listen.peer, usually port 50052)"
    )]
    NoAnswer {
        /// The addresses that were tried.
        asked: String,
        /// The last error.
        why: String,
    },
    /// An initial voter has quarantined its damaged database, and must not bootstrap the cluster a second time.
    #[error(
        "a damaged database was set aside in {}, and this node has not rejoined its cluster yet. Start the other nodes, then this \
         one again with cluster.replace_lost_disk=true. To found an empty cluster instead, remove that directory",
        aside.display()
    )]
    NotRejoined {
        /// The directory of the quarantined database.
        aside: PathBuf,
    },
    /// `cluster.invitation_file` holds no readable invitation.
    #[error(transparent)]
    Invitation(#[from] InvitationError),
    /// The node's certificate can't be created or used.
    #[error("the certificate with which this node joins: {0}")]
    Certificate(String),
    /// The data directory can't be read or written.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// Completes a joining node's settings with its node id and the cluster's name. Leaves those of an initial voter
/// unchanged.
pub(crate) async fn settle(
    env: &Arc<dyn Env>,
    storage: &Storage,
    mut config: Settings,
    addresses: &Addresses,
    tls: &NodeTls,
) -> Result<Settings, JoinError> {
    if config.cluster.replace_lost_disk {
        lost_disk::rejoin(env, storage, &mut config, addresses, tls).await?;
    }
    if config.cluster.join.is_empty() {
        damaged_disk::refuse_bootstrap(storage, &config).await?;
        return Ok(config);
    }

    let identity = load_or_create_identity(storage).await?;
    let has_joined = identity.node != NodeId::default();
    let node = describe_node(&config, addresses, &identity, env.feature_level());
    let invited = match &config.cluster.invitation_file {
        Some(file) if !has_joined => Some(Invited::new(env, Invitation::read(file)?, storage).await?),
        _ => None,
    };
    let env = invited.as_ref().map_or(env, |invited| &invited.env);
    if !has_joined {
        info!(asked = config.cluster.join.join(","), "asking the cluster to take this node in");
    }

    let answer = ask_with_lowest_level(env, storage, &config, &node, has_joined, invited.as_ref(), tls).await;
    let identity = match answer {
        // Until the raise, the saved map must stay readable for the older version.
        Ok(joined) if has_joined && old_level(&joined).is_some() => identity,
        Ok(joined) => {
            let joined = save_membership(joined, identity.store_id, invited.as_ref(), storage, tls).await?;
            if !has_joined {
                info!(node = %joined.node, cluster = joined.cluster, "joined the cluster");
            }
            joined
        }
        // The saved cluster map still lists the other nodes.
        Err(JoinError::NoAnswer { asked, why }) if has_joined => {
            warn!(asked, why, "nobody confirms that this node belongs to the cluster; going on with what it knows");
            identity
        }
        Err(error) => return Err(error),
    };

    if !config.names_cluster {
        config.cluster.name.clone_from(&identity.cluster);
    }
    if config.node.id == NodeId::default() {
        config.node.id = identity.node;
    }
    Ok(config)
}

/// The feature level of the cluster that has answered, if it has yet to be raised.
fn old_level(joined: &JoinResponse) -> Option<u32> {
    ClusterMap::decode(&joined.cluster_map).ok().filter(ClusterMap::needs_raise).map(|map| map.level)
}

/// Saves the node id, the cluster map and the certificate with which the cluster has admitted this node.
async fn save_membership(
    joined: JoinResponse,
    store_id: u64,
    invited: Option<&Invited>,
    storage: &Storage,
    tls: &NodeTls,
) -> Result<NodeIdentity, JoinError> {
    let node = NodeId::new(joined.node_id);
    if let Some(level) = old_level(&joined) {
        return Err(JoinError::OldCluster { level, registered: Some(node) });
    }

    if let Some(invited) = invited {
        invited.accept(node, &joined.cluster_map, storage, tls).await?;
    }
    let identity = NodeIdentity { cluster: joined.cluster, node, store_id };
    storage.save_cluster_map(joined.cluster_map).await?;
    storage.save_identity(&identity).await?;
    Ok(identity)
}

/// Loads the data directory's identity. A new directory gets a store id, but no node id yet. The store id is saved
/// before the node asks to join, because a retry with the same store id gets the same node id.
async fn load_or_create_identity(storage: &Storage) -> Result<NodeIdentity, StorageError> {
    if let Some(identity) = storage.load_identity().await? {
        return Ok(identity);
    }

    let unassigned = NodeIdentity { cluster: String::new(), node: NodeId::default(), store_id: fastrand::u64(1..) };
    storage.save_identity(&unassigned).await?;
    Ok(unassigned)
}

/// Describes this node for a request to join. A node that has joined before gives its saved id and cluster name. A new
/// node gives the configured ones, and leaves out what isn't configured.
fn describe_node(config: &Settings, addresses: &Addresses, identity: &NodeIdentity, level: u32) -> RegisterRequest {
    let has_joined = identity.node != NodeId::default();
    let cluster = match &identity.cluster {
        known if has_joined => known.clone(),
        _ if config.names_cluster => config.cluster.name.clone(),
        _ => String::new(),
    };
    let (client_address, peer_address) = addresses.advertised(&config.node);
    RegisterRequest {
        cluster,
        node_id: if has_joined { identity.node.get() } else { config.node.id.get() },
        client_address,
        peer_address,
        store_id: identity.store_id,
        zone: config.node.zone.clone(),
        level,
    }
}

/// Asks to join, which also registers the node's feature level. With `cluster.hold_upgrade`, that must not raise the
/// cluster's level. So such a node first offers the level of its saved cluster map, and a higher level only if the
/// cluster refuses that as outdated.
async fn ask_with_lowest_level(
    env: &Arc<dyn Env>,
    storage: &Storage,
    config: &Settings,
    node: &RegisterRequest,
    has_joined: bool,
    invited: Option<&Invited>,
    tls: &NodeTls,
) -> Result<JoinResponse, JoinError> {
    let saved = storage.load_cluster_map().await?.and_then(|map| ClusterMap::decode(&map).ok());
    let mut level = first_level(config.cluster.hold_upgrade, saved.map_or(0, |map| map.level), node.level);
    loop {
        let request = AdmissionRequest::new(RegisterRequest { level, ..node.clone() }, has_joined, invited);
        match ask(env, &config.cluster.join, request, tls).await {
            Err(JoinError::Refused { reason: Reason::NodeOutdated, .. }) if level < node.level => level += 1,
            answer => return answer,
        }
    }
}

/// A request to join a cluster, with or without an invitation.
enum AdmissionRequest {
    Join(JoinRequest),
    Enroll(EnrollRequest),
}

impl AdmissionRequest {
    fn new(node: RegisterRequest, has_joined: bool, invited: Option<&Invited>) -> Self {
        let node = Some(node);
        match invited {
            None => Self::Join(JoinRequest { node, has_joined }),
            Some(Invited { invitation, public_key, .. }) => {
                let secret = invitation.secret.clone();
                let public_key = public_key.clone().into();
                Self::Enroll(EnrollRequest { node, secret, public_key })
            }
        }
    }

    /// Whether the node belonged to the cluster before.
    fn has_joined(&self) -> bool {
        matches!(self, AdmissionRequest::Join(request) if request.has_joined)
    }

    async fn send(&self, mut client: NodeServiceClient<Channel>) -> Result<Response<JoinResponse>, Status> {
        match self {
            AdmissionRequest::Join(request) => client.join(request.clone()).await,
            AdmissionRequest::Enroll(request) => client.enroll(request.clone()).await,
        }
    }
}

/// A node that joins with an invitation, and gets its certificate together with its node id.
struct Invited {
    invitation: Invitation,
    env: Arc<dyn Env>,
    key: PrivateKey,
    public_key: Vec<u8>,
}

impl Invited {
    async fn new(env: &Arc<dyn Env>, invitation: Invitation, storage: &Storage) -> Result<Self, JoinError> {
        let failed = |error: &dyn Display| JoinError::Certificate(error.to_string());
        // Reuse the saved key: an earlier attempt may have registered it.
        let (key, public_key) = match credentials::load(storage).await.map_err(|error| failed(&error))? {
            Some(own) => (own.key, own.public_key),
            None => new_key().map_err(|error| failed(&error))?,
        };
        let connector = anonymous_connector(&invitation.authority).map_err(|error| failed(&error))?;
        let env: Arc<dyn Env> = Arc::new(InvitedEnv { inner: Arc::clone(env), connector });
        let invited = Self { invitation, env, key, public_key };
        storage.save_credentials(invited.credentials(Vec::new()).encode()).await?;
        Ok(invited)
    }

    fn credentials(&self, certificate: Vec<u8>) -> NodeCredentials {
        let key = self.key.clone();
        let public_key = self.public_key.clone();
        NodeCredentials { key, public_key, certificate, authority: self.invitation.authority.clone() }
    }

    /// Installs and saves the certificate from the map in the join response.
    async fn accept(&self, node: NodeId, map: &Bytes, storage: &Storage, tls: &NodeTls) -> Result<(), JoinError> {
        let failed = |error: &dyn Display| JoinError::Certificate(error.to_string());
        let map = ClusterMap::decode(map).map_err(|error| failed(&error))?;
        let signed = map.access.certificates.nodes.get(&node).map(|known| known.certificate.clone());
        let credentials = self.credentials(signed.unwrap_or_default());
        // Install before saving, so that the next start never finds unusable credentials.
        tls.use_credentials(&credentials).map_err(|error| failed(&error))?;
        Ok(storage.save_credentials(credentials.encode()).await?)
    }
}

/// Tries the addresses in turn until one answers. A node that has joined before gives up sooner.
async fn ask(
    env: &Arc<dyn Env>,
    join: &[String],
    request: AdmissionRequest,
    tls: &NodeTls,
) -> Result<JoinResponse, JoinError> {
    // For a node with a certificate, `CertificateRequired` only means that a TLS connection failed.
    let is_final =
        |reason: &Reason| is_final(*reason) && !(*reason == Reason::CertificateRequired && tls.has_certificate());

    let wait_limit = if request.has_joined() { PEER_CALL_TIMEOUT } else { JOIN_TIME };
    let give_up_at = Instant::now() + wait_limit;
    let mut pauses = Pauses::new(RETRY_PAUSE);
    loop {
        let mut why = String::new();
        for address in join {
            let channel = match channel(env, address, None, ChannelSettings::default()) {
                Ok(channel) => channel,
                Err(error) => {
                    why = error.to_string();
                    continue;
                }
            };
            let client = NodeServiceClient::new(channel).max_decoding_message_size(PEER_MESSAGE_BYTES);
            if !request.has_joined() {
                refuse_old_cluster(client.clone()).await?;
            }
            match tokio::time::timeout(PEER_CALL_TIMEOUT, request.send(client)).await {
                Ok(Ok(joined)) => return Ok(joined.into_inner()),
                Ok(Err(status)) => match reason_of(&status).filter(is_final) {
                    Some(reason) => {
                        let address = address.clone();
                        let why = status.message().to_owned();
                        return Err(JoinError::Refused { address, reason, why });
                    }
                    // Another kind of server, such as listen.client, returns a status without a message.
                    None if status.message().is_empty() => why = "it isn't the peer listener of a node".to_owned(),
                    None => why = status.message().to_owned(),
                },
                Err(_) => why = format!("no answer within {PEER_CALL_TIMEOUT:?}"),
            }
        }
        if Instant::now() >= give_up_at {
            return Err(JoinError::NoAnswer { asked: join.join(", "), why });
        }
        tokio::time::sleep(jittered(pauses.next_pause())).await;
    }
}

/// Fails if the called node belongs to an old cluster, which would register a new node but never work with it.
/// Any other outcome is left to the request to join.
async fn refuse_old_cluster(mut client: NodeServiceClient<Channel>) -> Result<(), JoinError> {
    let asked = async {
        let mut maps = client.watch_map(WatchMapRequest::default()).await.ok()?.into_inner();
        ClusterMap::decode(&maps.message().await.ok()??.cluster_map).ok()
    };
    match tokio::time::timeout(PEER_CALL_TIMEOUT, asked).await {
        Ok(Some(map)) if map.needs_raise() => Err(JoinError::OldCluster { level: map.level, registered: None }),
        _ => Ok(()),
    }
}
