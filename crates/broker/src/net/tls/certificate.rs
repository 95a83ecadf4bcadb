//! [`Certificate`]: loads, validates and reloads the server certificate for clients.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::RwLock;
use quorate_model::pem;
use quorate_model::period::rfc3339_seconds;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs};
use tokio_rustls::rustls::pki_types::pem::{Error as PemError, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{CertificateError as Fault, CipherSuite, Error, RootCertStore};
use tracing::{info, warn};

use crate::platform::background::{Background, Wake};
use crate::platform::settings::{Settings, TlsFiles};

/// How often the files are polled for changes. A file watcher would miss the symlink swaps that Kubernetes uses.
const RELOAD_PERIOD: Duration = Duration::from_secs(5);

/// Wakes the reloading tasks of all nodes in this process.
static RELOAD_REQUESTS: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

/// Makes the nodes of this process read their certificates and authorities now, instead of at the next poll.
pub fn reload_certificates() {
    RELOAD_REQUESTS.send_replace(());
}

const CERTIFICATE: &str = "tls.certificate_file";
const KEY: &str = "tls.key_file";

/// Problem of a certificate or its key. Names the setting and the file, and never shows what a key file contains.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{setting}: {}: {why}", file.display())]
pub struct CertificateError {
    setting: &'static str,
    file: PathBuf,
    why: String,
}

impl CertificateError {
    /// Appends the consequence of the problem.
    pub(super) fn adding(self, consequence: &str) -> Self {
        Self { why: format!("{}; {consequence}", self.why), ..self }
    }
}

/// The server certificate for clients. It is reloaded when its files change, without a restart.
pub(crate) struct Certificate {
    files: TlsFiles,
    /// The hosts that clients connect to.
    hosts: Vec<String>,
    /// The certificate that clients are shown, and its key.
    shown: RwLock<Arc<CertifiedKey>>,
    /// The failures of the last two reloads.
    failures: RwLock<[Option<CertificateError>; 2]>,
}

impl Certificate {
    /// Reads the files; `None` if TLS isn't configured.
    pub(crate) fn load(config: &Settings) -> Result<Option<Self>, CertificateError> {
        let Some(files) = config.tls.files.clone() else { return Ok(None) };
        let address = config.node.client_address.as_ref().unwrap_or(&config.listen.client);
        let kafka_address = config.node.kafka_address.as_ref().or(config.listen.kafka.as_ref());
        let host = |address: &String| {
            address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host).trim_matches(['[', ']']).to_owned()
        };
        Self::from_files(files, [address].into_iter().chain(kafka_address).map(host).collect()).map(Some)
    }

    /// Reads the files of a certificate that should cover `hosts`.
    pub(crate) fn from_files(files: TlsFiles, hosts: Vec<String>) -> Result<Self, CertificateError> {
        let shown = RwLock::new(Arc::new(read(&files)?));
        Ok(Self { files, hosts, shown, failures: RwLock::default() })
    }

    /// Reloads the certificate whenever its files change, and warns if clients would refuse it.
    pub(super) fn start_reloading(self: Arc<Self>, tasks: &Background) {
        let file = Some(self.files.certificate.clone());
        let reload = move || {
            let reloaded = self.reload();
            let mut failures = self.failures.write();
            *failures = [failures[1].take(), reloaded.clone().err()];
            reloaded
        };
        let reloader = Reloader { file, changed: "new certificate for clients in use", reload: Arc::new(reload) };
        reloader.start(tasks, "certificate_reload");
    }

    /// Why clients would refuse the certificate, or why its files have been unusable twice in a row.
    pub(crate) fn problem(&self) -> Option<CertificateError> {
        let [earlier, last] = self.failures.read().clone();
        self.complaint().or(earlier.and(last))
    }

    /// When the certificate in use expires, in ms since 1970.
    pub(crate) fn expires_ms(&self) -> Option<u64> {
        let shown = self.shown();
        let (_, parsed) = x509_parser::parse_x509_certificate(shown.end_entity_cert().ok()?).ok()?;
        u64::try_from(parsed.validity().not_after.timestamp()).ok()?.checked_mul(1_000)
    }

    /// Reloads the files if they have changed, and returns whether they had.
    fn reload(&self) -> Result<bool, CertificateError> {
        let keeps = |error: CertificateError| error.adding("clients are still shown the earlier certificate");
        let newest = read(&self.files).map_err(keeps)?;
        let shown = self.shown();
        if newest.cert == shown.cert {
            return self.complaint().map_or(Ok(false), Err);
        }
        match date_problem(&newest).filter(|_| date_problem(&shown).is_none()) {
            Some(why) => Err(keeps(self.faulty(why))),
            None => {
                *self.shown.write() = Arc::new(newest);
                Ok(true)
            }
        }
    }

    /// Reason why clients would refuse the certificate in use.
    pub(crate) fn complaint(&self) -> Option<CertificateError> {
        let shown = self.shown();
        let why = date_problem(&shown).or_else(|| authority_problem(&shown)).or_else(|| self.host_problem(&shown));
        why.map(|why| self.faulty(why))
    }

    /// Describes the problem if the certificate lacks one of the hosts that clients connect to.
    fn host_problem(&self, key: &CertifiedKey) -> Option<String> {
        let certificate = ParsedCertificate::try_from(key.end_entity_cert().ok()?).ok()?;
        let is_missing = |host: &&String| {
            ServerName::try_from(host.as_str()).is_ok_and(|name| verify_server_name(&certificate, &name).is_err())
        };
        let host = self.hosts.iter().find(is_missing)?;
        Some(format!("isn't for {host}, where clients connect to; add that as a subjectAltName"))
    }

    fn faulty(&self, why: String) -> CertificateError {
        wrong(CERTIFICATE, &self.files.certificate, why)
    }

    fn shown(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.shown.read())
    }
}

