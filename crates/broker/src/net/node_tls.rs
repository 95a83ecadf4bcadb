//! Encrypts the connections between nodes, and identifies the other node by its certificate.
//!
//! A node that has a certificate always tries it first. If the other node has none yet, the initial voters of a secured
//! cluster fall back to their [founders'](founders) certificates. A cluster that began open falls back to plaintext.

mod founders;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::{BoxFuture, FutureExt};
use parking_lot::{Mutex, MutexGuard, RwLock};
use pem::{EncodeConfig, LineEnding, Pem};
use quorate_consensus::{Accepted, BoxIo, DiskSpace, Env, Listener};
use quorate_model::access::NodeCredentials;
use quorate_model::{ClusterMap, NodeId};
use quorate_storage::{OpenError, Storage};
use tokio::io::BufReader;
use tokio::time::Instant;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{ClientConfig, Error, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};
use x509_parser::parse_x509_certificate;

pub(crate) use self::founders::ANY_FOUNDER;
use self::founders::{ByName, Mismatch};
use super::tls::clients::ClientAuthorities;
use super::tls::read_ahead::READ_AHEAD_BYTES;
use super::tls::{Certificate, Secured, acceptor, provider};
use crate::platform::background::spawn_scoped;

/// Length of the public key of a node: a point on the curve P-256, uncompressed.
pub(crate) const PUBLIC_KEY_BYTES: usize = 65;

/// The suffix of node names in certificates. No real host can have such a name.
pub(crate) const NODE_DOMAIN: &str = ".quorate.internal";

/// The name that the certificates of all nodes have in common.
pub(crate) const ANY_NODE: &str = "nodes.quorate.internal";

/// How long a peer connection may stay without a certificate, if they are required. An invited node needs seconds.
const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(60);

/// The most bytes that are encrypted for one write to another node. The default, 64 KiB, splits most batches.
const WRITE_BYTES: usize = 512 << 10;

/// Pause between two warnings that a node can't be reached with TLS.
const WARN_EVERY: Duration = Duration::from_secs(10);

/// The name in the certificate of a node.
pub(crate) fn name(node: NodeId) -> String {
    format!("node-{node}{NODE_DOMAIN}")
}

/// This node's TLS configuration for connections with other nodes.
pub(crate) struct NodeTls {
    /// Verifies client certificates when the client listener uses the node's certificate.
    clients: Arc<ClientAuthorities>,
    identities: RwLock<Identities>,
    requirements: Mutex<Requirements>,
}

/// The TLS requirements from the cluster map, and from a bootstrap.
#[derive(Default)]
struct Requirements {
    /// Whether connections without a certificate are refused.
    are_required: bool,
    /// Cancelled when certificates become required, to close existing connections that have none.
    end: CancellationToken,
    /// The keys that are registered for nodes.
    keys: BTreeMap<NodeId, Vec<u8>>,
    /// The nodes that have stored a certificate.
    certified: BTreeSet<NodeId>,
    /// Whether an initial voter has met a node that has finished the bootstrap.
    has_met_finished_node: bool,
    /// When an unreachable node was last logged.
    warned: Option<Instant>,
}

/// The certificates that a node presents to other nodes.
#[derive(Default)]
struct Identities {
    /// The certificate from the cluster's authority, or `None` while the node has none.
    own: Option<CertifiedIdentity>,
    /// The certificate of an initial voter, until all nodes have one from the cluster's authority.
    founder: Option<CertifiedIdentity>,
    /// Accepts the authorities of both certificates. `None` if the node has neither.
    acceptor: Option<TlsAcceptor>,
}

/// A certificate with its key, and the authorities that its holder trusts.
#[derive(Clone)]
struct CertifiedIdentity {
    certificate: Arc<CertifiedKey>,
    authorities: Vec<u8>,
    connector: TlsConnector,
}

impl CertifiedIdentity {
    fn new(credentials: &NodeCredentials) -> Result<Self, Error> {
        let chain = vec![CertificateDer::from(credentials.certificate.clone())];
        let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(credentials.key.der().to_vec()));
        let certificate = Arc::new(CertifiedKey::from_der(chain, key, &provider())?);

