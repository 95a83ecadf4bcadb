//! Client certificates: the trusted authorities, and the caller that a certificate names.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::RwLock;
use quorate_model::access::CallerName;
use quorate_model::pem;
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{ResolvesServerCert, WebPkiClientVerifier};
use tokio_rustls::rustls::{RootCertStore, ServerConfig};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

use super::certificate::{CertificateError, Reloader, provider, wrong};
use super::{CLIENT_PROTOCOLS, acceptor};
use crate::platform::background::Background;

const AUTHORITIES: &str = "tls.client_ca_file";

/// The CAs of client certificates. They are reloaded when their file changes.
pub(crate) struct ClientAuthorities {
    /// The file with the authorities' certificates. Without one, clients aren't asked for a certificate.
    file: Option<PathBuf>,
    /// The content of the file, and the verifier that was built from it.
    current: RwLock<(Vec<u8>, Arc<dyn ClientCertVerifier>)>,
}

impl ClientAuthorities {
    /// Reads the file, if there is one.
    pub(crate) fn load(file: Option<PathBuf>) -> Result<Arc<Self>, CertificateError> {
        let authorities = Self { file, current: RwLock::new((Vec::new(), WebPkiClientVerifier::no_client_auth())) };
        authorities.reload()?;
        Ok(Arc::new(authorities))
    }

    /// Builds the TLS acceptor for one connection. A shared acceptor couldn't follow the file, because a verifier's
    /// list of CA names is fixed.
    pub(crate) fn acceptor(&self, certificate: Arc<dyn ResolvesServerCert>) -> io::Result<TlsAcceptor> {
        let verifier = Arc::clone(&self.current.read().1);
        let config = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let config = config.map_err(io::Error::other)?.with_client_cert_verifier(verifier);
        Ok(acceptor(config.with_cert_resolver(certificate), CLIENT_PROTOCOLS))
    }

    /// Reloads the file whenever it changes, for as long as the node runs.
    pub(crate) fn start_reloading(self: Arc<Self>, tasks: &Background) {
        let file = self.file.clone();
        let reload = move || self.reload().map_err(|error| error.adding("the earlier authorities stay in use"));
        let changed = "new authorities for client certificates in use";
        Reloader { file, changed, reload: Arc::new(reload) }.start(tasks, "client_authority_reload");
    }

    /// Reloads the file if it has changed, and returns whether it had.
    fn reload(&self) -> Result<bool, CertificateError> {
        let Some(file) = &self.file else { return Ok(false) };
        let bytes = std::fs::read(file).map_err(|error| wrong(AUTHORITIES, file, format!("can't be read: {error}")))?;
        let verifier = verifier(file, &bytes)?;
        let mut current = self.current.write();
        let has_changed = current.0 != bytes;
        *current = (bytes, verifier);
        Ok(has_changed)
    }
}

/// Builds the verifier of client certificates. Clients without one are still accepted: they may have a key or a token.
fn verifier(file: &Path, bytes: &[u8]) -> Result<Arc<dyn ClientCertVerifier>, CertificateError> {
    let failed = |why: String| wrong(AUTHORITIES, file, why);
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem::text(bytes).as_bytes()) {
        let certificate = certificate.map_err(|_| failed(pem::BROKEN.to_owned()))?;
        roots.add(certificate).map_err(|error| failed(error.to_string()))?;
    }
    if roots.is_empty() {
        let why = "contains no certificate; expected PEM, which begins with -----BEGIN CERTIFICATE-----";
        return Err(failed(why.to_owned()));
    }
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider()).allow_unauthenticated();
    verifier.build().map_err(|error| failed(error.to_string()))
}

/// The caller that a client certificate names.
pub(crate) struct CertificateHolder {
    pub(crate) name: CallerName,
    /// When the certificate expires, or `None` if that is too far in the future for this machine's clock.
    pub(crate) expires: Option<Instant>,
}

