//! Whether the node should get requests: it is registered, has a cluster map, has opened its gate and its groups,
//! reaches a majority of the metadata group, has a working disk, and isn't shutting down.

use std::convert::Infallible;
use std::sync::Arc;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::platform::gate::Gate;

/// The gRPC health service name for readiness. The names of the client services report the same status.
pub const READY_SERVICE: &str = "quorate.ready";

/// The gRPC health service name for liveness.
pub const LIVE_SERVICE: &str = "";

/// The conditions for readiness, updated by the tasks that establish them.
#[derive(Clone)]
pub struct Readiness {
    progress: Arc<watch::Sender<Progress>>,
    gate: Gate,
    draining: CancellationToken,
}

#[derive(Clone, Copy, Default)]
struct Progress {
    /// Version of the first map that includes this node's current registration.
    registered: Option<u64>,
    /// Version of the map that the local groups were last reconciled with.
    reconciled: u64,
    /// Whether the node hears from less than a majority of the metadata group.
    lacks_majority: bool,
    has_slow_disk: bool,
    /// Whether the node's map is that of an older version, whose feature level has yet to be raised.
    awaits_raise: bool,
}

impl Readiness {
    pub(crate) fn new(gate: Gate, draining: CancellationToken) -> Self {
        Self { progress: Arc::new(watch::Sender::new(Progress::default())), gate, draining }
    }

    /// Records that the node is registered as of this map version.
    pub(crate) fn registered(&self, version: u64) {
        self.progress.send_modify(|progress| progress.registered = Some(version));
    }

    /// Whether the node registered at or before this map version.
    pub(crate) fn is_registered_before(&self, version: u64) -> bool {
        self.progress.borrow().registered.is_some_and(|registered| registered <= version)
    }

    /// Records that the local groups match this map version.
    pub(crate) fn reconciled(&self, version: u64) {
        self.progress.send_modify(|progress| progress.reconciled = version);
    }

    /// Records whether a majority of the metadata group has been unreachable for a while.
    pub(crate) fn lacks_majority(&self, lacks: bool) {
        self.progress.send_if_modified(|progress| std::mem::replace(&mut progress.lacks_majority, lacks) != lacks);
    }

    /// Records whether the disk is too slow for the node to lead.
    pub(crate) fn has_slow_disk(&self, is_slow: bool) {
        self.progress.send_if_modified(|progress| std::mem::replace(&mut progress.has_slow_disk, is_slow) != is_slow);
    }

    /// Records whether the node waits for the raise of an older cluster's feature level.
    pub(crate) fn awaits_raise(&self, awaits: bool) {
        self.progress.send_if_modified(|progress| std::mem::replace(&mut progress.awaits_raise, awaits) != awaits);
    }

    /// Why the node isn't ready; `None` if it is.
    pub fn missing(&self) -> Option<&'static str> {
        let Progress { registered, reconciled, lacks_majority, has_slow_disk, awaits_raise } = *self.progress.borrow();
        match registered {
            _ if self.draining.is_cancelled() => Some("draining"),
            _ if has_slow_disk => Some("the disk hangs, or is far slower than those of most nodes"),
            _ if awaits_raise => Some("the cluster's feature level is too low: not enough nodes are upgraded yet"),
            None => Some("not registered in the cluster yet"),
            Some(_) if !self.gate.is_open() => Some("not all initial voters have registered yet"),
            // A restarted node begins with its saved map, whose groups may be long out of date.
            Some(version) if reconciled < version => Some("groups not opened yet"),
            Some(_) if lacks_majority => Some("no majority of the metadata group can be reached"),
            Some(_) => None,
        }
    }

    /// Keeps the gRPC health status of `services` in step with readiness. Once the node drains, marks them and
    /// `process` as not serving. Never returns.
    pub async fn report(
        self,
        reporter: HealthReporter,
        services: Vec<&'static str>,
        process: Vec<&'static str>,
    ) -> Infallible {
        let mut progress = self.progress.subscribe();
        loop {
            self.tell(&reporter, &services).await;
            if self.draining.run_until_cancelled(progress.changed()).await.is_none_or(|changed| changed.is_err()) {
                break;
            }
        }
        self.tell(&reporter, &[services, process].concat()).await;
        std::future::pending().await
    }

    /// Sets the gRPC health status of `services` to the current readiness.
    pub async fn tell(&self, reporter: &HealthReporter, services: &[&str]) {
        let status = if self.missing().is_none() { ServingStatus::Serving } else { ServingStatus::NotServing };
        for service in services {
            reporter.set_service_status(service, status).await;
        }
    }
}
