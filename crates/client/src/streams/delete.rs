//! Deletes streams.

use quorate_proto::v1 as pb;
use quorate_proto::v1::stream_service_client::StreamServiceClient;

use super::{Expected, Streams, Version};
use crate::call::call_lasting_if;
use crate::error::ClientError;

impl Streams {
    /// Deletes the events of a stream and its snapshots, if the stream has the expected version. Returns the number of
    /// deleted events, and the version. The stream keeps that version, so the next append must expect it.
    ///
    /// # Errors
    /// `VERSION_MISMATCH`, `TOPIC_NOT_KEYED`, `TOO_MANY_DELETED`. After the last, the snapshots and the first events of
    /// a stream with more than 1,000 may be deleted. With [`Expected::Any`], a lost response isn't retried.
    pub async fn delete(&self, key: &str, expected: impl Into<Expected>) -> Result<(u64, Version), ClientError> {
        let expected = expected.into();
        // Without an expected version, a retry would also delete the events that were appended since the first attempt.
        let is_idempotent = expected != Expected::Any;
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
