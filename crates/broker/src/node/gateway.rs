//! TLS for the listener of a gateway process, which has no broker.

use std::sync::Arc;

use quorate_consensus::Listener;
use tokio_util::sync::CancellationToken;

use super::StartError;
use crate::net::tls::clients::ClientAuthorities;
use crate::net::tls::{Certificate, ClientTls};
use crate::platform::background::Background;
use crate::platform::failure::FailureSignal;
use crate::platform::metrics::Metrics;
use crate::platform::settings::TlsFiles;

/// Makes a listener accept TLS beside plaintext. Until `stop`, the certificate is reloaded when its files change.
///
/// # Errors
/// If the files can't be used.
pub fn secure_gateway(listener: Listener, files: TlsFiles, stop: CancellationToken) -> Result<Listener, StartError> {
    // A gateway doesn't know the names under which its clients reach it, so the certificate isn't checked for any.
    let tls = ClientTls { certificate: Arc::new(Certificate::from_files(files, Vec::new())?) };
    tls.start_reloading(&Background::new(Metrics::new()?.tasks.clone(), FailureSignal::new(), stop));
    Ok(tls.secure(listener, ClientAuthorities::load(None)?))
}
