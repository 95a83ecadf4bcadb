//! A fake request service: it echoes requests, and every replier gets one request as soon as it connects.

use futures::StreamExt as _;
use quorate_proto::v1 as pb;
use quorate_proto::v1::request_service_server::RequestService;
use tonic::{Request, Response, Status, Streaming};

use super::nodes::{Answers, Node};

#[tonic::async_trait]
impl RequestService for Node {
    type ReplyStream = Answers<pb::ReplyResponse>;
    type BatchSendRequestsStream = Answers<pb::BatchSendRequestsResponse>;

    async fn send_request(
        &self,
        request: Request<pb::SendRequestRequest>,
    ) -> Result<Response<pb::SendRequestResponse>, Status> {
        Ok(Response::new(pb::SendRequestResponse { data: request.into_inner().data, ..Default::default() }))
    }

    async fn batch_send_requests(
        &self,
        _: Request<pb::BatchSendRequestsRequest>,
    ) -> Result<Response<Self::BatchSendRequestsStream>, Status> {
        Err(Status::invalid_argument("the batch is refused"))
    }

    async fn gather_replies(
        &self,
        _: Request<pb::GatherRepliesRequest>,
    ) -> Result<Response<pb::GatherRepliesResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake cluster"))
    }

    async fn reply(
        &self,
        request: Request<Streaming<pb::ReplyRequest>>,
    ) -> Result<Response<Self::ReplyStream>, Status> {
        let cluster = self.cluster.clone();
        let mut requests = request.into_inner();
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                let is_answer = matches!(request.message, Some(pb::reply_request::Message::Answer(_)));
                cluster.state().replies += usize::from(is_answer);
            }
        });
        let question = pb::ReplyResponse { number: 1, timeout_ms: 1_000, ..pb::ReplyResponse::default() };
        let questions = futures::stream::iter([Ok(question)]);
        Ok(self.stream(questions.chain(futures::stream::pending())))
    }
}
