//! The cluster's certificate authority: the leader of the metadata group creates it, and signs the certificates that
//! nodes ask for.
//!
//! Raft replicates the authority's private key. While that would happen in plaintext, the leader creates a *temporary*
//! authority, whose only purpose is to encrypt the connections between nodes. It then rotates to a lasting one.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::join_all;
use quorate_model::access::{AccessMode, Certificates, NodeCertificate, PrivateKey};
use quorate_model::{
    AccessChange, AccessCommand, AccessRejected, CertificateCommand, ClusterMap, GroupId, MetaCommand, MetaRejected,
    NodeId, NodeInfo,
};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SerialNumber, SignatureAlgorithm, date_time_ymd,
};
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;
use tracing::info;
use x509_parser::parse_x509_certificate;

use super::tls_names::is_certifiable;
use crate::net::node_tls::{ANY_NODE, name};
use crate::platform::background::report;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALL_TIMEOUT;
use crate::routing::cluster::{Cluster, METADATA_GROUP};
use crate::routing::map::LeadersMaps;
use crate::routing::status::status_of;

/// The subject of every cluster's authority.
const SUBJECT: &str = "Quorate cluster authority";

/// The serial number that marks a temporary authority. Its subject can't, because all versions sign with [`SUBJECT`].
const TEMPORARY_SERIAL: &[u8] = b"temporary";

/// Does the authority's work whenever this node leads the metadata group.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    let mut maps = LeadersMaps::new(&cluster);
    loop {
        let map = maps.next().await;
        let are_links_private = map.nodes.keys().all(|node| cluster.is_link_private(*node));
        if let Some(command) = next(&map, are_links_private).transpose() {
            report("", &propose(&cluster, command).await);
        }
    }
}

async fn propose(cluster: &Cluster, command: Result<MetaCommand, rcgen::Error>) -> Result<(), ApiError> {
    let command = command.map_err(|error| ApiError::internal(format!("a certificate can't be made: {error}")))?;
    if let MetaCommand::Certificates(CertificateCommand::Issue { node, .. }) = &command {
        info!(%node, "certificate signed");
    }
    cluster.change(&command, Deadline::after(PEER_CALL_TIMEOUT)).await.map(drop)
}

/// The authority's next command, if any. Once an authority exists, nodes get certificates in every access mode: a node
/// with a certificate may not know yet that the mode is open again.
fn next(map: &ClusterMap, are_links_private: bool) -> Result<Option<MetaCommand>, rcgen::Error> {
    let certificates = &map.access.certificates;
    let Some(key) = map.authority_keys.first() else {
        if map.access.mode == AccessMode::Open {
            return Ok(None);
        }
        let (authority, key) = if are_links_private { new_authority()? } else { temporary_authority()? };
        return Ok(Some(MetaCommand::Certificates(CertificateCommand::Bootstrap { authority, key })));
    };

    for (node, known) in &certificates.nodes {
        let Some(info) = map.nodes.get(node) else { continue };
        let hosts = hosts(info, map.kafka_address(*node), map.tls_names(*node));
        if known.certificate.is_empty() || known.hosts != hosts {
            let issue = sign(&certificates.authority, key, *node, &known.public_key, hosts)?;
            return Ok(Some(MetaCommand::Certificates(issue)));
        }
    }
    if are_links_private && is_temporary(&certificates.authority) { replace_temporary(map) } else { Ok(None) }
}

/// The next step of the rotation from the temporary authority to a lasting one, once all nodes are ready for it.
fn replace_temporary(map: &ClusterMap) -> Result<Option<MetaCommand>, rcgen::Error> {
    let access = &map.access;
    if !awaited_nodes(map).is_empty() {
        return Ok(None);
    }

    let change = if access.certificates.other_authority.is_empty() {
        let (authority, key) = new_authority()?;
        AccessChange::AnnounceAuthority { authority, key }
    } else {
        AccessChange::ChangeAuthority
    };
    // A secured cluster accepts these commands only in an administrator's name, and always has an administrator.
    let by = Vec::from_iter(access.grants.keys().find(|caller| access.is_administrator(caller)).cloned());
    Ok(Some(MetaCommand::Access(AccessCommand { by, change })))
}

