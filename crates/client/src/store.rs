//! [`Store`]: values by key, in a topic that is keyed and compacted.

mod batching;
mod watch;

pub use watch::{Change, Watch, WatchOptions};

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::stream::{self, Stream, TryStreamExt as _};
use quorate_proto::v1 as pb;
use quorate_proto::v1::key_value_service_client::KeyValueServiceClient;
use quorate_proto::v1::value_operation::Request;
use quorate_proto::v1::value_result::Outcome;
use quorate_types::{Executed, Reason};

use crate::ANSWER_BYTES_MAX;
use crate::call::{call, try_nodes};
use crate::client::Client;
use crate::error::{Cause, ClientError};
use crate::retry::Deadline;
use crate::streams::{Expected, Version};
use crate::topics::{Compaction, CreatedTopic, Topic, TopicSpec, Topics};
use crate::wire::request_id;

/// The most entries that a node lists in one page.
const PAGE_SIZE_MAX: u32 = 1_000;

/// A key-value store; from [`Client::store`]. Gets, puts and deletes are linearizable. Cheap to clone.
///
/// ```no_run
/// # use quorate_client::{Client, ClientError, TopicSpec, Version};
/// # async fn example(client: Client) -> Result<(), ClientError> {
/// client.topics().create_store_if_missing(TopicSpec::named("settings")).await?;
/// let settings = client.store("settings");
/// let revision = settings.put_if("colour", "red", Version::NONE).await?;
/// settings.put_if("colour", "green", revision).await?;
/// assert_eq!(settings.get("colour").await?.unwrap().value, "green");
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Store {
    client: Client,
    name: Arc<str>,
}

/// A key with its value.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// Text of 1 to 1,024 bytes.
    pub key: String,
    /// May be empty.
    pub value: Bytes,
    /// The id of the message that set the value, for [`Store::put_if`].
    pub revision: Version,
    /// When the value was set.
    pub update_time: SystemTime,
}

/// Options for [`Store::list_with`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListOptions {
    /// Leaves the values empty, as in [`Store::list_keys`].
    pub keys_only: bool,
    /// Lists in the order of [`Store::list_by_revision`].
    pub by_revision: bool,
    /// The most entries that one call fetches: 1 to 1,000, which is the default.
    pub page_size: Option<u32>,
}

impl Topics {
    /// Creates a key-value store: a topic that is keyed and compacted. Its partition count can't change.
    ///
    /// # Errors
    /// As [`Topics::create_keyed`].
    pub async fn create_store(&self, spec: TopicSpec) -> Result<CreatedTopic, ClientError> {
        self.compacting().create_keyed(spec).await
    }

    /// Like [`Topics::create_if_missing`], but a new topic is a [store](Topics::create_store).
    ///
    /// # Errors
    /// As [`Topics::create_keyed_if_missing`].
    pub async fn create_store_if_missing(&self, spec: TopicSpec) -> Result<Topic, ClientError> {
        self.compacting().create_keyed_if_missing(spec).await
    }

    fn compacting(&self) -> Self {
        let compaction: Compaction = self.options.compaction.flatten().unwrap_or_default();
        self.clone().with_compaction(Some(compaction))
    }
}

impl Store {
    pub(crate) fn new(client: Client, name: String) -> Self {
        Self { client, name: name.into() }
    }

