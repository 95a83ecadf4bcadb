//! The cluster's certificate authority: the leader of the metadata group creates it, and signs the certificates that
//! nodes ask for.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_model::access::{AccessMode, NodeCertificate, PrivateKey};
use quorate_model::{CertificateCommand, ClusterMap, MetaCommand, NodeId, NodeInfo};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm, date_time_ymd,
};
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;
use tracing::info;

use super::tls_names::is_certifiable;
use crate::net::node_tls::{ANY_NODE, name};
use crate::platform::background::report;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALL_TIMEOUT;
use crate::routing::cluster::Cluster;
use crate::routing::map::LeadersMaps;

/// Signs pending certificate requests whenever this node leads the metadata group.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    let mut maps = LeadersMaps::new(&cluster);
    loop {
        let map = maps.next().await;
        if let Some(command) = next(&map) {
            report("", &propose(&cluster, command).await);
        }
    }
}

async fn propose(cluster: &Cluster, command: Result<CertificateCommand, rcgen::Error>) -> Result<(), ApiError> {
    let command = command.map_err(|error| ApiError::internal(format!("a certificate can't be made: {error}")))?;
    if let CertificateCommand::Issue { node, .. } = &command {
        info!(%node, "certificate signed");
    }
    cluster.change(&MetaCommand::Certificates(command), Deadline::after(PEER_CALL_TIMEOUT)).await.map(drop)
}

/// The authority's next command, if any. Once an authority exists, nodes get certificates in every access mode: a node
/// with a certificate may not know yet that the mode is open again.
fn next(map: &ClusterMap) -> Option<Result<CertificateCommand, rcgen::Error>> {
    let Some(key) = map.authority_keys.first() else {
        return (map.access.mode != AccessMode::Open).then(bootstrap);
    };
    map.access.certificates.nodes.iter().find_map(|(node, known)| {
        let hosts = hosts(map.nodes.get(node)?, map.kafka_address(*node), map.tls_names(*node));
        let is_due = known.certificate.is_empty() || known.hosts != hosts;
        is_due.then(|| sign(&map.access.certificates.authority, key, *node, &known.public_key, hosts))
    })
}

/// The names that a node's certificate covers: the hosts of its addresses, and its `tls.names`.
fn hosts(info: &NodeInfo, kafka_address: Option<&str>, names: &[String]) -> Vec<String> {
    let host = |address: &str| address.rsplit_once(':').map(|(host, _)| host.trim_matches(['[', ']']).to_owned());
    let addresses = [info.client_address.as_str(), info.peer_address.as_str()].into_iter().chain(kafka_address);
    let hosts: BTreeSet<String> = addresses.filter_map(host).chain(names.iter().cloned()).collect();
    hosts.into_iter().filter(|host| is_certifiable(host)).collect()
}

fn authority() -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(Vec::new())?;
    params.distinguished_name.push(DnType::CommonName, "Quorate cluster authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// Makes a certificate never expire, so that a wrong clock can't lock nodes out. A node's certificate is valid for as
/// long as the cluster map lists its key.
fn set_no_expiry(params: &mut CertificateParams) {
    params.not_before = date_time_ymd(1970, 1, 1);
    params.not_after = date_time_ymd(9999, 12, 31);
}

fn bootstrap() -> Result<CertificateCommand, rcgen::Error> {
    let (authority, key) = new_authority()?;
    Ok(CertificateCommand::Bootstrap { authority, key })
}

/// A new authority: its certificate (DER) and its private key.
pub(crate) fn new_authority() -> Result<(Vec<u8>, PrivateKey), rcgen::Error> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let mut params = authority()?;
    set_no_expiry(&mut params);
    let certificate = params.self_signed(&key)?.der().to_vec();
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
    let names = [name(node), ANY_NODE.to_owned()].into_iter().chain(hosts.iter().cloned());
    let mut params = CertificateParams::new(names.collect::<Vec<_>>())?;
    params.distinguished_name.push(DnType::CommonName, name(node));
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    set_no_expiry(&mut params);
    let certificate = params.signed_by(&NodeKey(public_key), &Issuer::new(authority()?, key))?.der().to_vec();
    let public_key = public_key.to_vec();
    let signed = NodeCertificate { public_key, certificate, hosts, is_persisted: false };
    Ok(CertificateCommand::Issue { node, signed, authority: authority_certificate.to_vec() })
}

/// The public key of a node.
struct NodeKey<'a>(&'a [u8]);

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
        assert!(next(&map).is_none(), "an open cluster has no authority");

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
