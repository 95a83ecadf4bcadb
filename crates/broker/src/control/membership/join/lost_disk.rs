//! `cluster.replace_lost_disk`: a node that lost its data directory joins with a new node id, and takes over the
//! replicas of its old id.
//!
//! It never gets its old id back: replicas that have forgotten their votes must not vote again
//! (docs/design/membership.md).

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use quorate_consensus::env::{ChannelSettings, channel};
use quorate_consensus::{Env, Repeats};
use quorate_model::{ClusterMap, MetaCommand, NodeCommand, NodeId, Reason, pem};
use quorate_proto::internal::node_service_client::NodeServiceClient;
use quorate_proto::internal::{EnrollRequest, JoinResponse, RegisterRequest};
use quorate_storage::{NodeIdentity, Storage};
use tokio::time::{sleep, timeout};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tracing::{info, warn};

use super::{Invited, JoinError, refuse_old_cluster, save_membership};
use crate::control::membership::closing;
use crate::control::membership::invitation::Invitation;
use crate::control::membership::registration::is_final;
use crate::net::node_tls::NodeTls;
use crate::platform::background::{Background, Next, report};
use crate::platform::deadline::Deadline;
use crate::platform::error::reason_of;
use crate::platform::limits::{BALANCE_PERIOD, PEER_MESSAGE_BYTES, REQUEST_TIME_MAX, RETRY_PAUSE};
use crate::platform::settings::{Addresses, Settings};
use crate::routing::cluster::Cluster;

/// The timeout of a request to rejoin. At a new cluster's first start nobody answers, so its initial voters may each be
/// delayed by this time.
const ANSWER_TIME: Duration = Duration::from_secs(5);

/// If this data directory replaces a lost one, gets a new node id, and changes `config` to that of a node which has
/// joined. Later starts find the id in the directory, and change `config` in the same way.
pub(super) async fn rejoin(
    env: &Arc<dyn Env>,
    storage: &Storage,
    config: &mut Settings,
    addresses: &Addresses,
    tls: &NodeTls,
) -> Result<(), JoinError> {
    let (client_address, peer_address) = addresses.advertised(&config.node);
    let others =
        config.cluster.voters.iter().filter(|voter| voter.node != config.node.id).map(|voter| &voter.peer_address);
    let others: Vec<String> =
        others.chain(&config.cluster.join).filter(|other| **other != peer_address).cloned().collect();

    let configured = if config.cluster.join.is_empty() { config.node.id } else { NodeId::default() };
    let fresh =
        || NodeIdentity { cluster: config.cluster.name.clone(), node: configured, store_id: fastrand::u64(1..) };
    let mut identity = storage.load_identity().await?.unwrap_or_else(fresh);
    let map = storage.load_cluster_map().await?.and_then(|map| ClusterMap::decode(&map).ok()).unwrap_or_default();

    match map.nodes.get(&identity.node).filter(|own| own.store_id == identity.store_id) {
        // An earlier start has replaced the lost directory already.
        Some(_) if config.may_be_replaced_by(identity.node) => {}
        // The directory isn't registered, so it is either new or replaces a lost one. Only the other nodes know which.
        None if identity.node == configured => {
            // Save the store id first: a retry with the same store id gets the same node id.
            storage.save_identity(&identity).await?;
            let cluster = if config.names_cluster { identity.cluster } else { String::new() };
            let node_id = if config.is_voter() { configured.get() } else { 0 };
            let store_id = identity.store_id;
            let zone = config.node.zone.clone();
            let level = env.feature_level();
            let node = Some(RegisterRequest { cluster, node_id, client_address, peer_address, store_id, zone, level });

            let invited = match own_invitation(config)? {
                Some(invitation) => Some(Invited::new(env, invitation, storage).await?),
                // The node joins with its invitation, like any new node.
                None if config.cluster.invitation_file.is_some() && !config.is_voter() => return Ok(()),
                None => None,
            };
            let proof = invited.as_ref().map(|it| (it.invitation.secret.clone(), it.public_key.clone().into()));
            let (secret, public_key) = proof.unwrap_or_default();
            let env = invited.as_ref().map_or(env, |invited| &invited.env);
            let Some(joined) = ask(env, &others, &EnrollRequest { node, secret, public_key }).await? else {
                return Ok(());
            };

            identity = save_membership(joined, store_id, invited.as_ref(), storage, tls).await?;
            warn!(node = %identity.node, "the data directory was lost: joined under a new number");
        }
        // This is the original directory, or another node's, which the identity check refuses later.
        _ => return Ok(()),
    }

    config.node.id = identity.node;
    config.cluster.voters = Vec::new();
    config.cluster.join = others;
    Ok(())
}

