//! TLS between a client and its nodes, over any [`Connector`].

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use quorate_types::pem;
use quorate_types::period::rfc3339_seconds;
use tokio::io::BufReader;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::WantsClientCert;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::{
    CertificateError, CipherSuite, ClientConfig, ConfigBuilder, Error, InvalidMessage, RootCertStore,
};
use tracing::warn;

use super::{BoxIo, Connector};
use crate::error::ClientError;

/// The most bytes read from a connection at once. TLS by itself makes a system call for every 4 KiB.
const READ_AHEAD_BYTES: usize = 64 << 10;

/// TLS settings: the trusted authorities, the expected server name and the client certificate. For
/// [`ClientBuilder::tls`](crate::ClientBuilder::tls).
///
/// The files are reread for every new connection, so certificates can be replaced while the client runs. While they are
/// unusable, their last valid contents are used.
#[derive(Clone, Default)]
#[must_use = "settings do nothing until they are given to a client"]
pub struct TlsSettings {
    authorities: Authorities,
    server_name: Option<String>,
    /// The client's own certificate, and its private key.
    identity: Option<(PathBuf, PathBuf)>,
}

#[derive(Clone, Default)]
enum Authorities {
    /// The authorities that the operating system trusts.
    #[default]
    System,
    File(PathBuf),
    Pem(Vec<u8>),
}

/// Contents of the files that the settings name.
#[derive(PartialEq, Eq)]
struct Contents {
    /// Empty if the operating system's trust store is used.
    authorities: Vec<u8>,
    /// The client's own certificate, and its private key.
    identity: Option<(Vec<u8>, Vec<u8>)>,
}

/// The TLS configuration for new connections, reloaded from its files.
struct ReloadingConnector {
    settings: TlsSettings,
    /// The last contents that could be used, and the connector for them.
    last: Mutex<(Contents, TlsConnector)>,
}

impl TlsSettings {
    /// Trusts the certificate authorities that the operating system trusts, and expects certificates for the host that
    /// the client connects to.
    pub fn new() -> Self {
        Self::default()
    }

