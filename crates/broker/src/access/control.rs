//! [`AccessControl`]: checks callers against the keys and grants of the cluster map, and holds this node's quotas.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use quorate_consensus::Permit;
use quorate_model::access::AccessMode;
use quorate_model::{ClusterMap, Reason};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::activity::ActivityLog;
use super::caller::FairnessKey;
use super::fairness::{Fairness, InFlight};
use super::needs::{Needs, Refusal, judge};
use super::quotas::{Charges, Quotas};
use super::refusals::Refusals;
use super::windows::Windows;
use crate::access::caller::Caller;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{ACCESS_REFRESH_PAUSE, PEER_CALL_TIMEOUT};
use crate::platform::settings::Settings;
use crate::platform::settings::push_policy::Network;
use crate::routing::cluster::Cluster;

/// Lists the permissions that an operation needs. It is called again when a newer cluster map arrives.
pub(crate) type Ask<'a> = &'a (dyn Fn(&mut Needs<'_>) + Sync);

/// This node's state for access control: its recent refusals, the use of quotas and limits, and when it last refreshed
/// its keys and grants.
pub(crate) struct AccessControl {
    pub(super) cluster: Arc<Cluster>,
    /// The setting `tls.trusted_proxies`.
    pub(super) trusted_proxies: Vec<Network>,
    /// The setting `cluster.insecure`.
    is_insecure: bool,
    pub(crate) refusals: Refusals,
    pub(crate) activity: ActivityLog,
    pub(crate) quotas: Quotas,
    fairness: Arc<Fairness>,
    pub(crate) windows: Windows,
    refreshes: Mutex<Refreshes>,
    /// Whether this node has refreshed its keys and grants since it started.
    is_up_to_date: AtomicBool,
}

/// Timing of this node's refreshes of keys and grants.
#[derive(Default)]
struct Refreshes {
    /// Start of the last refresh.
    started: Option<Instant>,
    /// Start of the last refresh that finished or timed out.
    finished: Option<Instant>,
}

impl AccessControl {
    pub(crate) fn new(cluster: Arc<Cluster>, settings: &Settings) -> Self {
        let limits = &settings.limits;
        Self {
            cluster,
            trusted_proxies: settings.tls.trusted_proxies.clone(),
            is_insecure: settings.cluster.insecure,
            refusals: Refusals::default(),
            activity: ActivityLog::default(),
            quotas: Quotas::default(),
            fairness: Fairness::new(limits.in_flight_bytes, limits.in_flight_requests),
            windows: Windows::default(),
            refreshes: Mutex::default(),
            is_up_to_date: AtomicBool::default(),
        }
    }

    /// Checks that a caller is known and has the permissions. An open cluster checks nothing; an observed one only
    /// records what a closed one would refuse. `is_newest`: this node's map is known to be the newest.
    pub(crate) async fn check(&self, caller: &Caller, ask: Ask<'_>, is_newest: bool) -> Result<(), ApiError> {
        self.await_first_refresh().await;
        let map = self.cluster.map.current();
        if map.access.mode == AccessMode::Open || caller.is_system {
            return Ok(());
        }
        self.check_plaintext(&map, caller)?;
        let Err(mut refusal) = judge(&map, caller, &Needs::of(&map, ask)) else { return Ok(()) };
        let is_enforced = map.access.mode == AccessMode::Closed;
        if is_enforced && !is_newest && refusal.may_be_outdated() {
            // Another node may have just created the key or grant.
            self.refresh().await;
            let map = self.cluster.map.current();
            match judge(&map, caller, &Needs::of(&map, ask)) {
                Ok(()) => return Ok(()),
                Err(newer) => refusal = newer,
            }
        }
        self.note(&refusal, caller, is_enforced);
        if is_enforced { Err(refusal.into()) } else { Ok(()) }
    }

    /// Refuses other machines that reach an unsecured cluster through a gateway. Without `cluster.insecure`, such a
    /// cluster listens only on loopback, and a gateway beside it must not expose it either.
    pub(crate) fn check_gateway(&self, map: &ClusterMap, caller: &Caller) -> Result<(), ApiError> {
        // A node that has no cluster yet doesn't know the mode.
        let is_unsecured = map.id.is_some() && map.access.mode != AccessMode::Closed;
        if caller.is_behind_gateway && is_unsecured && !self.is_insecure {
            let text = "the cluster isn't secured, so its gateway serves no other machine; secure the cluster, or set \
                        cluster.insecure on its nodes";
            return Err(ApiError::new(Reason::PermissionDenied, text));
        }
        Ok(())
    }

    /// Reserves memory for a published batch until its reply, within the caller's fair share.
    pub(crate) fn admit(&self, fairness_key: &FairnessKey, bytes: usize) -> Result<(InFlight, Permit), ApiError> {
        Ok((self.fair_share(fairness_key, bytes)?, self.cluster.admission.admit(bytes)?))
    }

    /// Counts a request against the caller's fair part of the node's limits on bytes and requests in flight.
    pub(crate) fn fair_share(&self, fairness_key: &FairnessKey, bytes: usize) -> Result<InFlight, ApiError> {
        self.fairness.admit(fairness_key, bytes).map_err(|overload| {
            if let FairnessKey::Named(caller) = fairness_key {
                self.cluster.caller_limits.note_reached(&caller.to_string(), &overload.setting);
            }
            ApiError::over_fair_share(overload)
        })
    }

    /// Checks the quotas for messages to several topics, each given with its size.
    pub(crate) fn publishing<'a>(
        &self,
        caller: &Caller,
        messages: impl Iterator<Item = (&'a str, usize)>,
    ) -> Result<Charges, ApiError> {
        self.quotas.publishing(&self.cluster.map.current(), caller, messages)
    }

    /// Records and counts a refusal.
    pub(crate) fn note(&self, refusal: &Refusal, caller: &Caller, is_enforced: bool) {
        self.cluster.metrics.access_refused(is_enforced);
        self.refusals.note(refusal, caller.address, self.cluster.env.wall_clock_ms());
    }

    /// After a start, waits briefly for the newest cluster map: the cluster may have been closed, or a key revoked,
    /// while the node was down.
    pub(crate) async fn await_first_refresh(&self) {
        if self.is_up_to_date.load(Ordering::Relaxed) {
            return;
        }
        if self.cluster.map.current().id.is_some() {
            self.refresh().await;
        }
        self.is_up_to_date.store(true, Ordering::Relaxed);
    }

    /// Waits for a cluster map that is newer than this call. Concurrent calls share one refresh, and refreshes are
    /// spaced out, so that unknown callers can't overload the leader of the metadata group.
    pub(crate) fn refresh(&self) -> BoxFuture<'_, ()> {
        // Boxed: every operation may refresh, and their futures would be too deep for the compiler.
        Box::pin(async {
            let called = Instant::now();
            let mut refreshes = self.refreshes.lock().await;
            if refreshes.finished.is_some_and(|began| began >= called) {
                return;
            }
            if let Some(last) = refreshes.started {
                tokio::time::sleep_until(last + ACCESS_REFRESH_PAUSE).await;
            }
            let began = Instant::now();
            refreshes.started = Some(began);
            self.cluster.newest_map(Deadline::of_request_or(PEER_CALL_TIMEOUT)).await;
            refreshes.finished = Some(began);
        })
    }
}
