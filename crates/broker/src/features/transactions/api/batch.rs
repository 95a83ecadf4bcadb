//! `BatchCommitTransactions`: commits several independent transactions with one call, and streams their results.

use futures::stream::{FuturesUnordered, StreamExt};
use quorate_model::Reason;
use quorate_model::limits::BATCHED_TRANSACTIONS_MAX;
use quorate_proto::v1;
use quorate_proto::v1::transaction_result::Outcome;

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::metrics::calls::CallKind;
use crate::session::operations::streaming_operations;
use crate::session::{Responses, Session};

/// The most results in one response. With 1,000 message ids each, they stay below gRPC's usual limit of 4 MiB.
const RESULTS_MAX: usize = 32;

streaming_operations! {
    /// Commits independent transactions, and returns each result when it is known.
    batch_commit_transactions(BatchCommitTransactionsRequest) -> BatchCommitTransactionsResponse =
        handle_batch_commit_transactions;
}

impl Session {
    /// Commits all transactions concurrently, and returns each result when it is known. Each is checked and counted
    /// like a single call; the batch itself counts as one more request.
    async fn handle_batch_commit_transactions(
        &self,
        v1::BatchCommitTransactionsRequest { transactions }: v1::BatchCommitTransactionsRequest,
        _: Deadline,
    ) -> Result<Responses<v1::BatchCommitTransactionsResponse>, ApiError> {
        if !(1..=BATCHED_TRANSACTIONS_MAX).contains(&transactions.len()) {
            let expected = format!("1 to {BATCHED_TRANSACTIONS_MAX}");
            return Err(ApiError::invalid_length(
                Reason::InvalidArgument,
                "transactions",
                transactions.len(),
                &expected,
            )
            .with("limit", &BATCHED_TRANSACTIONS_MAX));
        }
        let commit = |(index, transaction)| {
            let session = self.fork();
            async move {
                let call = session.call("CommitTransaction", CallKind::Unary);
                let committed = session.deadline.answer(session.commit_transaction(transaction)).await;
                drop(call.finish(committed.as_ref().map_err(ApiError::clone), |_| tonic::Code::Ok));
                let outcome = match committed {
                    Ok(committed) => Outcome::Committed(committed),
                    Err(error) => Outcome::Error(error.into_publish_error()),
                };
                v1::TransactionResult { index, outcome: Some(outcome) }
            }
        };
        let results: FuturesUnordered<_> = (0..).zip(transactions).map(commit).collect();
        Ok(results.ready_chunks(RESULTS_MAX).map(|results| Ok(v1::BatchCommitTransactionsResponse { results })).boxed())
    }
}
