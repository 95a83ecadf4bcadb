//! `BatchCommitTransactions`: commits several independent transactions with one call, and streams their results.

use futures::StreamExt as _;
use quorate_model::limits::BATCHED_TRANSACTIONS_MAX;
use quorate_proto::v1;
use quorate_proto::v1::transaction_result::Outcome;

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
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
    async fn handle_batch_commit_transactions(
        &self,
        v1::BatchCommitTransactionsRequest { transactions }: v1::BatchCommitTransactionsRequest,
        _: Deadline,
    ) -> Result<Responses<v1::BatchCommitTransactionsResponse>, ApiError> {
        let commit = |session: Session, index, transaction| async move {
            let outcome = match session.as_call("CommitTransaction", session.commit_transaction(transaction)).await {
                Ok(committed) => Outcome::Committed(committed),
                Err(error) => Outcome::Error(error.into_publish_error()),
            };
            v1::TransactionResult { index, outcome: Some(outcome) }
        };
        let results = self.begin_batch("transactions", transactions, BATCHED_TRANSACTIONS_MAX, commit)?;
        Ok(results.ready_chunks(RESULTS_MAX).map(|results| Ok(v1::BatchCommitTransactionsResponse { results })).boxed())
    }
}
