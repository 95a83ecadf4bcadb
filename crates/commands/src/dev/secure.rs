//! `quorate dev --secure`: access control with an administrator's key, and TLS with the cluster's own CA.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_client::{AccessMode, Grant, Reason, RetrySettings};
use tokio::time::{Instant, sleep};

use super::cluster::DevCluster;
use super::readiness::client_of;
use crate::context::{Context, Contexts, Tls};
use crate::directories;
use crate::failure::Failure;

/// Timeout for nodes to get their certificates, which usually takes a second or two.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Validity of the invitation for a joining node.
const INVITATION_TIME: Duration = Duration::from_secs(600);

/// Returns the path of the administrator's key, if the cluster in this directory has one.
pub(crate) fn key_file(directory: &Path) -> Option<PathBuf> {
    Some(directory.join("admin.key")).filter(|file| file.exists())
}

/// Creates an administrator, waits until all nodes have certificates, and sets the access mode to `closed`. It changes
/// nothing in a cluster that is closed already.
pub(crate) async fn close(cluster: &DevCluster) -> Result<(), Failure> {
    let client = || {
        let retry = RetrySettings { total: TIMEOUT, ..RetrySettings::default() };
        client_of(cluster).retry(retry).build()
    };

    if key_file(&cluster.directory).is_none() {
        let access = client()?.access();
        let key = access.create_key("admin").await?;
        let grant = |text: &str| text.to_owned();
        access.grant(Grant { caller: grant("key:admin"), role: grant("admin"), pattern: grant("*") }).await?;
        directories::replace_file(&cluster.directory.join("admin.key"), &format!("{}\n", key.secret))?;
    }

    // The first client was built before the key file existed, so build one that sends the key.
    let access = client()?.access();
    if access.who_am_i().await?.mode == Some(AccessMode::Closed) {
        return Ok(());
    }

    // The nodes get their certificates only once the mode has been `observed`.
    access.set_mode(AccessMode::Observed).await?;
    let deadline = Instant::now() + TIMEOUT;
    let authority = loop {
        let settings = access.get().await?;
        match settings.authority.filter(|_| settings.uncertified_nodes.is_empty()) {
            Some(authority) => break authority,
            None if Instant::now() >= deadline => {
                let nodes: Vec<String> = settings.uncertified_nodes.iter().map(ToString::to_string).collect();
                let text =
                    format!("these nodes have no certificate after {} s: {}", TIMEOUT.as_secs(), nodes.join(", "));
                return Err(Failure::new(text).advise("read their logs (`quorate dev status`)"));
            }
            None => sleep(POLL_INTERVAL).await,
        }
    };

    directories::replace_file(&ca_file(&cluster.directory), &authority)?;
    Ok(access.set_mode(AccessMode::Closed).await?)
}

/// Stores the cluster's addresses as a context, with its CA and key if it has them.
pub(crate) fn remember(cluster: &DevCluster, name: &str, contexts: &mut Contexts) {
    let ca_file = ca_file(&cluster.directory);
    let tls = ca_file.exists().then(|| Tls { ca_file: Some(ca_file), ..Tls::default() });
    let context = Context { servers: cluster.public_addresses(), key_file: key_file(&cluster.directory), tls };
    contexts.contexts.insert(name.to_owned(), context);
}

/// Creates an invitation for a new node, if the cluster requires one.
pub(crate) async fn invitation(cluster: &DevCluster) -> Result<Option<String>, Failure> {
    let client = client_of(cluster).build()?;
    match client.access().invite(INVITATION_TIME).await {
        Err(error) if error.is(Reason::InvitationNotNeeded) => Ok(None),
        invitation => Ok(Some(invitation?)),
    }
}

/// Returns the path of the CA certificate that clients of a closed cluster trust.
pub(crate) fn ca_file(directory: &Path) -> PathBuf {
    directory.join("ca.pem")
}