        let client = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13])?;
        let client = client
            .with_root_certificates(trusting(&credentials.authority)?)
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&certificate))));
        Ok(Self { certificate, authorities: credentials.authority.clone(), connector: connector(client) })
    }
}

impl Identities {
    fn new(own: Option<CertifiedIdentity>, founder: Option<CertifiedIdentity>) -> Result<Self, Error> {
        let authorities =
            Vec::from_iter(own.iter().chain(&founder).flat_map(|identity| &identity.authorities).copied());
        if authorities.is_empty() {
            return Ok(Self::default());
        }

        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(trusting(&authorities)?), provider());
        // Joining nodes have no certificate yet. They may only call the RPCs that request one.
        let verifier = verifier.allow_unauthenticated().build().map_err(|error| Error::General(error.to_string()))?;
        let certificate = |identity: &CertifiedIdentity| Arc::clone(&identity.certificate);
        let certificates = ByName { own: own.as_ref().map(certificate), founder: founder.as_ref().map(certificate) };
        let server = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13])?;
        let server = server.with_client_cert_verifier(verifier).with_cert_resolver(Arc::new(certificates));
        Ok(Self { own, founder, acceptor: Some(acceptor(server, &["h2"])) })
    }
}

impl NodeTls {
    pub(crate) fn new(clients: Arc<ClientAuthorities>) -> Self {
        Self { clients, identities: RwLock::default(), requirements: Mutex::default() }
    }

    /// Uses these credentials for connections that begin from now on.
    pub(crate) fn use_credentials(&self, credentials: &NodeCredentials) -> Result<(), Error> {
        if credentials.certificate.is_empty() {
            return Ok(());
        }
        let own = CertifiedIdentity::new(credentials)?;
        let mut identities = self.identities.write();
        *identities = Identities::new(Some(own), identities.founder.clone())?;
        Ok(())
    }

    /// Ends all use of plaintext, and adds the credentials of an initial voter until the cluster requires its own
    /// certificates. Call it before the node accepts or opens a connection.
    pub(crate) fn begin_bootstrap(&self, founder: &NodeCredentials) -> Result<(), Error> {
        let founder = CertifiedIdentity::new(founder)?;
        self.requirements().are_required = true;
        let mut identities = self.identities.write();
        *identities = Identities::new(identities.own.clone(), Some(founder))?;
        Ok(())
    }

    /// Whether this node still trusts the authority of the initial voters.
    pub(crate) fn is_bootstrapping(&self) -> bool {
        self.identities.read().founder.is_some()
    }

    /// Whether the other nodes have finished the bootstrap without giving this data directory a certificate.
    pub(crate) fn has_missed_bootstrap(&self) -> bool {
        let has_met_finished_node = self.requirements().has_met_finished_node;
        has_met_finished_node && !self.has_certificate()
    }

    /// Whether the node has a certificate from the cluster's authority.
    pub(crate) fn has_certificate(&self) -> bool {
        self.identities.read().own.is_some()
    }

    /// Applies the TLS requirements and node keys of a cluster map.
    pub(crate) fn follow(&self, map: &ClusterMap) {
        let certificates = &map.access.certificates;
        if certificates.required && self.is_bootstrapping() {
            let mut identities = self.identities.write();
            *identities = Identities::new(identities.own.clone(), None).expect("the same identity was accepted before");
        }

        let are_required = certificates.required || self.is_bootstrapping();
        let mut requirements = self.requirements();
        if are_required && !requirements.are_required {
            requirements.end.cancel();
            requirements.end = CancellationToken::new();
        }
        requirements.are_required = are_required;
        requirements.keys = certificates.nodes.iter().map(|(node, known)| (*node, known.public_key.clone())).collect();
        requirements.certified = certificates.nodes.keys().copied().filter(|node| certificates.has(*node)).collect();
    }

    /// Wraps the peer listener so that it accepts both TLS and plain connections.
    pub(crate) fn secure(self: &Arc<Self>, listener: Listener) -> Listener {
        let tls = Arc::clone(self);
        let secure = move |accepted: io::Result<Accepted>| {
            let acceptor = tls.identities.read().acceptor.clone();
            let requirements = tls.requirements();
            let end = requirements.end.child_token();
            if requirements.are_required {
                // Keep a connection without a certificate just long enough to enroll or get an error.
                let end = end.clone();
                spawn_scoped(async move {
                    tokio::time::sleep(UNAUTHENTICATED_TIMEOUT).await;
                    end.cancel();
                });
            }
            Ok(Secured::accept(accepted?, acceptor, Some(end)))
        };
        Listener { incoming: listener.incoming.map(secure).boxed(), ..listener }
    }

