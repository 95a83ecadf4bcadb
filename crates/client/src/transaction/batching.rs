//! Concurrent commits share a `BatchCommitTransactions` call.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};
use quorate_proto::v1 as pb;
use quorate_proto::v1::transaction_result::Outcome;
use quorate_proto::v1::transaction_service_client::TransactionServiceClient;
use quorate_types::limits::BATCHED_TRANSACTIONS_MAX;
use tonic::Status;

use crate::batching::{Batched, Outcomes};
use crate::call::TimedChannel;
use crate::error::{Cause, ClientError};

/// A client's commits that wait to be sent.
pub(crate) type Batches = crate::batching::Batches<pb::CommitTransactionRequest>;

impl Batched for pb::CommitTransactionRequest {
    type Response = pb::CommitTransactionResponse;
    const RPC: &'static str = "CommitTransaction";
    const BATCH_MAX: usize = BATCHED_TRANSACTIONS_MAX;
    const GRACE: Duration = Duration::ZERO;

    fn send(channel: TimedChannel, transactions: Vec<Self>) -> BoxFuture<'static, Result<Outcomes<Self>, Status>> {
        Box::pin(async move {
            let request = pb::BatchCommitTransactionsRequest { transactions };
            let responses = TransactionServiceClient::new(channel).batch_commit_transactions(request).await?;
            Ok(responses.into_inner().map_ok(|response| response.results.into_iter().map(outcome).collect()).boxed())
        })
    }
}

fn outcome(result: pb::TransactionResult) -> (u32, Result<pb::CommitTransactionResponse, ClientError>) {
    let outcome = match result.outcome {
        Some(Outcome::Committed(response)) => Ok(response),
        Some(Outcome::Error(error)) => Err(ClientError::from_publish_error(error)),
        None => Err(ClientError::new(Cause::Protocol, "the result of a transaction is empty")),
    };
    (result.index, outcome)
}
