//! The gRPC health service, for load balancers, supervisors and clients.
//!
//! tonic-health keeps the statuses, but its `Watch` is replaced here. tonic's version fails for an unknown service,
//! where the specification requires a status, and it never ends, so each watcher would delay a shutdown.

use futures::future::ready;
use futures::stream::{self, BoxStream, StreamExt};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_health::server::{HealthReporter, HealthService};

/// Serves the statuses of a reporter, until the node drains.
pub(super) struct HealthChecks {
    statuses: HealthService,
    draining: CancellationToken,
}

impl HealthChecks {
    /// Creates the service. Every service name must have its first status in `reporter` by now, because a watcher of an
    /// unknown name never learns of a later one.
    pub(super) fn new(reporter: &HealthReporter, draining: CancellationToken) -> Self {
        Self { statuses: HealthService::from_health_reporter(reporter.clone()), draining }
    }
}

#[tonic::async_trait]
impl Health for HealthChecks {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        self.statuses.check(request).await
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    /// Streams every change of a service's status, and ends with `NOT_SERVING`.
    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let draining = self.draining.clone().cancelled_owned();
        let Ok(known) = self.statuses.watch(request).await else {
            let unknown = stream::iter([status(ServingStatus::ServiceUnknown)]).chain(stream::pending());
            return Ok(Response::new(unknown.take_until(draining).boxed()));
        };
        let statuses = known.into_inner().take_until(draining).chain(stream::iter([status(ServingStatus::NotServing)]));
        let mut last = None;
        let changes = statuses.filter(move |status| {
            let now = status.as_ref().ok().map(|response| response.status);
            ready(std::mem::replace(&mut last, now) != now)
        });
        Ok(Response::new(changes.boxed()))
    }
}

fn status(status: ServingStatus) -> Result<HealthCheckResponse, Status> {
    Ok(HealthCheckResponse { status: status.into() })
}