    /// Wraps the client listener so that it accepts TLS with the node's certificate, and plain connections. Used if no
    /// certificate for clients is configured.
    pub(crate) fn secure_clients(self: &Arc<Self>, listener: Listener) -> Listener {
        let tls = Arc::clone(self);
        let secure = move |accepted: io::Result<Accepted>| tls.accept_client(accepted?, None);
        Listener { incoming: listener.incoming.map(secure).boxed(), ..listener }
    }

    /// Lets a client's connection use TLS, with the `operators` certificate if there is one, or else with the node's.
    pub(crate) fn accept_client(
        &self,
        accepted: Accepted,
        operators: Option<Arc<Certificate>>,
    ) -> io::Result<Accepted> {
        let acceptor = match operators {
            Some(certificate) => Some(self.clients.acceptor(certificate)),
            None => self.own().map(|own| self.clients.acceptor(Arc::new(SingleCertAndKey::from(own.certificate)))),
        };
        Ok(Secured::accept(accepted, acceptor.transpose()?, None))
    }

    /// The connector for TLS connections to other nodes, or `None` if this node has no certificate.
    pub(crate) fn connector(&self) -> Option<TlsConnector> {
        self.own().map(|own| own.connector)
    }

    fn own(&self) -> Option<CertifiedIdentity> {
        self.identities.read().own.clone()
    }

    fn requirements(&self) -> MutexGuard<'_, Requirements> {
        self.requirements.lock()
    }

    /// Connects to another node in the best way that both have in common.
    async fn connect(&self, env: &dyn Env, address: &str, node: Option<NodeId>) -> io::Result<BoxIo> {
        let key = node.and_then(|node| self.requirements().keys.get(&node).cloned());
        let founder = self.identities.read().founder.as_ref().map(|founder| founder.connector.clone());
        if let Some(connector) = self.connector() {
            match encrypt(&connector, env.connect(address).await?, node, key.as_deref()).await {
                Err(error) if founder.is_some() || self.allows_plaintext(node, &error) => {
                    debug!(address, %error, "the node has no certificate of the cluster yet");
                }
                encrypted => return encrypted.inspect_err(|error| self.warn(address, error)),
            }
        }

        let connection = env.connect(address).await?;
        let Some(founder) = founder else { return Ok(connection) };
        handshake(&founder, connection, ANY_FOUNDER.to_owned(), key.as_deref()).await.inspect_err(|error| {
            let mismatch = Mismatch::of(error);
            self.requirements().has_met_finished_node |= mismatch == Mismatch::Finished;
            self.warn(address, &format_args!("{} ({error})", mismatch.explanation()));
        })
    }

    /// Whether a failed handshake may mean that the node has no certificate yet, in a cluster that began open. A node
    /// that answers with an alert does speak TLS.
    fn allows_plaintext(&self, node: Option<NodeId>, error: &io::Error) -> bool {
        let requirements = self.requirements();
        let is_certified = node.is_some_and(|node| requirements.certified.contains(&node));
        !requirements.are_required && !is_certified && !matches!(tls_error(error), Some(Error::AlertReceived(_)))
    }

    /// Logs a rate-limited warning: an unreachable node is dialled several times a second.
    fn warn(&self, address: &str, error: &dyn Display) {
        let mut requirements = self.requirements();
        if requirements.warned.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
            requirements.warned = Some(Instant::now());
            warn!(address, %error, "no TLS connection to another node");
        }
    }
}

/// The TLS error that has failed a handshake, unless the connection itself has failed.
fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// An environment in which connections to other nodes are encrypted.
pub(crate) struct EncryptedEnv {
    pub(crate) inner: Arc<dyn Env>,
    pub(crate) tls: Arc<NodeTls>,
}

