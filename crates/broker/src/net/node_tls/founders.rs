//! TLS between the initial voters of a secured cluster, the *founders*, while some lack a certificate of the cluster.

use std::io;
use std::sync::Arc;

use tokio_rustls::rustls::server::{ClientHello, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{CertificateError, Error};

use super::tls_error;

/// The name in the certificates of all founders.
pub(crate) const ANY_FOUNDER: &str = "founders.quorate.internal";

/// Chooses a node's certificate by the name that the caller asks for. A founder that doesn't know the cluster's
/// authority yet can thus reach one that does.
#[derive(Debug)]
pub(super) struct ByName {
    pub(super) own: Option<Arc<CertifiedKey>>,
    pub(super) founder: Option<Arc<CertifiedKey>>,
}

impl ResolvesServerCert for ByName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        match &self.founder {
            Some(founder) if hello.server_name() == Some(ANY_FOUNDER) => Some(Arc::clone(founder)),
            _ => self.own.clone(),
        }
    }
}

/// Why a founder's handshake with another node has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mismatch {
    /// The other node has derived its authority from another key.
    OtherKey,
    /// The other node has presented a certificate of a cluster, because it no longer has a founder's.
    Finished,
    /// The other node doesn't speak TLS, or the connection has broken.
    NoTls,
}

impl Mismatch {
    pub(super) fn of(error: &io::Error) -> Self {
        match tls_error(error) {
            Some(Error::InvalidCertificate(CertificateError::BadSignature)) => Self::OtherKey,
            Some(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => Self::Finished,
            _ => Self::NoTls,
        }
    }

    pub(super) fn explanation(self) -> &'static str {
        match self {
            Self::OtherKey => {
                "it has another key in cluster.admin_key_file. Give all nodes in cluster.voters the same key, and \
                 restart those whose key you have changed"
            }
            Self::Finished => "it already belongs to a cluster",
            Self::NoTls => "check that all nodes in cluster.voters have cluster.admin_key_file and the same version",
        }
    }
}
