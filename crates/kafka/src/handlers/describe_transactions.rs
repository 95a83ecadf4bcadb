//! DescribeTransactions, ListTransactions and DescribeProducers.

use std::collections::{BTreeMap, BTreeSet};

use quorate_broker::kafka_transactions::{ActiveProducer, ListedTransaction};
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::describe_producers_response::{PartitionResponse, ProducerState, TopicResponse};
use quorate_kafka_wire::messages::describe_transactions_response::{TopicData, TransactionState};
use quorate_kafka_wire::messages::{
    DescribeProducersRequest, DescribeProducersResponse, DescribeTransactionsRequest, DescribeTransactionsResponse,
    ListTransactionsRequest, ListTransactionsResponse, list_transactions_response,
};
use quorate_model::coordinator::transactions::{Phase, TransactionalId};
use quorate_model::{ClusterMap, TopicState};

use super::transaction_errors::coordinator_code;
use crate::call::Call;
use crate::errors;
use crate::topics::{Topics, is_hidden};

/// The most producers in one response to DescribeProducers. Further partitions fail, and the client asks again.
const PRODUCERS_MAX: usize = 200_000;

/// Describes the transactions with the given transactional ids. An id that the request repeats is described once.
pub(crate) async fn describe_transactions(
    call: &Call,
    request: DescribeTransactionsRequest,
) -> DescribeTransactionsResponse {
    let mut transaction_states = Vec::new();
    for transactional_id in BTreeSet::from_iter(request.transactional_ids) {
        let failed = |error_code| TransactionState { error_code, ..Default::default() };
        let state = match call.session.describe_transaction(&transactional_id).await {
            Ok(Some(found)) => described(call, &call.session.metadata(), &found),
            Ok(None) => failed(ErrorCode::TRANSACTIONAL_ID_NOT_FOUND),
            Err(error) => failed(coordinator_code(&error, true)),
        };
        transaction_states.push(TransactionState { transactional_id, ..state });
    }
    DescribeTransactionsResponse { transaction_states, ..Default::default() }
}

fn described(call: &Call, map: &ClusterMap, state: &TransactionalId) -> TransactionState {
    let mut topics = BTreeMap::<&str, Vec<i32>>::new();
    for partition in &state.partitions {
        if let Some(topic) = map.topic_by_id(partition.topic).filter(|it| !is_hidden(it) && call.session.sees(it)) {
            topics.entry(topic.name.as_str()).or_default().push(partition.index.cast_signed());
        }
    }
    TransactionState {
        transaction_state: state.phase.name().to_owned(),
        transaction_timeout_ms: state.timeout_ms.cast_signed(),
        transaction_start_time_ms: if state.phase.is_active() { state.started_ms.cast_signed() } else { -1 },
        producer_id: state.producer.id.cast_signed(),
        producer_epoch: state.producer.epoch,
        topics: topics
            .into_iter()
            .map(|(topic, partitions)| TopicData { topic: topic.to_owned(), partitions })
            .collect(),
        ..Default::default()
    }
}

/// Lists the transactional ids whose coordinator is on this node. Clients ask every node, and merge the results.
pub(crate) async fn list_transactions(call: &Call, request: ListTransactionsRequest) -> ListTransactionsResponse {
    let listed = match call.session.list_kafka_transactions().await {
        Ok(listed) => listed,
        Err(error) => {
            // The request isn't addressed to a coordinator, so clients don't expect `NOT_COORDINATOR`.
            let error_code = match errors::transaction_code(&error) {
                ErrorCode::NOT_COORDINATOR => ErrorCode::COORDINATOR_LOAD_IN_PROGRESS,
                code => code,
            };
            return ListTransactionsResponse { error_code, ..Default::default() };
        }
    };
    let states = BTreeSet::from_iter(request.state_filters);
    let producers = BTreeSet::from_iter(request.producer_id_filters);
    let older_than_ms = u64::try_from(request.duration_filter).ok();
    let now_ms = call.session.now_ms();
    let is_wanted = |it: &ListedTransaction| {
        (states.is_empty() || states.contains(it.phase.name()))
            && (producers.is_empty() || producers.contains(&it.producer_id.cast_signed()))
            && older_than_ms.is_none_or(|ms| it.phase.is_active() && now_ms.saturating_sub(it.started_ms) > ms)
    };
    let state = |it: ListedTransaction| list_transactions_response::TransactionState {
        transactional_id: it.id,
        producer_id: it.producer_id.cast_signed(),
        transaction_state: it.phase.name().to_owned(),
    };
    let transaction_states = listed.into_iter().filter(is_wanted).map(state).collect();
    let unknown_state_filters = states.into_iter().filter(|state| !Phase::NAMES.contains(&state.as_str())).collect();
    ListTransactionsResponse { transaction_states, unknown_state_filters, ..Default::default() }
}

/// Describes the transactional producers of partitions. Producers that are only idempotent are left out, because a
/// partition knows them only by a hash of their id and their caller.
pub(crate) async fn describe_producers(call: &Call, request: DescribeProducersRequest) -> DescribeProducersResponse {
    let mut lookup = Topics::new(call);
    let mut topics = Vec::new();
    let mut count = 0;
    for topic in request.topics {
        let found = lookup.by_name(&topic.name).await;
        let mut partitions = Vec::new();
        for partition_index in topic.partition_indexes {
            let described = match &found {
                Ok(_) if count >= PRODUCERS_MAX => failed(ErrorCode::REQUEST_TIMED_OUT, None),
                Ok(found) => producers_of(call, found, partition_index).await,
                Err(code) => failed(*code, None),
            };
            count += described.active_producers.len();
            partitions.push(PartitionResponse { partition_index, ..described });
        }
        topics.push(TopicResponse { name: topic.name, partitions });
    }
    DescribeProducersResponse { topics, ..Default::default() }
}

async fn producers_of(call: &Call, topic: &TopicState, index: i32) -> PartitionResponse {
    let state = |ActiveProducer { producer, open }| ProducerState {
        producer_id: producer.id.cast_signed(),
        producer_epoch: producer.epoch.into(),
        last_sequence: open.map_or(-1, |(_, sequence, _)| sequence),
        last_timestamp: open.map_or(-1, |(.., time_ms)| time_ms.cast_signed()),
        coordinator_epoch: -1,
        current_txn_start_offset: open.map_or(-1, |(offset, ..)| offset.get().cast_signed()),
    };
    match call.session.describe_producers(topic, index.cast_unsigned()).await {
        Ok(producers) => {
            PartitionResponse { active_producers: producers.into_iter().map(state).collect(), ..Default::default() }
        }
        Err(error) => failed(errors::read_code(&error), Some(errors::message(&error))),
    }
}

fn failed(error_code: ErrorCode, error_message: Option<String>) -> PartitionResponse {
    PartitionResponse { error_code, error_message, ..Default::default() }
}