impl Env for EncryptedEnv {
    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Listener>> {
        self.inner.listen(address)
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxIo>> {
        self.inner.connect(address)
    }

    fn connect_to_node(&self, address: &str, node: Option<NodeId>) -> BoxFuture<'static, io::Result<BoxIo>> {
        let inner = Arc::clone(&self.inner);
        let tls = Arc::clone(&self.tls);
        let address = address.to_owned();
        async move { tls.connect(&*inner, &address, node).await }.boxed()
    }

    fn has_tls(&self) -> bool {
        true
    }

    fn wall_clock_ms(&self) -> u64 {
        self.inner.wall_clock_ms()
    }

    fn open_storage(&self, data_dir: &Path) -> BoxFuture<'static, Result<Storage, OpenError>> {
        self.inner.open_storage(data_dir)
    }

    fn feature_level(&self) -> u32 {
        self.inner.feature_level()
    }

    fn disk_space(&self, data_dir: &Path) -> Option<DiskSpace> {
        self.inner.disk_space(data_dir)
    }
}

/// Starts TLS on a connection to `node`, or to any cluster node if that is `None`. If `key` is given, the node's
/// certificate must match it.
pub(crate) async fn encrypt(
    connector: &TlsConnector,
    io: BoxIo,
    node: Option<NodeId>,
    key: Option<&[u8]>,
) -> io::Result<BoxIo> {
    handshake(connector, io, node.map_or_else(|| ANY_NODE.to_owned(), name), key).await
}

async fn handshake(connector: &TlsConnector, io: BoxIo, name: String, key: Option<&[u8]>) -> io::Result<BoxIo> {
    let name = ServerName::try_from(name).map_err(io::Error::other)?;
    let mut stream = connector.connect(name, BufReader::with_capacity(READ_AHEAD_BYTES, io)).await?;
    stream.get_mut().1.set_buffer_limit(Some(WRITE_BYTES));
    let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    match key {
        Some(key) if !shown.is_some_and(|shown| is_for(shown, key)) => {
            Err(io::Error::new(io::ErrorKind::InvalidData, "its certificate isn't for the key of the node"))
        }
        _ => Ok(Box::new(stream)),
    }
}

/// Builds a connector that presents no certificate, and trusts those signed by `authority`.
pub(crate) fn anonymous_connector(authority: &[u8]) -> Result<TlsConnector, Error> {
    let client = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13])?;
    Ok(connector(client.with_root_certificates(trusting(authority)?).with_no_client_auth()))
}

fn connector(mut client: ClientConfig) -> TlsConnector {
    client.alpn_protocols = vec![b"h2".to_vec()];
    client.resumption = Resumption::disabled();
    TlsConnector::from(Arc::new(client))
}

/// Converts concatenated DER certificates to PEM.
pub(crate) fn certificates_pem(certificates: &[u8]) -> String {
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    let section = |certificate| pem::encode_config(&Pem::new("CERTIFICATE", certificate), config);
    separated(certificates).into_iter().map(section).collect()
}

/// Splits concatenated DER certificates.
fn separated(mut certificates: &[u8]) -> Vec<&[u8]> {
    let mut separated = Vec::new();
    while let Ok((rest, _)) = parse_x509_certificate(certificates) {
        separated.push(&certificates[..certificates.len() - rest.len()]);
        certificates = rest;
    }
    separated
}

/// Builds a root store from concatenated DER certificates.
fn trusting(authorities: &[u8]) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    for authority in separated(authorities) {
        roots.add(CertificateDer::from(authority.to_vec()))?;
    }
    if roots.is_empty() { Err(Error::General("there is no certificate authority".to_owned())) } else { Ok(roots) }
}

/// Finds the cluster node whose registered key a certificate holds. The handshake has already verified the signature.
pub(crate) fn node_of(certificate: &[u8], map: &ClusterMap) -> Option<NodeId> {
    let certificate = CertificateDer::from(certificate);
    let registered = &map.access.certificates.nodes;
    registered.iter().find(|(_, known)| is_for(&certificate, &known.public_key)).map(|(node, _)| *node)
}

/// Whether a certificate holds this public key, which is the tail of its SubjectPublicKeyInfo.
fn is_for(certificate: &CertificateDer<'_>, key: &[u8]) -> bool {
    let parsed = ParsedCertificate::try_from(certificate);
    key.len() == PUBLIC_KEY_BYTES && parsed.is_ok_and(|parsed| parsed.subject_public_key_info().ends_with(key))
}