    /// Trusts only the certificate authorities in this file, in PEM format.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.authorities = Authorities::File(path.into());
        self
    }

    /// Trusts only these certificate authorities, in PEM format.
    pub fn ca_pem(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.authorities = Authorities::Pem(pem.into());
        self
    }

    /// Expects certificates for this name or IP address, whatever the address of a node is: for tunnels, and for nodes
    /// that are known by IP address and have certificates for a name.
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }

    /// Authenticates with a client certificate and its private key, both PEM files. The certificate's only URI or host
    /// name is the caller's name.
    pub fn client_certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.identity = Some((certificate.into(), key.into()));
        self
    }

    /// Reads the settings from environment variables; `None`: no TLS.
    pub(crate) fn from_env() -> Result<Option<Self>, ClientError> {
        let value = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let identity = match (value("QUORATE_CERT_FILE"), value("QUORATE_CERT_KEY_FILE")) {
            (Some(certificate), Some(key)) => Some((certificate.into(), key.into())),
            (None, None) => None,
            _ => {
                return Err(ClientError::invalid_setting(
                    "QUORATE_CERT_FILE and QUORATE_CERT_KEY_FILE belong together",
                ));
            }
        };
        match (value("QUORATE_CA_FILE"), value("QUORATE_SERVER_NAME")) {
            (None, None) => Ok(None),
            (None, Some(_)) => Err(ClientError::invalid_setting(
                "QUORATE_SERVER_NAME has no effect without QUORATE_CA_FILE, which turns TLS on",
            )),
            (Some(file), name) => Ok(Some(Self { server_name: name, identity, ..Self::new().ca_file(file) })),
        }
    }

    /// Wraps a connector's byte streams in TLS.
    pub(crate) fn over(&self, connector: Connector) -> Result<Connector, ClientError> {
        let current = Arc::new(ReloadingConnector::load(self.clone())?);
        if let Some(name) = &self.server_name {
            parse(name).map_err(ClientError::invalid_setting)?;
        }
        let server_name = self.server_name.clone();
        Ok(Arc::new(move |address: String| {
            let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
            let host = server_name.clone().unwrap_or_else(|| host.trim_matches(['[', ']']).to_owned());
            let stream = connector(address);
            let current = Arc::clone(&current);
            Box::pin(async move {
                let name = parse(&host).map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))?;
                let stream = BufReader::with_capacity(READ_AHEAD_BYTES, stream.await?);
                // `connector` reads the certificate files, which can block for long on a network file system.
                let connect = tokio::task::spawn_blocking(move || current.connector()).await?;
                let secured = connect.connect(name, stream).await.map_err(|error| explain(error, &host))?;
                Ok(Box::new(secured) as BoxIo)
            })
        }))
    }

    fn read(&self) -> Result<Contents, ClientError> {
        let read = |what: &str, path: &Path| {
            let unreadable = |error| ClientError::invalid_setting(format!("{what}{}: {error}", path.display()));
            std::fs::read(path).map_err(unreadable)
        };
        let authorities = match &self.authorities {
            Authorities::System => Vec::new(),
            Authorities::Pem(pem) => pem.clone(),
            Authorities::File(path) => read("certificate authorities in ", path)?,
        };
        let own = |path| read("client certificate: ", path);
        let identity = match &self.identity {
            Some((certificate, key)) => Some((own(certificate)?, own(key)?)),
            None => None,
        };
        Ok(Contents { authorities, identity })
    }

    fn connector(&self, contents: &Contents) -> Result<TlsConnector, ClientError> {
        let mut provider = aws_lc_rs::default_provider();
        // Offer AES-128-GCM first, because it is the fastest cipher.
        provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
        let config = ClientConfig::builder_with_provider(Arc::new(provider)).with_safe_default_protocol_versions();
        let config = config.map_err(|error| ClientError::invalid_setting(error.to_string()))?;
        let config = config.with_root_certificates(self.authorities.parse(&contents.authorities)?);
        let mut config = match self.identity.as_ref().zip(contents.identity.as_ref()) {
            Some(((certificate, key), contents)) => own_certificate(config, certificate, key, contents)?,
            None => config.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(TlsConnector::from(Arc::new(config)))
    }
}

impl ReloadingConnector {
    fn load(settings: TlsSettings) -> Result<Self, ClientError> {
        let contents = settings.read()?;
        let connector = settings.connector(&contents)?;
        Ok(Self { settings, last: Mutex::new((contents, connector)) })
    }

    /// Rereads the files. During a replacement they may be missing or mismatched; then the previous connector is used.
    fn connector(&self) -> TlsConnector {
        let read = self.settings.read();
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        match read {
            Ok(contents) if contents == last.0 => {}
            read => match read.and_then(|contents| Ok((self.settings.connector(&contents)?, contents))) {
                Ok((connector, contents)) => *last = (contents, connector),
                Err(error) => warn!(%error, "TLS goes on with what the files contained before"),
            },
        }
        last.1.clone()
    }
}

/// Adds the client certificate to `config`. Errors never contain the files' contents.
fn own_certificate(
    config: ConfigBuilder<ClientConfig, WantsClientCert>,
    certificate: &Path,
    key: &Path,
    contents: &(Vec<u8>, Vec<u8>),
) -> Result<ClientConfig, ClientError> {
    let wrong =
        |path: &Path, why: &str| ClientError::invalid_setting(format!("client certificate: {} {why}", path.display()));
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem::text(&contents.0).as_bytes()).collect();
    let chain = chain.map_err(|_| wrong(certificate, pem::BROKEN))?;
    let parsed = PrivateKeyDer::from_pem_slice(pem::text(&contents.1).as_bytes());
    let parsed = parsed.map_err(|_| wrong(key, "contains no private key, or one with a password"))?;
    if chain.is_empty() {
        return Err(wrong(certificate, "contains no certificate"));
    }
    config.with_client_auth_cert(chain, parsed).map_err(|error| wrong(certificate, &format!("can't be used: {error}")))
}