/// The nodes that have yet to store the current certificates.
pub(crate) fn awaited_nodes(map: &ClusterMap) -> Vec<NodeId> {
    map.nodes.keys().copied().filter(|node| map.access.certificates.awaits(*node)).collect()
}

/// The certificates (DER, one after another) that clients have to trust. There are none until the nodes
/// have stopped trusting a temporary authority.
pub(crate) fn for_clients(certificates: &Certificates) -> Option<Vec<u8>> {
    let Certificates { authority, other_authority, .. } = certificates;
    let is_lasting = !authority.is_empty() && !is_temporary(authority) && !is_temporary(other_authority);
    is_lasting.then(|| certificates.trusted())
}

/// Returns a current cluster map. If the cluster is about to get a lasting authority, this waits for it, so the map has
/// either that or none.
///
/// # Errors
/// If a node that is down holds the lasting authority up, or the deadline passes.
pub(crate) async fn settled_map(cluster: &Cluster, deadline: Deadline) -> Result<Arc<ClusterMap>, ApiError> {
    let is_settled = |map: &Arc<ClusterMap>| {
        let certificates = &map.access.certificates;
        for_clients(certificates).is_some()
            || (certificates.authority.is_empty() && map.access.mode == AccessMode::Open)
    };
    let map = cluster.fresh_map(deadline).await;
    if is_settled(&map) {
        return Ok(map);
    }

    let nodes = Vec::from_iter(awaited_nodes(&map).into_iter().filter(|node| !cluster.is_up(*node)));
    if !nodes.is_empty() {
        return Err(MetaRejected::from(AccessRejected::AuthorityNotKnown { nodes }).into());
    }
    let mut maps = cluster.map.watch();
    let missing = || ApiError::no_leader(METADATA_GROUP);
    let map = deadline.limit(maps.wait_for(is_settled)).await.map_err(|_| missing())?.map_err(|_| missing())?;
    Ok(Arc::clone(&map))
}

/// Whether a new replica of `group` on `node` could now get the authority's private key in plaintext. Such a move must
/// not even begin: a node with an empty replica of the metadata relies on it, and could never get its certificate.
pub(crate) fn would_expose_key(cluster: &Cluster, group: GroupId, node: NodeId) -> bool {
    let map = cluster.map.current();
    let may_have_key = map.access.mode != AccessMode::Open || !map.access.certificates.authority.is_empty();
    group == GroupId::METADATA && may_have_key && cluster.env.has_tls() && !cluster.is_link_private(node)
}

/// Refuses to secure a cluster that can't get its lasting authority now, because remote clients would need TLS and
/// have no certificate to trust.
pub(crate) async fn check_may_close(cluster: &Cluster) -> Result<(), ApiError> {
    let map = cluster.map.current();
    let access = &map.access;
    if !cluster.env.has_tls() || access.mode == AccessMode::Closed || for_clients(&access.certificates).is_some() {
        return Ok(());
    }

    // Just after a start, a node may run although this one has had no heartbeat from it.
    let silent = map.nodes.keys().copied().filter(|node| !cluster.is_up(*node));
    let answers = join_all(silent.map(|node| async move { (node, status_of(cluster, node).await) })).await;
    let down = answers.into_iter().filter(|(_, status)| status.is_none());
    let nodes = Vec::from_iter(down.map(|(node, _)| node));
    if nodes.is_empty() { Ok(()) } else { Err(MetaRejected::from(AccessRejected::AuthorityNotKnown { nodes }).into()) }
}

fn is_temporary(authority: &[u8]) -> bool {
    parse_x509_certificate(authority).is_ok_and(|(_, certificate)| certificate.raw_serial() == TEMPORARY_SERIAL)
}

/// Whether a certificate (DER) has the subject of a cluster's authority.
pub(super) fn is_of_a_cluster(certificate: &[u8]) -> bool {
    let Ok((_, certificate)) = parse_x509_certificate(certificate) else { return false };
    certificate.subject().iter_common_name().any(|name| name.as_str().is_ok_and(|name| name == SUBJECT))
}

/// The names that a node's certificate covers: the hosts of its addresses, and its `tls.names`.
fn hosts(info: &NodeInfo, kafka_address: Option<&str>, names: &[String]) -> Vec<String> {
    let host = |address: &str| address.rsplit_once(':').map(|(host, _)| host.trim_matches(['[', ']']).to_owned());
    let addresses = [info.client_address.as_str(), info.peer_address.as_str()].into_iter().chain(kafka_address);
    let hosts: BTreeSet<String> = addresses.filter_map(host).chain(names.iter().cloned()).collect();
    hosts.into_iter().filter(|host| is_certifiable(host)).collect()
}

