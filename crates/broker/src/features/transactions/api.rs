//! `TransactionService`: atomic changes across partitions.
//!
//! A transaction is committed with one command in one partition, its primary partition. Messages for other partitions
//! are stored in that partition's outbox, from which they are sent to their topics.

mod batch;
mod half_messages;
pub(crate) mod named_blobs;
mod named_topics;
pub(crate) mod pending;

use prost::Message as _;
use quorate_model::partition::Acknowledged;
use quorate_model::partition::commit::{self, transaction_key};
use quorate_model::{AckId, Offset, PartitionId, Reason};
use quorate_proto::internal::Placed;
use quorate_proto::v1;

use super::engine::batches::{New, TopicBatches, validated_batches};
use crate::log::convert;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{ACK_IDS_MAX, REQUEST_ID_BYTES, TRANSACTION_MESSAGES_MAX};
use crate::platform::partition::Partition;
use crate::routing::router::Routing;
use crate::session::Session;
use crate::session::operations::unary_operations;

unary_operations! {
    /// Commits a transaction, or stores a half message.
    commit_transaction(CommitTransactionRequest) -> CommitTransactionResponse = handle_commit_transaction;
    /// Lists half messages, and committed messages that aren't in their topics yet.
    list_transactions(ListTransactionsRequest) -> ListTransactionsResponse = handle_list_transactions;
}

/// The deliveries that a transaction acknowledges. The default stands for none.
#[derive(Default)]
struct TransactionAcks {
    /// Their partition.
    primary: Option<Partition>,
    acknowledged: Option<Acknowledged>,
    /// Their ack ids, if the subscription is ordered.
    ordered: Vec<AckId>,
}

/// Checks the number of a transaction's messages, the length of its id, and that its fields fit together.
fn check_request(request: &v1::CommitTransactionRequest) -> Result<(), ApiError> {
    let count = request.messages.len();
    if count > TRANSACTION_MESSAGES_MAX || (count == 0 && request.ack_ids.is_empty()) {
        let expected = format!("1 to {TRANSACTION_MESSAGES_MAX}");
        return Err(ApiError::invalid_length(Reason::InvalidArgument, "messages", count, &expected)
            .with("limit", &TRANSACTION_MESSAGES_MAX));
    }
    if request.transaction_id.len() > REQUEST_ID_BYTES {
        let expected = format!("at most {REQUEST_ID_BYTES} bytes");
        return Err(ApiError::invalid_length(
            Reason::InvalidArgument,
            "transaction_id",
            request.transaction_id.len(),
            &expected,
        ));
    }
    if request.hold.is_some() && !request.ack_ids.is_empty() {
        let expected = "none together with `hold`: discarding the half message would lose the deliveries";
        return Err(ApiError::invalid_length(Reason::InvalidArgument, "ack_ids", request.ack_ids.len(), expected));
    }
    Ok(())
}

/// The result for each of a transaction's `count` messages. `positions` has the partition of each batch, and the
/// positions of its messages in the request.
fn published(places: &[Placed], positions: Vec<(PartitionId, Vec<usize>)>, count: usize) -> Vec<v1::Published> {
    let mut published = vec![v1::Published::default(); count];
    for (batch, (partition, positions)) in places.iter().zip(positions) {
        for (nth, position) in (0_u64..).zip(positions) {
            let placed = batch.offset.map(|base| Offset::new(base + nth));
            published[position] = v1::Published {
                message_id: placed.map(|offset| convert::message_id(partition, offset)).unwrap_or_default(),
                partition: partition.index,
                offset: placed.map_or(0, Offset::get),
                duplicate: None,
            };
        }
    }
    published
}

