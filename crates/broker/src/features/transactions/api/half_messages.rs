//! Stores half messages, and publishes or discards them.
//!
//! A half message is a transaction whose messages are stored but stay invisible until a client decides on them. The
//! feature's `task` handles the half messages that nobody decides on.

use quorate_model::limits::HALF_MESSAGE_AGE_MS_MAX;
use quorate_model::partition::Payload;
use quorate_model::partition::commit::{CheckBack, Decision, HalfMessage, Handle, Request};
use quorate_model::{PartitionId, Reason, TopicName};
use quorate_proto::v1;

use crate::log::convert;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::CHECK_AFTER_MS_DEFAULT;
use crate::platform::partition::Partition;
use crate::routing::router::Routing;
use crate::session::Session;
use crate::session::operations::unary_operations;

const CHECK_TOPIC: &str = "hold.check_topic";

unary_operations! {
    /// Publishes or discards a half message.
    decide_transaction(DecideTransactionRequest) -> DecideTransactionResponse = handle_decide_transaction;
}

/// The expiry of a half message that stays until it is decided. No age reaches it, so no version's leader discards it.
const NEVER_MS: u64 = u64::MAX;

impl Session {
    /// Validates the options of a half message.
    pub(super) async fn half_message(
        &self,
        v1::Hold { check_topic, check_after, expire_after }: v1::Hold,
        name: String,
        batches: Vec<(PartitionId, Payload)>,
    ) -> Result<HalfMessage, ApiError> {
        let ms = |time: Option<_>, field| {
            time.map(|time| convert::duration_ms(time, field, 1_000..=HALF_MESSAGE_AGE_MS_MAX)).transpose()
        };
        let expire_after_ms = ms(expire_after, "hold.expire_after")?.unwrap_or(NEVER_MS);

        let mut topics = Vec::new();
        for (to, _) in &batches {
            let topic = self.cluster.partition(to.topic, to.index).await?.topic;
            if !topics.contains(&topic) {
                topics.push(topic);
            }
        }
        let held = HalfMessage { name, topics, time_ms: 0, expire_after_ms, check: None, batches };
        if check_topic.is_empty() {
            return if check_after.is_some() { Err(ApiError::missing(CHECK_TOPIC)) } else { Ok(held) };
        }

        let after_ms = ms(check_after, "hold.check_after")?.unwrap_or(CHECK_AFTER_MS_DEFAULT);
        if after_ms >= expire_after_ms {
            let value = format!("{after_ms} ms");
            let expected = format!("less than hold.expire_after, {expire_after_ms} ms");
            return Err(ApiError::invalid(Reason::InvalidArgument, "hold.check_after", &value, &expected));
        }

        let of_field = |error: ApiError| error.with("field", &CHECK_TOPIC);
        TopicName::parse(&check_topic).map_err(|error| of_field(error.into()))?;
        let topic = self.cluster.topic(&check_topic).await.map_err(of_field)?.id;
        if held.batches.iter().any(|(to, _)| to.topic == topic) {
            let expected = "a topic that gets none of the messages: its readers would see one before the decision";
            return Err(ApiError::invalid(Reason::InvalidArgument, CHECK_TOPIC, &check_topic, expected));
        }
        if crate::features::schemas::engine::enforced_binding(&self.cluster.map.current(), &check_topic)?.is_some() {
            let expected = "a topic that enforces no schema: it gets copies of other topics' messages";
            return Err(ApiError::invalid(Reason::InvalidArgument, CHECK_TOPIC, &check_topic, expected));
        }
        Ok(HalfMessage { check: Some(CheckBack { topic, after_ms }), ..held })
    }

    pub(super) async fn hold(
        &self,
        primary: &Partition,
        id: u128,
        held: HalfMessage,
        deadline: Deadline,
    ) -> Result<v1::CommitTransactionResponse, ApiError> {
        let handle = held.handle(primary.id, id);
        if handle.to_string().len() > Handle::BYTES_MAX {
            let expected =
                format!("fewer in a half message: their names must fit into its handle of {} bytes", Handle::BYTES_MAX);
            return Err(ApiError::invalid(
                Reason::InvalidArgument,
                "messages",
                &format!("{} topics", held.topics.len()),
                &expected,
            ));
        }
        if let Some(check) = held.check {
            let checks = self.cluster.partition(check.topic, 0).await?;
            held.check_message(&handle, 0)?.validate(checks.max_message_bytes).map_err(|error| {
                let text = format!(
                    "{CHECK_TOPIC}: {} can't take the first message with two more attributes: {error}",
                    checks.topic
                );
                ApiError::new(error.reason(), text).with("field", &CHECK_TOPIC)
            })?;
        }
        let response = self.commit(primary, Request::Hold { id, held }, Routing::Forward, deadline).await?;
        Ok(v1::CommitTransactionResponse {
            handle: handle.to_string(),
            duplicate: response.repeated,
            ..Default::default()
        })
    }

    async fn handle_decide_transaction(
        &self,
        v1::DecideTransactionRequest { handle, decision }: v1::DecideTransactionRequest,
        deadline: Deadline,
    ) -> Result<v1::DecideTransactionResponse, ApiError> {
        let Some(Handle { topics, partition, id }) = Handle::parse(&handle) else {
            let expected = "the handle of a half message, as `quorate transaction ls` shows it";
            return Err(ApiError::invalid(Reason::InvalidArgument, "handle", &handle, expected));
        };
        let decision = match v1::TransactionDecision::try_from(decision) {
            Ok(v1::TransactionDecision::Publish) => Decision::Publish,
            Ok(v1::TransactionDecision::Discard) => Decision::Discard,
            _ => return Err(ApiError::invalid(Reason::InvalidArgument, "decision", &decision, "publish or discard")),
        };
        let topic = self.cluster.topic(topics[0].as_str()).await?;
        let primary = self.cluster.partition(topic.id, partition).await?;
        let response =
            self.commit(&primary, Request::Decide { id, topics, decision }, Routing::Forward, deadline).await?;
        if decision == Decision::Discard && !response.repeated {
            self.audit_frequent("transactions.discard", topic.name.as_str(), format!("half message {handle}")).await;
        }
        let pending = response.places.iter().map(|batch| batch.pending).sum();
        Ok(v1::DecideTransactionResponse { duplicate: response.repeated, pending })
    }
}
