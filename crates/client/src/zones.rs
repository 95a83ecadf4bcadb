//! How a cluster uses its zones.

use quorate_proto::v1 as pb;
use quorate_proto::v1::cluster_service_client::ClusterServiceClient;

use crate::call::call;
use crate::cluster::Cluster;
use crate::error::ClientError;

/// The settings of zones; from [`Cluster::zones`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Zones {
    /// The zone whose replicas lead while they are healthy; see [`Cluster::set_leader_zone`].
    pub leader_zone: Option<String>,
    /// Whether Kafka consumers fetch from a replica in their own zone; see [`Cluster::set_kafka_reads_in_zone`].
    pub kafka_reads_in_zone: bool,
}

impl Cluster {
    /// Returns the settings of zones.
    ///
    /// # Errors
    /// If the cluster can't be reached.
    pub async fn zones(&self) -> Result<Zones, ClientError> {
        let answered = call(self.client().router(), "GetStatus", |channel| {
            Box::pin(async move { ClusterServiceClient::new(channel).get_status(pb::GetStatusRequest {}).await })
        });
        let pb::GetStatusResponse { leader_zone, kafka_reads_in_zone, .. } = answered.await.into_result()?;
        Ok(Zones { leader_zone: Some(leader_zone).filter(|zone| !zone.is_empty()), kafka_reads_in_zone })
    }

    /// Makes the replicas in one zone lead while they are healthy. `None` spreads the leaders again.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if no node is in the zone.
    pub async fn set_leader_zone(&self, zone: Option<&str>) -> Result<(), ClientError> {
        let leader_zone = Some(zone.unwrap_or_default().to_owned());
        self.update_zones(pb::UpdateZonesRequest { leader_zone, kafka_reads_in_zone: None }).await
    }

    /// Chooses whether a Kafka consumer whose `client.rack` names a zone fetches from a replica there.
    ///
    /// # Errors
    /// If the cluster can't be reached.
    pub async fn set_kafka_reads_in_zone(&self, is_set: bool) -> Result<(), ClientError> {
        self.update_zones(pb::UpdateZonesRequest { leader_zone: None, kafka_reads_in_zone: Some(is_set) }).await
    }

    async fn update_zones(&self, request: pb::UpdateZonesRequest) -> Result<(), ClientError> {
        let answered = call(self.client().router(), "UpdateZones", |channel| {
            let request = request.clone();
            Box::pin(async move { ClusterServiceClient::new(channel).update_zones(request).await })
        });
        answered.await.into_result().map(drop)
    }
}