impl Session {
    async fn handle_commit_transaction(
        &self,
        request: v1::CommitTransactionRequest,
        deadline: Deadline,
    ) -> Result<v1::CommitTransactionResponse, ApiError> {
        check_request(&request)?;
        let count = request.messages.len();

        let sizes = request.messages.iter().map(|message| (message.topic.as_str(), message.encoded_len()));
        self.broker.access.publishing(&self.caller, sizes)?.charge();

        let named = match request.transaction_id.as_str() {
            "" => None,
            id if request.ack_ids.is_empty() => Some(transaction_key(id)),
            // Scopes the id by subscription: subscriptions of one topic share primary partitions, and may derive the
            // same id from the same input message.
            id => Some(transaction_key(&format!("{}\0{id}", request.subscription))),
        };
        // The id also chooses the partitions of messages without a key. The SDK computes the same choice, so it uses
        // the id without the caller.
        let placement = named.unwrap_or_else(|| fastrand::u128(..));
        // For deduplication, the id is scoped by its caller, unless the transaction acknowledges deliveries: any
        // consumer of the subscription may get the same delivery, so they must share their ids.
        let is_own = named.is_some() && request.ack_ids.is_empty();
        let named = if is_own { Some(transaction_key(&self.scoped_id(&request.transaction_id))) } else { named };
        let id = named.unwrap_or(placement);

        let TransactionAcks { primary, acknowledged, ordered } =
            self.acknowledged(&request.subscription, &request.ack_ids).await?;
        let now_ms = self.cluster.env.wall_clock_ms();
        let messages = request.messages.into_iter().map(|message| {
            let mut new = New::from_wire(message, now_ms)?;
            self.check_provenance(&mut new.record);
            Ok(new)
        });
        let TopicBatches { batches, positions } =
            validated_batches(&self.cluster, placement, "messages", messages).await?;

        // A retry gets the same primary partition, which deduplicates it.
        let primary = match (primary, batches.first()) {
            (Some(primary), _) => primary,
            (None, Some((first, _))) => self.cluster.partition(first.topic, first.index).await?,
            (None, None) => return Err(ApiError::missing("messages")),
        };
        if let Some(hold) = request.hold {
            let held = self.half_message(hold, request.transaction_id, batches).await?;
            return self.hold(&primary, id, held, deadline).await;
        }
        let request = commit::Request::Commit { id: named, acknowledged, batches };
        let response = self.commit_in_key_order(&primary, request, &ordered, Routing::Forward, deadline).await?;

        let published = published(&response.places, positions, count);
        let pending = response.places.iter().map(|batch| batch.pending).sum();
        Ok(v1::CommitTransactionResponse { published, pending, handle: String::new(), duplicate: response.repeated })
    }

    /// Prefixes an id with its caller, so that no other caller's request counts as a repeat. The result can't collide
    /// with an id that is prefixed with a subscription, because only a caller's name contains a colon.
    pub(crate) fn scoped_id(&self, id: &str) -> String {
        let map = self.cluster.map.current();
        let caller = self.caller.identity(&map);
        caller.map_or_else(|| id.to_owned(), |caller| format!("{caller}\0{id}"))
    }

    /// Parses and checks the ack ids of a transaction.
    async fn acknowledged(&self, subscription: &str, ack_ids: &[String]) -> Result<TransactionAcks, ApiError> {
        let Some(first) = ack_ids.first() else { return Ok(TransactionAcks::default()) };
        if ack_ids.len() > ACK_IDS_MAX {
            let expected = format!("at most {ACK_IDS_MAX} of them");
            return Err(ApiError::invalid_length(Reason::InvalidArgument, "ack_ids", ack_ids.len(), &expected));
        }
        let subscription = self.cluster.subscription(subscription).await?;
        let parse = |text: &String| {
            let id = AckId::parse(text).ok().filter(|id| subscription.owns(id));
            let expected = format!("an ack id of subscription {}", subscription.name);
            id.ok_or_else(|| ApiError::invalid(Reason::InvalidArgument, "ack_ids", text, &expected))
        };
        let AckId { partition, generation, .. } = parse(first)?;
        let mut positions = Vec::with_capacity(ack_ids.len());
        let mut ordered = Vec::new();
        for text in ack_ids {
            let id = parse(text)?;
            if id.partition != partition {
                let expected = format!("deliveries of one partition, {}", partition.index);
                return Err(ApiError::invalid(Reason::InvalidArgument, "ack_ids", &id.partition.index, &expected));
            }
            if id.generation != generation {
                let text = "the subscription was moved between the deliveries that the transaction acknowledges";
                return Err(ApiError::new(Reason::DeliveryLost, text));
            }
            positions.push(id.position);
            if subscription.ordered {
                ordered.push(id);
            }
        }
        positions.sort();
        positions.dedup();
        let primary = Some(self.cluster.partition(partition.topic, partition.index).await?);
        let acknowledged = Some(Acknowledged { subscription: subscription.id, generation, positions });
        Ok(TransactionAcks { primary, acknowledged, ordered })
    }
}

impl New {
    fn from_wire(
        v1::TransactionMessage { topic, partition, message }: v1::TransactionMessage,
        now_ms: u64,
    ) -> Result<Self, ApiError> {
        let message = message.unwrap_or_default();
        if let Some(id) = &message.deduplication_id {
            let expected = "none in a transaction: `transaction_id` deduplicates it as a whole";
            return Err(ApiError::invalid(Reason::InvalidArgument, "deduplication_id", id, expected));
        }
        Ok(Self { topic, partition, record: convert::record(message, now_ms)? })
    }
}

impl Session {
    pub(crate) async fn handle_list_transactions(
        &self,
        request: v1::ListTransactionsRequest,
        deadline: Deadline,
    ) -> Result<v1::ListTransactionsResponse, ApiError> {
        pending::list(&self.cluster, request, deadline).await
    }
}
