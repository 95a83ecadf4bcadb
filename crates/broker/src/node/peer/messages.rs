//! The partition leader's side of the redrives and the lookups of messages' statuses that another node serves.

use quorate_model::{Offset, SubscriptionId, TopicId};
use quorate_proto::internal as wire;

use super::service::PeerService;
use crate::delivery::dispatch::redrive::{Letter, Redriven};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;

impl PeerService {
    pub(super) async fn redrive_here(
        &self,
        request: wire::RedriveRequest,
        deadline: Deadline,
    ) -> Result<wire::RedriveResponse, ApiError> {
        let group = self.led(request.group_id)?;
        let partition = self.cluster.partition(TopicId::new(request.topic_id), request.partition).await?;
        let id = SubscriptionId::new(request.subscription_id);
        let found = self.cluster.find(|map| map.subscription_by_id(id).cloned()).await?;
        let subscription = found.ok_or_else(|| ApiError::subscription_not_found(&id))?;
        let letters = request.letters.iter();
        let letters: Vec<_> =
            letters.map(|it| Letter { id: it.id, offset: Offset::new(it.offset), content: it.content }).collect();
        let Redriven { redriven, unavailable } =
            self.broker.dispatch.redrive(&group, &partition, &subscription, &letters, deadline).await?;
        Ok(wire::RedriveResponse { redriven: Vec::from_iter(redriven), unavailable: Vec::from_iter(unavailable) })
    }

    pub(super) async fn statuses_here(
        &self,
        request: wire::FetchStatusesRequest,
    ) -> Result<wire::FetchStatusesResponse, ApiError> {
        let group = self.led(request.group_id)?;
        let partition = self.cluster.partition(TopicId::new(request.topic_id), request.partition).await?;
        let id = SubscriptionId::new(request.subscription_id);
        let found = self.cluster.find(|map| map.subscription_by_id(id).cloned()).await?;
        let subscription = found.ok_or_else(|| ApiError::subscription_not_found(&id))?;
        self.broker.dispatch.statuses(&group, &partition, &subscription, request).await
    }
}