    /// Returns a key's entry; `None` if it has no value.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`; `TOPIC_NOT_KEYED` if the topic is no store.
    pub async fn get(&self, key: &str) -> Result<Option<Entry>, ClientError> {
        let request = pb::GetValueRequest { store: self.name.to_string(), key: key.to_owned() };
        match self.run("GetValue", key, Request::Get(request)).await {
            Ok(Outcome::Get(pb::GetValueResponse { entry: Some(entry) })) => entry.try_into().map(Some),
            Ok(_) => Err(ClientError::new(Cause::Protocol, "an answer without a value")),
            Err(error) if error.is(Reason::ValueNotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Sets a key's value, and returns its new revision. Retries never put twice.
    ///
    /// # Errors
    /// As [`get`](Self::get); `MESSAGE_TOO_LARGE`.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<Version, ClientError> {
        self.put_if(key, value, Expected::Any).await
    }

    /// Compare-and-set: like [`put`](Self::put), but only if the key has the expected revision. A key without a value
    /// has the revision [`Version::NONE`].
    ///
    /// # Errors
    /// `VERSION_MISMATCH`: [`ClientError::current_version`] returns the key's revision.
    pub async fn put_if(
        &self,
        key: &str,
        value: impl Into<Bytes>,
        expected: impl Into<Expected>,
    ) -> Result<Version, ClientError> {
        let request = pb::PutValueRequest {
            store: self.name.to_string(),
            key: key.to_owned(),
            value: value.into(),
            expected_revision: expected.into().to_string(),
            request_id: request_id(),
        };
        match self.run("PutValue", key, Request::Put(request)).await? {
            Outcome::Put(response) => response.revision.parse(),
            _ => Err(ClientError::new(Cause::Protocol, "an answer without a revision")),
        }
    }

    /// Removes a key's value. Succeeds also if it has none.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn delete(&self, key: &str) -> Result<(), ClientError> {
        self.delete_if(key, Expected::Any).await
    }

    /// Like [`delete`](Self::delete), but only if the key has the expected revision.
    ///
    /// # Errors
    /// As [`put_if`](Self::put_if).
    pub async fn delete_if(&self, key: &str, expected: impl Into<Expected>) -> Result<(), ClientError> {
        let request = pb::DeleteValueRequest {
            store: self.name.to_string(),
            key: key.to_owned(),
            expected_revision: expected.into().to_string(),
            request_id: request_id(),
        };
        self.run("DeleteValue", key, Request::Delete(request)).await.map(drop)
    }

    /// Runs an operation with retries. Its first attempt goes to the key's leader, and shares a call with others.
    async fn run(&self, rpc: &'static str, key: &str, request: Request) -> Result<Outcome, ClientError> {
        let operation = &pb::ValueOperation { request: Some(request) };
        let router = self.client.router();
        let partition = self.client.partition_of(&self.name, key);
        let batches = &router.value_batches;
        let in_progress = batches.begin();
        let mut may_batch = in_progress.is_concurrent;
        let answered = try_nodes(router, rpc, partition, Deadline::after(router.retry().total), |address, channel| {
            // Retries aren't batched: they have less time left than new operations.
            let may_batch = std::mem::take(&mut may_batch);
            async move {
                let timeout = router.retry().attempt;
                if may_batch && let Some(outcome) = batches.call(&address, timeout, || channel.clone(), operation).await
                {
                    return outcome;
                }
                batching::send_alone(channel, operation.clone()).boxed().await
            }
        });
        answered.await.into_result().map_err(certain_if_mismatch)
    }

    /// Lists the entries whose keys begin with `prefix`, a page at a time and in no particular order. A key that is put
    /// meanwhile isn't listed again. The stream ends after an error.
    pub fn list(&self, prefix: &str) -> impl Stream<Item = Result<Entry, ClientError>> + Send + use<> {
        self.list_with(prefix, ListOptions::default())
    }

    /// Like [`list`](Self::list), with empty values.
    pub fn list_keys(&self, prefix: &str) -> impl Stream<Item = Result<Entry, ClientError>> + Send + use<> {
        self.list_with(prefix, ListOptions { keys_only: true, ..ListOptions::default() })
    }

    /// Like [`list`](Self::list), by partition and then by revision, the oldest first. This list reads the store's
    /// whole log, and a key that is put meanwhile may be listed again.
    pub fn list_by_revision(&self, prefix: &str) -> impl Stream<Item = Result<Entry, ClientError>> + Send + use<> {
        self.list_with(prefix, ListOptions { by_revision: true, ..ListOptions::default() })
    }

    /// Like [`list`](Self::list), with options.
    pub fn list_with(
        &self,
        prefix: &str,
        options: ListOptions,
    ) -> impl Stream<Item = Result<Entry, ClientError>> + Send + use<> {
        let first = pb::ListValuesRequest {
            store: self.name.to_string(),
            prefix: prefix.to_owned(),
            page_size: options.page_size.unwrap_or(PAGE_SIZE_MAX),
            page_token: String::new(),
            keys_only: options.keys_only,
            by_revision: options.by_revision,
        };
        let pages = stream::try_unfold((self.client.clone(), Some(first)), async |(client, request)| {
            let Some(request) = request else { return Ok::<_, ClientError>(None) };
            let answered = call(client.router(), "ListValues", |channel| {
                let request = request.clone();
                let client = KeyValueServiceClient::new(channel);
                Box::pin(async move { client.max_decoding_message_size(ANSWER_BYTES_MAX).list_values(request).await })
            });
            let pb::ListValuesResponse { entries, next_page_token: page_token } = answered.await.into_result()?;
            let next = (!page_token.is_empty()).then_some(pb::ListValuesRequest { page_token, ..request });
            Ok(Some((stream::iter(entries.into_iter().map(Entry::try_from)), (client, next))))
        });
        pages.try_flatten()
    }

    /// Follows the keys that begin with `prefix`: first the changes that compaction has left, then
    /// [`Change::CaughtUp`], then every new change.
    pub fn watch(&self, prefix: &str) -> Watch {
        Watch::new(self, prefix, WatchOptions::default())
    }

    /// Like [`watch`](Self::watch), but begins with [`Change::CaughtUp`].
    pub fn watch_new(&self, prefix: &str) -> Watch {
        Watch::new(self, prefix, WatchOptions { only_new: true, ..WatchOptions::default() })
    }

    /// Like [`watch`](Self::watch), with options, and returns once the watch has begun: it gets every later change.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn open_watch(&self, prefix: &str, options: WatchOptions) -> Result<Watch, ClientError> {
        Watch::open(self, prefix, options).await
    }
}

/// Marks `VERSION_MISMATCH` as not executed, even after an attempt whose response was lost. If that attempt had
/// succeeded, the broker would have recognised the request id instead of reporting a mismatch.
fn certain_if_mismatch(error: ClientError) -> ClientError {
    if error.is(Reason::VersionMismatch) { error.with_executed(Executed::No) } else { error }
}

impl TryFrom<pb::KeyValue> for Entry {
    type Error = ClientError;

    fn try_from(
        pb::KeyValue { key, value, revision, update_time, deleted: _ }: pb::KeyValue,
    ) -> Result<Self, ClientError> {
        let update_time = update_time.and_then(|time| time.try_into().ok()).unwrap_or(SystemTime::UNIX_EPOCH);
        Ok(Self { key, value, revision: revision.parse()?, update_time })
    }
}