impl fmt::Debug for TlsSettings {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut settings = out.debug_struct("TlsSettings");
        if let Authorities::File(path) = &self.authorities {
            settings.field("ca_file", path);
        }
        settings.field("server_name", &self.server_name).finish_non_exhaustive()
    }
}

impl Authorities {
    fn parse(&self, pem: &[u8]) -> Result<RootCertStore, ClientError> {
        let source = match self {
            Self::System => return system(),
            Self::Pem(_) => "the certificate authorities".to_owned(),
            Self::File(path) => format!("certificate authorities in {}", path.display()),
        };
        let invalid = |why: String| ClientError::invalid_setting(format!("{source}: {why}"));
        let mut store = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(pem::text(pem).as_bytes()) {
            let certificate = certificate.map_err(|_| invalid(format!("the file {}", pem::BROKEN)))?;
            store.add(certificate).map_err(|error| invalid(error.to_string()))?;
        }
        if store.is_empty() {
            return Err(invalid(
                "contains no certificate; expected PEM, which begins with -----BEGIN CERTIFICATE-----".to_owned(),
            ));
        }
        Ok(store)
    }
}

fn system() -> Result<RootCertStore, ClientError> {
    let mut store = RootCertStore::empty();
    let found = rustls_native_certs::load_native_certs();
    // Skip unparsable certificates; the others are still valid.
    store.add_parsable_certificates(found.certs);
    if store.is_empty() {
        return Err(ClientError::invalid_setting(
            "this system has no certificate authorities: install its package ca-certificates, or name a file with those to trust",
        ));
    }
    Ok(store)
}

fn parse(name: &str) -> Result<ServerName<'static>, String> {
    ServerName::try_from(name.to_owned()).map_err(|_| format!("{name:?} is neither a host name nor an IP address"))
}

/// Rewrites a TLS handshake error to state its cause and the remedy.
fn explain(error: io::Error, host: &str) -> io::Error {
    let why = match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        None => return error,
        Some(Error::InvalidCertificate(fault)) => explain_certificate_fault(fault, host),
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            "the node doesn't use TLS; connect without --tls, --ca-file and QUORATE_CA_FILE, or set tls.certificate_file on the node"
                .to_owned()
        }
        Some(error) => format!("TLS: {error}"),
    };
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Explains why a node's certificate was refused, and what the user can do about it.
fn explain_certificate_fault(fault: &CertificateError, host: &str) -> String {
    let date = |time: &UnixTime| rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(time.as_secs()));

    match fault {
        // A bad signature means that the certificate comes from an authority that has the name of a trusted one, but
        // another key.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "this client doesn't trust its certificate; name the file of the authority that signed it with --ca-file, QUORATE_CA_FILE \
             or TlsSettings::ca_file"
                .to_owned()
        }
        CertificateError::NotValidForNameContext { presented, .. } if !presented.is_empty() => {
            // rustls formats the names as `DnsName("broker-1")` and `IpAddress(10.0.0.1)`.
            let name = |name: &String| match name.split_once('(') {
                Some((_, name)) => name.trim_matches([')', '"']).to_owned(),
                None => name.clone(),
            };
            let names = presented.iter().map(name).collect::<Vec<_>>().join(", ");
            format!("its certificate is for {names}, not for {host}; connect by one of those names, or give one with --server-name")
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            format!("its certificate isn't for {host}: it has no subjectAltName")
        }
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("its certificate expired on {}; the node needs a new one", date(not_after))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("its certificate is valid only from {}; check the clocks of this machine and of its issuer", date(not_before))
        }
        fault if format!("{fault:?}").contains("CaUsedAsEndEntity") => {
            "its certificate is that of an authority, not of a server; the node needs one with basicConstraints=CA:FALSE".to_owned()
        }
        fault => format!("its certificate can't be used: {fault}"),
    }
}
