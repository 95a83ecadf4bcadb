//! `SubscriberService`.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_broker::convert::delivery::{AckRequest, check_count, settlement_of, to_wire};
use quorate_broker::grpc::{self, Responses};
use quorate_broker::limits::PULL_WAIT_MS_MAX;
use quorate_broker::{AckOutcome, ApiError, PullOptions, Pulled, Session, convert, service};
use quorate_model::{AckId, Reason};
use quorate_proto::v1;
use quorate_proto::v1::subscriber_service_server::SubscriberService;
use tonic::{Request, Response, Status, Streaming};

use crate::{Api, subscribe_stream};

service!(
    /// Serves the calls of [`SubscriberService`].
    impl SubscriberService for Api {
        type SubscribeStream = Responses<v1::SubscribeResponse>;

        async fn subscribe(
            &self,
            request: Request<Streaming<v1::SubscribeRequest>>,
        ) -> Result<Response<Responses<v1::SubscribeResponse>>, Status> {
            grpc::duplex(&self.broker, "Subscribe", request, subscribe_stream::serve).await
        }

        async fn pull(&self, request: Request<v1::PullRequest>) -> Result<Response<v1::PullResponse>, Status> {
            grpc::unary(&self.broker, "Pull", request, pull).await
        }

        async fn acknowledge(
            &self,
            request: Request<v1::AcknowledgeRequest>,
        ) -> Result<Response<v1::AcknowledgeResponse>, Status> {
            let work = |session: Session, request: v1::AcknowledgeRequest| async move {
                let ack = AckRequest::Ack(v1::Ack { ack_ids: request.ack_ids });
                Ok(v1::AcknowledgeResponse { settlements: settle(&session, &request.subscription, ack).await? })
            };
            grpc::unary(&self.broker, "Acknowledge", request, work).await
        }

        async fn modify_ack_deadline(
            &self,
            request: Request<v1::ModifyAckDeadlineRequest>,
        ) -> Result<Response<v1::ModifyAckDeadlineResponse>, Status> {
            let work = |session: Session, request: v1::ModifyAckDeadlineRequest| async move {
                let extend = AckRequest::Extend(request.extend.unwrap_or_default());
                Ok(v1::ModifyAckDeadlineResponse {
                    settlements: settle(&session, &request.subscription, extend).await?,
                })
            };
            grpc::unary(&self.broker, "ModifyAckDeadline", request, work).await
        }

        async fn nack(&self, request: Request<v1::NackRequest>) -> Result<Response<v1::NackResponse>, Status> {
            let work = |session: Session, request: v1::NackRequest| async move {
                let nack = AckRequest::Nack(request.nack.unwrap_or_default());
                Ok(v1::NackResponse { settlements: settle(&session, &request.subscription, nack).await? })
            };
            grpc::unary(&self.broker, "Nack", request, work).await
        }
    }
);

async fn pull(session: Session, request: v1::PullRequest) -> Result<v1::PullResponse, ApiError> {
    let wait_ms = request.wait.map(|wait| convert::duration_ms(wait, "wait", 0..=PULL_WAIT_MS_MAX)).transpose()?;
    let wait = Duration::from_millis(wait_ms.unwrap_or_default());
    let options = PullOptions {
        partitions: &request.partitions,
        one_per_key: true,
        consumer_name: &request.consumer_name,
        ..PullOptions::new(request.max_messages, wait)
    };
    let Pulled { topic, deliveries } = session.pull(&request.subscription, options).await?;
    Ok(v1::PullResponse { deliveries: deliveries.into_iter().map(|delivery| to_wire(&topic, delivery)).collect() })
}

/// Acks, nacks or extends the deliveries that a request names, and returns the results in the order of the request.
async fn settle(session: &Session, subscription: &str, request: AckRequest) -> Result<Vec<v1::Settlement>, ApiError> {
    let subscription = session.consumable(subscription).await;
    // An invalid request is reported before a missing subscription, but after a missing permission.
    if let Err(error) = &subscription
        && error.reason() != Reason::SubscriptionNotFound
    {
        return Err(error.clone());
    }
    let (action, ack_ids) = request.check()?;
    check_count(&ack_ids)?;
    let parsed: Vec<Option<AckId>> = ack_ids.iter().map(|text| AckId::parse(text).ok()).collect();
    let deliveries = parsed.iter().flatten().copied().collect();
    let results = session.settle(&*subscription?, &action, deliveries, session.deadline()).await?;
    let outcomes: BTreeMap<String, AckOutcome> =
        results.iter().map(|it| (it.delivery.to_string(), it.outcome)).collect();
    let settlement = |(text, parsed): (String, Option<AckId>)| {
        let missing = if parsed.is_some() { AckOutcome::Unknown } else { AckOutcome::Invalid };
        let outcome = outcomes.get(&text).copied().unwrap_or(missing);
        settlement_of(text, action.action(), outcome)
    };
    Ok(ack_ids.into_iter().zip(parsed).map(settlement).collect())
}
