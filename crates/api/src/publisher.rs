//! `PublisherService`.

use quorate_broker::grpc::{self, Responses};
use quorate_broker::{ApiError, NewMessage, Publish, Published, Session, convert, service};
use quorate_proto::v1;
use quorate_proto::v1::publish_result::Outcome;
use quorate_proto::v1::publisher_service_server::PublisherService;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::{Api, publish_stream};

service!(
    /// Serves the calls of [`PublisherService`].
    impl PublisherService for Api {
        type PublishStreamStream = Responses<v1::PublishStreamResponse>;

        async fn publish(&self, request: Request<v1::PublishRequest>) -> Result<Response<v1::PublishResponse>, Status> {
            grpc::unary_with(&self.broker, "Publish", request, publish, first_failure).await
        }

        async fn publish_stream(
            &self,
            request: Request<Streaming<v1::PublishStreamRequest>>,
        ) -> Result<Response<Responses<v1::PublishStreamResponse>>, Status> {
            let open = |session, requests| async { Ok(publish_stream::serve(session, requests)) };
            grpc::duplex(&self.broker, "PublishStream", request, open).await
        }
    }
);

async fn publish(session: Session, request: v1::PublishRequest) -> Result<v1::PublishResponse, ApiError> {
    let v1::PublishRequest { topic, partition, messages } = request;
    let now_ms = session.now_ms();
    let messages = Box::new(messages.into_iter().map(move |mut message| {
        let deduplication_id = message.deduplication_id.take();
        Ok(NewMessage { record: convert::record(message, now_ms)?, deduplication_id })
    }));
    let results = session.publish(Publish { topic, partition, messages, is_atomic: false }).await?;
    let result = |result: Result<Published, ApiError>| {
        let outcome = match result {
            Ok(Published { id, duplicate }) => Outcome::Published(v1::Published {
                message_id: id.to_string(),
                partition: id.partition,
                offset: id.offset.get(),
                duplicate,
            }),
            Err(error) => Outcome::Error(error.into_publish_error()),
        };
        v1::PublishResult { outcome: Some(outcome) }
    };
    Ok(v1::PublishResponse { results: results.into_iter().map(result).collect() })
}

/// The status code that metrics record for a publish: that of the first failed message. The RPC itself succeeds even if
/// messages fail.
fn first_failure(response: &v1::PublishResponse) -> Code {
    let code = |result: &v1::PublishResult| match &result.outcome {
        Some(Outcome::Error(error)) => Some(Code::from_i32(error.code)),
        _ => None,
    };
    response.results.iter().find_map(code).unwrap_or(Code::Ok)
}