pub(super) fn authority_params(subject: &str) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(Vec::new())?;
    params.distinguished_name.push(DnType::CommonName, subject);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_no_expiry(&mut params);
    Ok(params)
}

/// The parameters of a node's certificate for `name`, which also covers `other_names`.
pub(super) fn node_params(name: &str, other_names: Vec<String>) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(Vec::from_iter([name.to_owned()].into_iter().chain(other_names)))?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    set_no_expiry(&mut params);
    Ok(params)
}

/// Makes a certificate never expire, so that a wrong clock can't lock nodes out. A node's certificate is valid for as
/// long as the cluster map lists its key.
fn set_no_expiry(params: &mut CertificateParams) {
    params.not_before = date_time_ymd(1970, 1, 1);
    params.not_after = date_time_ymd(9999, 12, 31);
}

/// A new authority: its certificate (DER) and its private key.
pub(crate) fn new_authority() -> Result<(Vec<u8>, PrivateKey), rcgen::Error> {
    with_random_key(&authority_params(SUBJECT)?)
}

fn temporary_authority() -> Result<(Vec<u8>, PrivateKey), rcgen::Error> {
    let mut params = authority_params(SUBJECT)?;
    params.serial_number = Some(SerialNumber::from_slice(TEMPORARY_SERIAL));
    with_random_key(&params)
}

fn with_random_key(authority: &CertificateParams) -> Result<(Vec<u8>, PrivateKey), rcgen::Error> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let certificate = authority.self_signed(&key)?.der().to_vec();
    Ok((certificate, PrivateKey::new(key.serialize_der())))
}

/// Signs a certificate with an authority's certificate and key.
fn sign(
    authority_certificate: &[u8],
    authority_key: &PrivateKey,
    node: NodeId,
    public_key: &[u8],
    hosts: Vec<String>,
) -> Result<CertificateCommand, rcgen::Error> {
    let key = KeyPair::try_from(&PrivatePkcs8KeyDer::from(authority_key.der()))?;
    let params = node_params(&name(node), [ANY_NODE.to_owned()].into_iter().chain(hosts.iter().cloned()).collect())?;
    let issuer = Issuer::new(authority_params(SUBJECT)?, key);
    let certificate = params.signed_by(&NodeKey(public_key), &issuer)?.der().to_vec();
    let public_key = public_key.to_vec();
    let signed = NodeCertificate { public_key, certificate, hosts, is_persisted: false };
    Ok(CertificateCommand::Issue { node, signed, authority: authority_certificate.to_vec() })
}

/// The public key of a node.
pub(super) struct NodeKey<'a>(pub(super) &'a [u8]);

