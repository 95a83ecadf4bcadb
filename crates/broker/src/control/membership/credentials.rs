//! Manages the node's own certificate: requests it, saves it, and switches to a renewed one.

use std::sync::Arc;

use quorate_model::access::NodeCredentials;
use quorate_model::{CertificateCommand, ClusterMap, MetaCommand};
use quorate_storage::Storage;
use tracing::{info, warn};

use super::authority::{for_clients, new_key};
use super::ca_file;
use super::identity::IdentityError;
use super::tls_names;
use crate::platform::background::{Pauses, report};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{PEER_CALL_TIMEOUT, RETRY_PAUSE};
use crate::routing::cluster::Cluster;
use crate::routing::map::jittered;

/// The task that maintains the node's certificate.
pub(crate) struct Credentials {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) storage: Storage,
    /// The node's saved key and certificate, or `None` if it has no key yet.
    pub(crate) own: Option<NodeCredentials>,
}

/// Loads the node's saved key and certificate.
pub(crate) async fn load(storage: &Storage) -> Result<Option<NodeCredentials>, IdentityError> {
    let row = storage.load_credentials().await?;
    let credentials = row.map(|row| NodeCredentials::decode(&row)).transpose();
    credentials.map_err(|error| IdentityError::Credentials(error.to_string()))
}

impl Credentials {
    pub(crate) async fn run(mut self) {
        let mut maps = self.cluster.map.watch();
        let mut pauses = Pauses::new(RETRY_PAUSE);
        let mut written = Vec::new();
        loop {
            let map = Arc::clone(&maps.borrow_and_update());
            // The file precedes the node's certificate, so it exists once a new cluster serves clients.
            if let Some(authorities) = for_clients(&map.access.certificates).filter(|current| *current != written) {
                self.write_ca_file(&authorities);
                written = authorities;
            }

            let done = self.advance(&map).await;
            report("", &done);
            if done.is_ok() {
                pauses.reset();
            }
            let pause = pauses.next_pause();
            tokio::select! {
                changed = maps.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(jittered(pause)), if done.is_err() => {}
            }
        }
    }

    fn write_ca_file(&self, authorities: &[u8]) {
        let data_dir = &self.cluster.config.data_dir;
        if let Err(error) = ca_file::write(data_dir, authorities) {
            let file = data_dir.join(ca_file::NAME);
            warn!(%error, file = %file.display(), "the CA's certificate can't be written; `quorate access ca` prints it");
        }
    }

    /// Takes the next step: creates a key, requests a certificate, saves it, or reports that it is saved.
    async fn advance(&mut self, map: &ClusterMap) -> Result<(), ApiError> {
        let node = self.cluster.node;
        let certificates = &map.access.certificates;
        let is_wanted = !certificates.authority.is_empty();
        if !is_wanted || !map.nodes.contains_key(&node) {
            return Ok(());
        }

        let mut own = match &self.own {
            Some(own) => own.clone(),
            None => {
                let (key, public_key) = new_key().map_err(|error| ApiError::internal(error.to_string()))?;
                self.keep(NodeCredentials { key, public_key, ..NodeCredentials::default() }).await?
            }
        };

        // The names precede the request, so that clients never meet a first certificate that lacks them.
        if let Some(command) = tls_names::update(map, node, &self.cluster.config.tls_names) {
            return self.cluster.change(&command, Deadline::after(PEER_CALL_TIMEOUT)).await.map(drop);
        }

        let known = certificates.nodes.get(&node).filter(|known| known.public_key == own.public_key);
        let command = match known {
            None => CertificateCommand::Request { node, public_key: own.public_key },
            Some(known) if known.certificate.is_empty() => return Ok(()),
            Some(known) => {
                let trusted = certificates.trusted();
                if known.certificate != own.certificate || trusted != own.authority {
                    own.certificate.clone_from(&known.certificate);
                    own.authority.clone_from(&trusted);
                    self.keep(own).await?;
                    info!("new certificate: connections to other nodes that begin from now on are encrypted with it");
                }
                if !certificates.awaits(node) {
                    return Ok(());
                }
                CertificateCommand::Keep { node, certificate: known.certificate.clone(), trusted }
            }
        };
        let deadline = Deadline::after(PEER_CALL_TIMEOUT);
        self.cluster.change(&MetaCommand::Certificates(command), deadline).await.map(drop)
    }

    /// Installs the credentials, and saves them.
    async fn keep(&mut self, own: NodeCredentials) -> Result<NodeCredentials, ApiError> {
        let failed = |error: &dyn std::fmt::Display| ApiError::internal(format!("the node's certificate: {error}"));
        // Install before saving, so that the next start never finds unusable credentials.
        self.cluster.node_tls.use_credentials(&own).map_err(|error| failed(&error))?;
        self.storage.save_credentials(own.encode()).await.map_err(|error| failed(&error))?;
        self.own = Some(own.clone());
        Ok(own)
    }
}
