//! Asks another node for permits, each of which allows one delivery within a subscription's rate limit.

use std::time::Duration;

use quorate_model::NodeId;
use quorate_proto::internal::TakePermitsRequest;

use super::cluster::Cluster;
use super::peers::Traffic;

/// A request for `count` permits of a subscription whose limit is `per_second` deliveries.
#[derive(Clone, Copy)]
pub(crate) struct PermitRequest {
    pub(crate) subscription_id: u64,
    pub(crate) per_second: u64,
    pub(crate) count: u32,
}

impl From<TakePermitsRequest> for PermitRequest {
    fn from(TakePermitsRequest { subscription_id, per_second, count }: TakePermitsRequest) -> Self {
        Self { subscription_id, per_second, count }
    }
}

impl Cluster {
    /// Returns the time until the permits may be used; `None` if the call fails.
    pub(crate) async fn take_permits(&self, node: NodeId, request: PermitRequest) -> Option<Duration> {
        let PermitRequest { subscription_id, per_second, count } = request;
        let mut client = self.peers.client(node, Traffic::Records)?;
        let response = client.take_permits(TakePermitsRequest { subscription_id, per_second, count }).await.ok()?;
        Some(Duration::from_micros(response.get_ref().wait_us))
    }
}
