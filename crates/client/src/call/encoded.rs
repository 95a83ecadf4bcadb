//! [`EncodedCall`]: any unary RPC, with a request that is already encoded.

use std::fmt;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use http::uri::PathAndQuery;
use tonic::Status;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use super::{Attempts, TimedChannel, answer_of};
use crate::client::Client;
use crate::error::{Cause, ClientError};
use crate::retry::{Deadline, RetrySettings};

/// The least timeout of an attempt, because some RPCs wait in the node, such as a poll.
const ATTEMPT_MIN: Duration = Duration::from_secs(10);

/// A unary RPC of the gRPC API, with the client's connections and retries; from [`Client::call`].
#[must_use = "a call does nothing before `send`"]
pub struct EncodedCall {
    client: Client,
    path: String,
    request: Bytes,
    timeout: Duration,
    is_idempotent: bool,
}

impl Client {
    /// Prepares an RPC for which this client has no method. `path` is like `/quorate.v1.TopicService/GetTopic`, and
    /// `request` is its Protobuf message.
    pub fn call(&self, path: impl Into<String>, request: impl Into<Bytes>) -> EncodedCall {
        let timeout = self.router().retry().total;
        EncodedCall { client: self.clone(), path: path.into(), request: request.into(), timeout, is_idempotent: false }
    }
}

impl EncodedCall {
    /// Sets the time for all attempts. Default [`RetrySettings::total`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Also repeats an attempt that may have been executed. By default, that ends the call.
    pub fn idempotent(mut self, is_idempotent: bool) -> Self {
        self.is_idempotent = is_idempotent;
        self
    }

    /// Returns the encoded response.
    ///
    /// # Errors
    /// The RPC's own, or why no node answered in time.
    pub async fn send(self) -> Result<Bytes, ClientError> {
        let invalid = |_| ClientError::invalid_setting(format!("{:?} isn't the path of an RPC", self.path));
        let path = PathAndQuery::try_from(self.path.as_str()).map_err(invalid)?;
        let router = self.client.router();
        let attempt = if self.is_idempotent { router.retry().attempt.max(ATTEMPT_MIN) } else { self.timeout };
        let retry = RetrySettings { attempt, ..router.retry() };
        let mut attempts = Attempts::new(router, retry, "a call", None, Deadline::after(self.timeout));
        attempts.is_idempotent = self.is_idempotent;
        attempts.run(|_, channel| send(channel, path.clone(), self.request.clone())).await.into_result()
    }
}

async fn send(channel: TimedChannel, path: PathAndQuery, request: Bytes) -> Result<Bytes, ClientError> {
    let mut grpc = Grpc::new(channel).max_decoding_message_size(crate::ANSWER_BYTES_MAX);
    grpc.ready().await.map_err(|error| ClientError::new(Cause::Unreachable, error.to_string()))?;
    answer_of(grpc.unary(tonic::Request::new(request), path, Verbatim).await)
}

impl fmt::Debug for EncodedCall {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("EncodedCall").field("path", &self.path).finish_non_exhaustive()
    }
}

/// A codec that leaves messages as they are.
struct Verbatim;

impl Codec for Verbatim {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