impl PublicKeyData for NodeKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// A new key for a node, without a certificate.
pub(crate) fn new_key() -> Result<(PrivateKey, Vec<u8>), rcgen::Error> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    Ok((PrivateKey::new(key.serialize_der()), key.public_key_raw().to_vec()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures::stream::{self, StreamExt};
    use quorate_consensus::{Accepted, Listener};
    use quorate_model::access::NodeCredentials;
    use std::io;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::net::node_tls::{NodeTls, encrypt, node_of};
    use crate::net::tls::clients::ClientAuthorities;

    fn info(host: &str) -> NodeInfo {
        NodeInfo {
            client_address: format!("{host}:50051"),
            peer_address: "[::1]:50052".to_owned(),
            store_id: 1,
            zone: String::new(),
            level: quorate_model::FEATURE_LEVEL,
        }
    }

    #[test]
    fn a_certificate_identifies_a_node_only_if_its_key_is_registered() {
        let mut map = ClusterMap::default();
        let node = NodeId::new(3);
        map.nodes.insert(node, info("broker-3"));
        assert!(next(&map, true).unwrap().is_none(), "an open cluster has no authority");

        let (authority, key) = new_authority().unwrap();
        let (_, public_key) = new_key().unwrap();
        let hosts = hosts(&map.nodes[&node], Some("kafka-3.example.com:9092"), &["bus".to_owned()]);
        assert_eq!(hosts, ["::1", "broker-3", "bus", "kafka-3.example.com"]);
        assert_eq!(super::hosts(&info("node-2.quorate.internal"), None, &[]), ["::1"], "another node's name");
        let CertificateCommand::Issue { signed, .. } = sign(&authority, &key, node, &public_key, hosts).unwrap() else {
            panic!("no certificate")
        };
        assert_eq!(node_of(&signed.certificate, &map), None, "the key isn't registered");
        let access = Arc::make_mut(&mut map.access);
        access.certificates.nodes.insert(node, signed.clone());
        assert_eq!(node_of(&signed.certificate, &map), Some(node));
    }

    #[test]
    fn an_authority_whose_key_travels_in_plaintext_is_never_given_to_clients() {
        let mut map = ClusterMap::default();
        Arc::make_mut(&mut map.access).mode = AccessMode::Observed;
        let [temporary, lasting] = [false, true].map(|are_links_private| match next(&map, are_links_private) {
            Ok(Some(MetaCommand::Certificates(CertificateCommand::Bootstrap { authority, .. }))) => authority,
            other => panic!("no authority: {other:?}"),
        });

        let given = |authority: &[u8], other: &[u8]| {
            let authority = authority.to_vec();
            for_clients(&Certificates { authority, other_authority: other.to_vec(), ..Certificates::default() })
        };
        assert_eq!(given(&temporary, &[]), None);
        assert_eq!(given(&temporary, &lasting), None);
        assert_eq!(given(&lasting, &temporary), None);
        assert_eq!(given(&lasting, &[]), Some(lasting));
    }

    #[test]
    fn only_a_temporary_authority_is_rotated_and_only_over_encrypted_links() {
        let rotates = |(authority, key): (Vec<u8>, PrivateKey), are_links_private| {
            let mut map = ClusterMap::default();
            map.authority_keys = vec![key];
            Arc::make_mut(&mut map.access).certificates.authority = authority;
            next(&map, are_links_private).unwrap().is_some()
        };
        assert!(rotates(temporary_authority().unwrap(), true));
        assert!(!rotates(temporary_authority().unwrap(), false));
        assert!(!rotates(new_authority().unwrap(), true));
    }

    #[tokio::test]
    async fn nodes_trust_only_certificates_of_their_own_cluster() {
        let cluster = || new_authority().unwrap();
        let node = |number: u64, (authority, authority_key): &(Vec<u8>, PrivateKey)| {
            let (key, public_key) = new_key().unwrap();
            let issued = sign(authority, authority_key, NodeId::new(number), &public_key, Vec::new()).unwrap();
            let CertificateCommand::Issue { signed, .. } = issued else { panic!("no certificate") };
            let certificate = signed.certificate;
            let authority = authority.clone();
            let tls = Arc::new(NodeTls::new(ClientAuthorities::load(None).unwrap()));
            tls.use_credentials(&NodeCredentials { key, public_key, certificate, authority }).unwrap();
            tls
        };
        let ours = cluster();
        let other = cluster();

        let talk = async |client: &Arc<NodeTls>, server: &Arc<NodeTls>, number: u64| {
            let (near, far) = tokio::io::duplex(1 << 16);
            let incoming = stream::iter([Ok(Accepted::new(Box::new(far), None))]).boxed();
            let mut listener = server.secure(Listener { local_address: String::new(), incoming });
            let mut accepted = listener.incoming.next().await.unwrap().unwrap();
            let serving = tokio::spawn(async move {
                let mut byte = [0; 1];
                accepted.io.read_exact(&mut byte).await?;
                io::Result::Ok(accepted.certificate.get().cloned())
            });
            let mut io = encrypt(&client.connector().unwrap(), Box::new(near), Some(NodeId::new(number)), None).await?;
            io.write_all(b"x").await?;
            io.flush().await?;
            serving.await.unwrap()
        };

        let first = node(1, &ours);
        let second = node(2, &ours);
        let foreign = node(2, &other);
        assert!(talk(&first, &second, 2).await.unwrap().is_some());
        assert!(talk(&first, &second, 3).await.is_err(), "another node than was meant");
        assert!(talk(&first, &foreign, 2).await.is_err(), "a node of another cluster");
        assert!(talk(&foreign, &second, 2).await.is_err(), "a client of another cluster");
    }
}
