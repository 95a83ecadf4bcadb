//! `KeyValueService`. A store is a topic that is keyed and compacted. Each key is an event stream in that topic, and
//! the stream's last event is the key's value.

mod batch;
pub(crate) mod engine;
mod list;
mod watch;

use std::sync::Arc;

use quorate_model::access::Permission;
use quorate_model::batch::kafka::{TOMBSTONE_ATTRIBUTE, is_tombstone};
use quorate_model::limits::ORDERING_KEY_BYTES_MAX;
use quorate_model::partition::streams::{ANY_VERSION, NO_VERSION};
use quorate_model::{MessageId, Offset, PartitionId, Reason, Record, TopicName, TopicState};
use quorate_proto::v1;

use crate::features::streams;
use crate::log::convert;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::TRANSACTION_DATA_BYTES;
use crate::routing::router::Routing;
use crate::session::operations::unary_operations;
use crate::session::{Admission, Session};

pub(crate) use self::list::list_in_partition;

unary_operations! {
    /// Returns the value of a key.
    get_value(GetValueRequest) -> GetValueResponse = handle_get_value;
    /// Sets the value of a key.
    put_value(PutValueRequest) -> PutValueResponse = handle_put_value;
    /// Deletes the value of a key.
    delete_value(DeleteValueRequest) -> DeleteValueResponse = handle_delete_value;
}

impl Session {
    async fn handle_get_value(
        &self,
        v1::GetValueRequest { store, key }: v1::GetValueRequest,
        deadline: Deadline,
    ) -> Result<v1::GetValueResponse, ApiError> {
        self.store(&store).await?;
        check_key(&key)?;
        let request =
            v1::ReadStreamRequest { topic: store.clone(), key: key.clone(), after: String::new(), last: true };
        let last = streams::read(self, request, Routing::Forward, deadline).await?.events.pop().unwrap_or_default();
        let (name, value) = TOMBSTONE_ATTRIBUTE;
        let is_deleted = |it: &v1::Message| it.data.is_empty() && it.attributes.get(name).is_some_and(|it| it == value);
        let Some(message) = last.message.filter(|message| !is_deleted(message)) else {
            let text = format!("key {key:?} of store {store} has no value");
            return Err(ApiError::new(Reason::ValueNotFound, text).with("topic", &store));
        };
        let value = message.data;
        let revision = last.message_id;
        let update_time = last.publish_time;
        Ok(v1::GetValueResponse { entry: Some(v1::KeyValue { key, value, revision, update_time, deleted: false }) })
    }

    async fn handle_put_value(
        &self,
        request: v1::PutValueRequest,
        deadline: Deadline,
    ) -> Result<v1::PutValueResponse, ApiError> {
        let v1::PutValueRequest { store, key, value, expected_revision, request_id } = request;
        let change = v1::Message { data: value, ..v1::Message::default() };
        let revision = self.change_value(store, key, change, expected_revision, request_id, deadline).await?;
        Ok(v1::PutValueResponse { revision })
    }

    async fn handle_delete_value(
        &self,
        request: v1::DeleteValueRequest,
        deadline: Deadline,
    ) -> Result<v1::DeleteValueResponse, ApiError> {
        let v1::DeleteValueRequest { store, key, expected_revision, request_id } = request;
        // A tombstone takes space too. So while the storage quota is used up, one is written only if the key has a
        // value, whose space compaction can then free.
        if ["", ANY_VERSION, NO_VERSION].contains(&expected_revision.as_str()) && self.is_storage_full(&store).await? {
            let get = v1::GetValueRequest { store: store.clone(), key: key.clone() };
            match self.handle_get_value(get, deadline).await {
                Err(error) if error.reason() == Reason::ValueNotFound => return Ok(v1::DeleteValueResponse {}),
                found => _ = found?,
            }
        }
        let attributes = [TOMBSTONE_ATTRIBUTE].into_iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
        let change = v1::Message { attributes: attributes.collect(), ..v1::Message::default() };
        self.change_value(store, key, change, expected_revision, request_id, deadline).await?;
        Ok(v1::DeleteValueResponse {})
    }

    async fn is_storage_full(&self, store: &str) -> Result<bool, ApiError> {
        let meters = self.enter(Admission::default(), &|needs| needs.on(Permission::TopicsPublish, store)).await?;
        Ok(meters.check_storage().is_err())
    }

    /// Appends a value or a tombstone, and returns its message id.
    async fn change_value(
        &self,
        topic: String,
        key: String,
        change: v1::Message,
        expected: String,
        request_id: String,
        deadline: Deadline,
    ) -> Result<String, ApiError> {
        self.store(&topic).await?;
        check_key(&key)?;
        if key.len() + change.data.len() > TRANSACTION_DATA_BYTES {
            let expected = format!("at most {TRANSACTION_DATA_BYTES} bytes together with the key");
            return Err(ApiError::invalid_length(Reason::MessageTooLarge, "value", change.data.len(), &expected));
        }
        if !["", ANY_VERSION, NO_VERSION].contains(&expected.as_str()) && MessageId::parse(&expected).is_err() {
            let valid = "a revision, `none` or `any`";
            return Err(ApiError::invalid(Reason::InvalidArgument, "expected_revision", &expected, valid));
        }

        let expected_version = if expected.is_empty() { ANY_VERSION.to_owned() } else { expected };
        let subject = format!("key {key:?} of store {topic}");
        let expected = expected_version.clone();
        let request = v1::AppendToStreamRequest {
            topic,
            key,
            expected_version,
            events: vec![change],
            request_id,
            ..Default::default()
        };
        match self.handle_append_to_stream(request, deadline).await {
            Err(error) if error.reason() == Reason::VersionMismatch => {
                let Some(revision) = error.fact("version") else { return Err(error) };
                let text = format!("{subject} has the revision {revision}, not {expected}");
                Err(ApiError::new(Reason::VersionMismatch, text).with("version", &revision))
            }
            Err(error) if error.reason() == Reason::SchemaViolation => Err(error.with_field_renamed("value")),
            appended => Ok(appended?.version),
        }
    }

    async fn store(&self, name: &str) -> Result<Arc<TopicState>, ApiError> {
        if name.is_empty() {
            return Err(ApiError::missing("store"));
        }
        let topic = self.cluster.topic(TopicName::parse(name)?.as_str()).await?;
        if self.cluster.map.current().is_store(topic.id) {
            return Ok(topic);
        }
        let text = format!("topic {name} isn't a key-value store; `quorate kv create` makes one");
        Err(ApiError::new(Reason::TopicNotKeyed, text).with("topic", &name))
    }
}

fn check_key(key: &str) -> Result<(), ApiError> {
    if key.is_empty() {
        return Err(ApiError::missing("key"));
    }
    if key.len() <= ORDERING_KEY_BYTES_MAX {
        return Ok(());
    }
    let text = format!("key: has {} bytes; expected 1 to {ORDERING_KEY_BYTES_MAX}", key.len());
    Err(ApiError::new(Reason::InvalidOrderingKey, text).with("field", &"key"))
}

/// Converts a record to a value or a deletion. The key is converted lossily, because a Kafka producer may have written
/// one that isn't UTF-8.
fn entry(partition: PartitionId, offset: Offset, record: Record) -> v1::KeyValue {
    let deleted = is_tombstone(&record);
    v1::KeyValue {
        key: String::from_utf8_lossy(&record.ordering_key).into_owned(),
        revision: if deleted { NO_VERSION.to_owned() } else { MessageId::new(partition, offset).to_string() },
        update_time: Some(convert::timestamp(record.timestamp_ms)),
        value: record.data,
        deleted,
    }
}
