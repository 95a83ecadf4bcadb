//! A fake transaction service: the id of a transaction selects its outcome.

use quorate_proto::v1 as pb;
use quorate_proto::v1::transaction_result::Outcome;
use quorate_proto::v1::transaction_service_server::TransactionService;
use tonic::{Request, Response, Status};

use super::nodes::{Answers, Node};

#[tonic::async_trait]
impl TransactionService for Node {
    type BatchCommitTransactionsStream = Answers<pb::BatchCommitTransactionsResponse>;

    async fn commit_transaction(
        &self,
        request: Request<pb::CommitTransactionRequest>,
    ) -> Result<Response<pb::CommitTransactionResponse>, Status> {
        let request = request.into_inner();
        match request.transaction_id.as_str() {
            "refused-alone" => Err(Status::invalid_argument("refused")),
            "held-silently" if request.hold.is_some() => std::future::pending().await,
            "held-silently" => Err(Status::invalid_argument("refused")),
            _ => Ok(Response::new(pb::CommitTransactionResponse::default())),
        }
    }

    /// Answers only the first transaction and then ends the stream. The answer is marked as a duplicate, so that tests
    /// can recognise it.
    async fn batch_commit_transactions(
        &self,
        request: Request<pb::BatchCommitTransactionsRequest>,
    ) -> Result<Response<Self::BatchCommitTransactionsStream>, Status> {
        if request.get_ref().transactions.iter().any(|transaction| transaction.transaction_id == "no-batches") {
            return Err(Status::invalid_argument("the batch is refused"));
        }
        let committed = pb::CommitTransactionResponse { duplicate: true, ..Default::default() };
        let results = vec![pb::TransactionResult { index: 0, outcome: Some(Outcome::Committed(committed)) }];
        Ok(Response::new(Box::pin(futures::stream::iter([Ok(pb::BatchCommitTransactionsResponse { results })]))))
    }

    async fn decide_transaction(
        &self,
        _: Request<pb::DecideTransactionRequest>,
    ) -> Result<Response<pb::DecideTransactionResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake cluster"))
    }

    async fn list_transactions(
        &self,
        _: Request<pb::ListTransactionsRequest>,
    ) -> Result<Response<pb::ListTransactionsResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake cluster"))
    }
}