/// Builds an invitation from the administrator's key and the CA certificate that verifies the cluster. `None` unless
/// both are configured and the CA file exists.
fn own_invitation(config: &Settings) -> Result<Option<Invitation>, JoinError> {
    let ca_file = config.cluster.ca_file.as_ref().filter(|file| file.exists());
    let Some((ca_file, key_file)) = ca_file.zip(config.cluster.admin_key_file.as_ref()) else { return Ok(None) };
    let wrong_ca = |why: &dyn Display| JoinError::Certificate(format!("cluster.ca_file: {}: {why}", ca_file.display()));
    let wrong_key =
        |why: &dyn Display| JoinError::Certificate(format!("cluster.admin_key_file: {}: {why}", key_file.display()));
    let text = pem::text(&std::fs::read(ca_file).map_err(|error| wrong_ca(&error))?);
    let certificates = CertificateDer::pem_slice_iter(text.as_bytes()).map_while(Result::ok);
    let authority: Vec<u8> = certificates.flat_map(|certificate| certificate.to_vec()).collect();
    if authority.is_empty() {
        return Err(wrong_ca(&"contains no certificate; expected the output of `quorate access ca`"));
    }
    let secret =
        closing::parse(&std::fs::read(key_file).map_err(|error| wrong_key(&error))?).map_err(|why| wrong_key(&why))?;
    Ok(Some(Invitation { secret, authority }))
}

/// Asks all other nodes for a new node id. Returns `None` if none of them knows of a lost directory. Once any of them
/// does, this retries until it gets an id or a final refusal.
async fn ask(
    env: &Arc<dyn Env>,
    others: &[String],
    request: &EnrollRequest,
) -> Result<Option<JoinResponse>, JoinError> {
    let repeats = Repeats::default();
    let mut is_known = false;
    loop {
        let mut answers = FuturesUnordered::new();
        for address in others {
            let Ok(channel) = channel(env, address, None, ChannelSettings::default()) else { continue };
            let mut client = NodeServiceClient::new(channel).max_decoding_message_size(PEER_MESSAGE_BYTES);
            answers.push(async move {
                refuse_old_cluster(client.clone()).await?;
                Ok::<_, JoinError>((address.clone(), timeout(ANSWER_TIME, client.rejoin(request.clone())).await))
            });
        }

        while let Some((address, answer)) = answers.next().await.transpose()? {
            match answer {
                Ok(Ok(joined)) if joined.get_ref().node_id != 0 => return Ok(Some(joined.into_inner())),
                Ok(Err(status)) => {
                    let (Some(reason), why) = (reason_of(&status), status.message().to_owned()) else { continue };
                    // `InvitationInvalid` is transient: the called node created the invitation, and its map may lag.
                    if is_final(reason) && reason != Reason::InvitationInvalid {
                        return Err(JoinError::Refused { address, reason, why });
                    }
                    is_known = true;
                    if let Some(times) = repeats.note(0, &why) {
                        warn!(why, times, "the lost data directory can't be replaced yet");
                    }
                }
                _ => {}
            }
        }

        if !is_known {
            return Ok(None);
        }
        sleep(RETRY_PAUSE.end).await;
    }
}

pub(crate) fn start_taking_over(tasks: &Background, cluster: &Arc<Cluster>) {
    tasks.repeat("lost_disk", BALANCE_PERIOD, Arc::clone(cluster), |cluster, (): &mut ()| Box::pin(take_over(cluster)));
}

/// Drains older nodes that have this node's address onto this node, then removes them. The task ends when none is left.
async fn take_over(cluster: &Cluster) -> Next {
    let map = cluster.map.current();
    let Some(own) = map.nodes.get(&cluster.node) else { return Next::after(BALANCE_PERIOD) };
    let earlier = map.nodes.range(..cluster.node).filter(|(_, info)| info.peer_address == own.peer_address);
    let earlier: Vec<NodeId> = earlier.map(|(node, _)| *node).collect();
    if earlier.is_empty() {
        return Next::Never;
    }

    for node in earlier {
        let command = match (map.replicas_on(node).count(), map.draining.contains_key(&node)) {
            _ if cluster.is_up(node) => continue,
            (0, _) => NodeCommand::Remove { node },
            (_, false) => NodeCommand::Drain { node, successor: Some(cluster.node) },
            (_, true) => continue,
        };
        let result = cluster.change(&MetaCommand::Node(command.clone()), Deadline::after(REQUEST_TIME_MAX)).await;
        report(format_args!("node {node}"), &result);
        if result.is_ok() {
            info!(?command, "replacing the node whose data directory was lost");
        }
    }
    Next::after(BALANCE_PERIOD)
}
