//! The coordinator's side of a query for consumer groups that another node serves.

use quorate_model::coordinator::GROUPS_TOPIC;
use quorate_proto::internal::{QueryGroupsRequest, QueryGroupsResponse};

use super::service::PeerService;
use crate::features::kafka::engine::coordinator::consumer_groups;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::router::Routing;

impl PeerService {
    pub(super) async fn query_groups_here(
        &self,
        request: QueryGroupsRequest,
        deadline: Deadline,
    ) -> Result<QueryGroupsResponse, ApiError> {
        self.cluster.accepting()?;
        let query = request.query.ok_or_else(|| ApiError::missing("query"))?;
        let topic = self.cluster.find(|map| map.topic(GROUPS_TOPIC).cloned()).await?;
        let partition = Partition::of(&*topic.ok_or_else(|| ApiError::no_leader(GROUPS_TOPIC))?, request.partition)?;
        let coordinators = &self.broker.kafka.coordinators;
        consumer_groups::query(&self.cluster, coordinators, &partition, &query, Routing::Direct, deadline).await
    }
}
