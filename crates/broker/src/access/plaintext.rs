//! The rules for clients on other machines: a secured cluster refuses their plaintext, and its metrics need a key.
//!
//! Both rules are enforced from feature level 7, so that an upgrade cuts nobody off midway. Until then, and in the mode
//! `observed`, the callers that break them are only recorded.

use std::net::IpAddr;

use quorate_model::access::{AccessMode, Permission};
use quorate_model::{ClusterMap, Reason};
use quorate_proto::v1;

use super::caller::{Caller, ClientTransport};
use super::control::{AccessControl, Ask};
use super::needs::{Needs, judge};
use crate::net::connections::{is_loopback, may_use_plaintext};
use crate::platform::error::ApiError;

/// The feature level from which a secured cluster enforces the rules.
const ENFORCED_LEVEL: u32 = 7;

/// Takes the place of the missing permission in the refusal of a plaintext caller.
const LACKS_TLS: &str = "TLS";

/// Takes the place of the resource's name in the record of a scraper that will be refused.
const METRICS_PATH: &str = "/metrics";

fn is_enforced(map: &ClusterMap) -> bool {
    map.access.mode == AccessMode::Closed && map.writable_level() >= ENFORCED_LEVEL
}

/// Whether a recorded refusal only announces that these rules will refuse its caller.
pub(crate) fn is_announcement(map: &ClusterMap, refusal: &v1::Refusal) -> bool {
    !is_enforced(map) && (refusal.permission == LACKS_TLS || refusal.name == METRICS_PATH)
}

impl AccessControl {
    /// Whether the cluster refuses every request of this caller, because it lacks TLS.
    pub(crate) fn refuses_plaintext(&self, map: &ClusterMap, caller: &Caller) -> bool {
        is_enforced(map) && self.is_exposed(caller)
    }

    /// Refuses and records a caller that needs TLS.
    pub(crate) fn check_plaintext(&self, map: &ClusterMap, caller: &Caller) -> Result<(), ApiError> {
        if !self.refuses_plaintext(map, caller) {
            return Ok(());
        }
        self.note_plaintext(map, caller, "");
        Err(tls_required(caller))
    }

    /// Records a plaintext caller that is still served, but will be refused.
    pub(crate) fn observe_plaintext(&self, map: &ClusterMap, caller: &Caller) {
        if map.access.mode != AccessMode::Open && !is_enforced(map) && self.is_exposed(caller) {
            self.note_plaintext(map, caller, "");
        }
    }

    /// Checks that a caller may read this node's metrics, which name all topics and subscriptions.
    pub(crate) async fn check_scraper(&self, caller: &Caller) -> Result<(), ApiError> {
        if is_loopback(caller.address) {
            return Ok(());
        }
        self.await_first_refresh().await;
        let map = self.cluster.map.current();
        let ask: Ask<'_> = &|needs| needs.cluster(Permission::ClusterGet);
        if is_enforced(&map) {
            return self.check(caller, ask, false).await;
        }
        if map.access.mode == AccessMode::Open {
            return Ok(());
        }

        if self.is_exposed(caller) {
            self.note_plaintext(&map, caller, METRICS_PATH);
        }
        if let Err(refusal) = judge(&map, caller, &Needs::of(&map, ask)) {
            let (name, permission, _) = refusal.facts();
            let name_and_lack = v1::Refusal { caller: name, permission, ..Default::default() };
            self.record(&map, caller, v1::Refusal { name: METRICS_PATH.to_owned(), ..name_and_lack });
        }
        Ok(())
    }

    /// Whether others on the network can read the caller's traffic.
    pub(crate) fn is_exposed(&self, caller: &Caller) -> bool {
        match caller.transport {
            ClientTransport::Private => false,
            // A simulated network has no TLS to ask for.
            ClientTransport::Plaintext => {
                self.cluster.env.has_tls() && !may_use_plaintext(caller.address, &self.trusted_proxies)
            }
            ClientTransport::PlaintextToGateway => true,
        }
    }

    fn note_plaintext(&self, map: &ClusterMap, caller: &Caller, resource: &str) {
        let refusal = v1::Refusal {
            caller: caller.identity(map).map(|identity| identity.to_string()).unwrap_or_default(),
            permission: LACKS_TLS.to_owned(),
            name: resource.to_owned(),
            ..Default::default()
        };
        self.record(map, caller, refusal);
    }

    fn record(&self, map: &ClusterMap, caller: &Caller, refusal: v1::Refusal) {
        self.cluster.metrics.access_refused(is_enforced(map));
        self.refusals.list_only(refusal, caller.address, self.cluster.env.wall_clock_ms());
    }
}

fn tls_required(caller: &Caller) -> ApiError {
    let text = if caller.transport == ClientTransport::PlaintextToGateway {
        "a secured cluster requires TLS, and this request reached its gateway in plaintext".to_owned()
    } else {
        let from = caller.address.as_ref().map(IpAddr::to_canonical).map(|address| format!(" from {address}"));
        format!("a secured cluster requires TLS, and this connection{} is plaintext", from.unwrap_or_default())
    };
    ApiError::new(Reason::TlsRequired, format!("{text}; connect with TLS and the certificate of the cluster's CA"))
}