impl fmt::Debug for Certificate {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Certificate").field("files", &self.files).finish_non_exhaustive()
    }
}

impl ResolvesServerCert for Certificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.shown())
    }
}

/// Reads a file again periodically, and on request. It warns once of each lasting problem.
#[derive(Clone)]
pub(super) struct Reloader {
    /// `None`: no file is configured, so the task ends at once.
    pub(super) file: Option<PathBuf>,
    /// The log line for a file that has changed.
    pub(super) changed: &'static str,
    /// Reads the file, and returns whether it has changed.
    pub(super) reload: Arc<dyn Fn() -> Result<bool, CertificateError> + Send + Sync>,
}

/// The problem of the last reload, and the last one that was logged.
#[derive(Default)]
struct ReloadProblems {
    found: Option<String>,
    logged: Option<String>,
}

impl Reloader {
    pub(super) fn start(self, tasks: &Background, name: &'static str) {
        tasks.follow(name, RELOAD_REQUESTS.subscribe(), self, |reloader, problems| {
            Box::pin(Self::pass(reloader, problems))
        });
    }

    async fn pass(&self, problems: &mut ReloadProblems) -> Wake {
        let Some(file) = &self.file else { return Wake::Never };
        let reloader = self.clone();
        // File reads can block on a network file system.
        let problem = match tokio::task::spawn_blocking(move || (reloader.reload)()).await {
            Ok(Ok(true)) => {
                info!(file = %file.display(), "{}", self.changed);
                None
            }
            Ok(Ok(false)) => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(error) => Some(error.to_string()),
        };

        // Warn only if a problem is seen twice: files that are being replaced may briefly be missing or mismatched.
        if problem == problems.found && problem != problems.logged {
            problem.iter().for_each(|problem| warn!("{problem}"));
            problems.logged.clone_from(&problem);
        }
        problems.found = problem;
        Wake::OnChangeOrAt(Instant::now() + RELOAD_PERIOD)
    }
}

/// The default algorithms, with the fastest cipher first.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

pub(super) fn wrong(setting: &'static str, file: &Path, why: String) -> CertificateError {
    CertificateError { setting, file: file.to_owned(), why }
}

/// Reads the certificate chain and its key, and checks that they match.
fn read(files: &TlsFiles) -> Result<CertifiedKey, CertificateError> {
    let text = |setting, file: &Path| match std::fs::read(file) {
        Ok(bytes) => Ok(pem::text(&bytes)),
        Err(error) => Err(wrong(setting, file, format!("can't be read: {error}"))),
    };
    let certificate = text(CERTIFICATE, &files.certificate)?;
    let key = text(KEY, &files.key)?;

    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificate.as_bytes()).collect();
    let chain = chain.map_err(|_| wrong(CERTIFICATE, &files.certificate, pem::BROKEN.to_owned()))?;
    if chain.is_empty() {
        let why = "contains no certificate; expected PEM, which begins with -----BEGIN CERTIFICATE-----";
        return Err(wrong(CERTIFICATE, &files.certificate, why.to_owned()));
    }

    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|error| {
        let why = match error {
            PemError::NoItemsFound => {
                "contains no private key, or one with a password; remove that with `openssl pkey -in OLD -out NEW`"
            }
            _ => pem::BROKEN,
        };
        wrong(KEY, &files.key, why.to_owned())
    })?;

    CertifiedKey::from_der(chain, key, &provider()).map_err(|error| match error {
        Error::InconsistentKeys(_) => {
            wrong(KEY, &files.key, format!("isn't the key of the certificate in {}", files.certificate.display()))
        }
        Error::InvalidCertificate(fault) => {
            let why = if format!("{fault:?}").contains("UnsupportedCertVersion") {
                "is an X.509 version 1 certificate, which has no host names; sign it again with a subjectAltName"
                    .to_owned()
            } else {
                format!("is damaged: {fault}")
            };
            wrong(CERTIFICATE, &files.certificate, why)
        }
        error => wrong(KEY, &files.key, error.to_string()),
    })
}

/// Why the certificate isn't valid now, if it has expired or isn't valid yet.
fn date_problem(key: &CertifiedKey) -> Option<String> {
    let date = |time: UnixTime| rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(time.as_secs()));
    match verify(key) {
        Err(Error::InvalidCertificate(Fault::ExpiredContext { not_after, .. })) => {
            Some(format!("expired on {}; clients need a new one", date(not_after)))
        }
        Err(Error::InvalidCertificate(Fault::NotValidYetContext { not_before, .. })) => {
            Some(format!("is valid only from {}; check the clock of this machine", date(not_before)))
        }
        _ => None,
    }
}

/// Checks dates and purpose, as clients do first. The root store is empty, so the final issuer check always fails.
fn verify(key: &CertifiedKey) -> Result<(), Error> {
    let certificate = ParsedCertificate::try_from(key.end_entity_cert()?)?;
    let no_roots = RootCertStore::empty();
    let algorithms = provider().signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&certificate, &no_roots, &[], UnixTime::now(), algorithms)
}

/// Describes the problem if the certificate is that of a certificate authority.
fn authority_problem(key: &CertifiedKey) -> Option<String> {
    let is_that = |error: &Error| error.to_string().contains("CaUsedAsEndEntity");
    let why = "is that of an authority, which many clients refuse; make one with basicConstraints=CA:FALSE";
    verify(key).err().filter(is_that).map(|_| why.to_owned())
}
