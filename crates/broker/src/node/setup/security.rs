//! The steps of a node's start that concern certificates and tokens.

use std::sync::Arc;

use quorate_consensus::Env;
use quorate_storage::Storage;

use super::recovered_map;
use crate::access::tokens::Tokens;
use crate::control::membership::closing::AdminKey;
use crate::control::membership::credentials::{self, Credentials};
use crate::control::membership::identity::IdentityError;
use crate::control::membership::{authority, exposure, founders};
use crate::net::node_tls::{EncryptedEnv, NodeTls};
use crate::net::tls::ClientTls;
use crate::net::tls::clients::ClientAuthorities;
use crate::node::{Sockets, StartError};
use crate::platform::background::Background;
use crate::platform::settings::Settings;
use crate::session::broker::Broker;

/// The certificates and keys with which a node encrypts its connections and identifies its callers.
pub(super) struct Security {
    /// The configured certificate for clients. Without one, clients are shown the node's own certificate.
    pub(super) client_tls: Option<ClientTls>,
    authorities: Arc<ClientAuthorities>,
    /// Verifies tokens, if an identity provider is configured.
    pub(super) tokens: Option<Arc<Tokens>>,
    pub(super) node_tls: Arc<NodeTls>,
}

impl Security {
    /// Reads the files that the settings name.
    pub(super) fn load(config: &Settings) -> Result<Self, StartError> {
        let client_tls = ClientTls::load(config)?;
        let authorities = ClientAuthorities::load(config.tls.client_ca_file.clone())?;
        let tokens = config.jwt.clone().map(Tokens::new);
        let node_tls = Arc::new(NodeTls::new(Arc::clone(&authorities)));
        Ok(Self { client_tls, authorities, tokens, node_tls })
    }

    /// Returns an environment that connects to other nodes with TLS, and listeners that accept TLS. If `env` has no
    /// TLS, as in a simulation, the node's own certificate isn't used.
    pub(super) async fn secure(
        &self,
        env: Arc<dyn Env>,
        storage: &Storage,
        mut sockets: Sockets,
    ) -> Result<(Arc<dyn Env>, Sockets), StartError> {
        if let Some(tls) = &self.client_tls {
            sockets.client = tls.secure(sockets.client, Arc::clone(&self.authorities));
            sockets.kafka = sockets.kafka.map(|listener| tls.secure(listener, Arc::clone(&self.authorities)));
        }
        if !env.has_tls() {
            return Ok((env, sockets));
        }

        let node_tls = &self.node_tls;
        if let Some(own) = credentials::load(storage).await? {
            node_tls.use_credentials(&own).map_err(|error| IdentityError::Credentials(error.to_string()))?;
        }
        node_tls.follow(&recovered_map(storage).await?);

        sockets.peer = node_tls.secure(sockets.peer);
        if self.client_tls.is_none() {
            sockets.client = node_tls.secure_clients(sockets.client);
            sockets.kafka = sockets.kafka.map(|listener| node_tls.secure_clients(listener));
        }
        let env: Arc<dyn Env> = Arc::new(EncryptedEnv { inner: env, tls: Arc::clone(node_tls) });
        Ok((env, sockets))
    }

    /// Begins or resumes the bootstrap of a secured cluster, and returns its administrator's key. Any other node that
    /// may not run where it listens is refused here, before it has changed its data directory.
    pub(super) async fn begin_bootstrap(
        &self,
        env: &dyn Env,
        storage: &Storage,
        config: &Settings,
    ) -> Result<Option<AdminKey>, StartError> {
        let saved = recovered_map(storage).await?;
        let has_begun = storage.is_bootstrapping().await.map_err(IdentityError::Storage)?;
        let may_bootstrap = saved.version == 0 || (has_begun && !saved.access.certificates.required);
        let admin_key = if may_bootstrap { AdminKey::load(config, &saved)? } else { None };
        match &admin_key {
            Some(key) if env.has_tls() => founders::require_key(&self.node_tls, storage, &key.secret).await?,
            Some(_) => {}
            None => exposure::check(config, &saved)?,
        }

        storage.set_bootstrapping(admin_key.is_some()).await.map_err(IdentityError::Storage)?;
        Ok(admin_key)
    }

    /// Starts the tasks that keep the certificates and keys up to date.
    pub(super) async fn start_tasks(&self, tasks: &Background, broker: &Broker) -> Result<(), StartError> {
        let cluster = &broker.cluster;
        if let Some(tls) = &self.client_tls {
            tls.start_reloading(tasks);
        }
        Arc::clone(&self.authorities).start_reloading(tasks);

        if cluster.env.has_tls() {
            let own = credentials::load(&broker.storage).await?;
            let keeper = Credentials { cluster: Arc::clone(cluster), storage: broker.storage.clone(), own };
            tasks.spawn_once("node_certificate", keeper.run());
            tasks.behind(&cluster.gate).spawn("certificate_authority", Arc::clone(cluster), authority::run);
        }

        if let Some(tokens) = &self.tokens {
            tasks.spawn("token_key_reload", Arc::clone(tokens), Tokens::follow);
        }
        Ok(())
    }
}