impl CertificateHolder {
    /// Parses a certificate; `None` if it has no usable name.
    pub(crate) fn of(certificate: &[u8]) -> Option<Self> {
        let (_, parsed) = parse_x509_certificate(certificate).ok()?;
        let not_after = u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or_default();
        let not_after = SystemTime::UNIX_EPOCH + Duration::from_secs(not_after);
        let remaining = not_after.duration_since(SystemTime::now()).unwrap_or_default();
        Some(Self { name: name(&parsed)?, expires: Instant::now().checked_add(remaining) })
    }
}

/// Returns the only URI, such as a SPIFFE id, or else the only host name. The subject doesn't count, because
/// authorities don't check it.
fn name(parsed: &X509Certificate<'_>) -> Option<CallerName> {
    let names = &parsed.subject_alternative_name().ok()??.value.general_names;
    let uris: Vec<&str> =
        names.iter().filter_map(|it| if let GeneralName::URI(uri) = it { Some(*uri) } else { None }).collect();
    let hosts: Vec<&str> =
        names.iter().filter_map(|it| if let GeneralName::DNSName(host) = it { Some(*host) } else { None }).collect();
    match (uris.as_slice(), hosts.as_slice()) {
        ([name], _) | ([], [name]) => CallerName::parse(name).ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, SanType};
    use tokio_rustls::rustls::pki_types::UnixTime;

    use super::*;

    /// Returns a CA in PEM format, and a client certificate that it has signed.
    fn authority(name: &str) -> (String, CertificateDer<'static>) {
        let mut params = CertificateParams::default();
        let key = KeyPair::generate().unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let pem = params.self_signed(&key).unwrap().pem();
        let client = CertificateParams::new(["billing.corp".to_owned()]).unwrap();
        (pem, client.signed_by(&KeyPair::generate().unwrap(), &Issuer::new(params, key)).unwrap().der().clone())
    }

    #[test]
    fn client_authorities_are_reloaded_from_a_changed_file_and_kept_if_it_is_unusable() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("bundle.pem");
        let old = authority("old");
        let new = authority("new");
        std::fs::write(&file, &old.0).unwrap();
        let authorities = ClientAuthorities::load(Some(file.clone())).unwrap();
        for (text, reloaded, trusted) in [
            (old.0.clone(), Some(false), [true, false]),
            (format!("{}{}", old.0, new.0), Some(true), [true, true]),
            (String::new(), None, [true, true]),
            (new.0[..100].to_owned(), None, [true, true]),
            (new.0.clone(), Some(true), [false, true]),
        ] {
            std::fs::write(&file, text).unwrap();
            assert_eq!(authorities.reload().ok(), reloaded);
            let verifier = Arc::clone(&authorities.current.read().1);
            let is_trusted = |client| verifier.verify_client_cert(client, &[], UnixTime::now()).is_ok();
            assert_eq!([&old.1, &new.1].map(is_trusted), trusted);
        }
    }

    #[test]
    fn the_caller_name_is_the_only_uri_or_else_the_only_host_name() {
        let named = |uris: &[&str], hosts: &[&str]| {
            let hosts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
            let mut params = CertificateParams::new(hosts).unwrap();
            params.subject_alt_names.extend(uris.iter().map(|uri| SanType::URI((*uri).try_into().unwrap())));
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            CertificateHolder::of(certificate.der()).map(|holder| holder.name.to_string())
        };
        assert_eq!(named(&["spiffe://corp/billing"], &["a.corp", "b.corp"]).unwrap(), "spiffe://corp/billing");
        assert_eq!(named(&[], &["billing.corp"]).unwrap(), "billing.corp");
        assert_eq!(named(&["spiffe://corp/a", "spiffe://corp/b"], &["billing.corp"]), None);
        assert_eq!(named(&[], &["a.corp", "b.corp"]), None);
        assert_eq!(named(&[], &[]), None);
        assert!(CertificateHolder::of(b"no certificate").is_none());
    }
}
