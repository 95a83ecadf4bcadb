//! Deletes streams.

use quorate_proto::v1 as pb;
use quorate_proto::v1::stream_service_client::StreamServiceClient;
use quorate_types::Reason;

use super::{Expected, Streams, Version};
use crate::call::call_lasting_if;
use crate::error::ClientError;

impl Streams {
    /// Deletes the events of a stream and its snapshots, if the stream has the expected version. Returns the number of
    /// deleted events, and the version. The stream keeps that version, so the next append must expect it.
    ///
    /// # Errors
    /// `VERSION_MISMATCH`, `TOPIC_NOT_KEYED`, `TOO_MANY_DELETED`. The snapshots may be deleted even so, and so may the
    /// first events of a stream with more than 1,000. With [`Expected::Any`], a lost response isn't retried.
    pub async fn delete(&self, key: &str, expected: impl Into<Expected>) -> Result<(u64, Version), ClientError> {
        self.client.resolve(&self.topic).await?;
        // The snapshots are deleted first, because a snapshot that outlived its events would bring the state back.
        let snapshots = self.client.streams(format!("{}.snapshots", self.topic));
        match snapshots.delete_events(key, Expected::Any, true).await {
            Err(error) if error.is(Reason::TopicNotFound) || error.is(Reason::TopicNotKeyed) => {}
            // With `.snapshots`, the name is too long for a topic, so there are no snapshots.
            Err(error) if error.is(Reason::InvalidName) => {}
            // A caller who can't see the topic can't load its snapshots either.
            Err(error) if error.is(Reason::PermissionDenied) && snapshots.partition(key).is_none() => {}
            deleted => _ = deleted?,
        }
        // Without an expected version, a retry would also delete the events that were appended since the first attempt.
        let expected = expected.into();
        self.delete_events(key, expected, expected != Expected::Any).await
    }

    async fn delete_events(
        &self,
        key: &str,
        expected: Expected,
        is_idempotent: bool,
    ) -> Result<(u64, Version), ClientError> {
        let topic = self.topic.to_string();
        let key = key.to_owned();
        let expected_version = expected.to_string();
        let request = pb::DeleteStreamRequest { topic, key, expected_version };
        // The call gets a longer timeout, because the node reads the whole stream before it deletes the events.
        let router = self.client.router();
        let answered = call_lasting_if(router, "DeleteStream", router.retry().attempt, is_idempotent, |channel| {
            let request = request.clone();
            Box::pin(async move { StreamServiceClient::new(channel).delete_stream(request).await })
        });
        let pb::DeleteStreamResponse { deleted, version } = answered.await.into_result()?;
        Ok((deleted, version.parse()?))
    }
}
