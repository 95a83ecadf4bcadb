//! [`Connection`]: gRPC calls to the first node of a cluster, which forwards them to the leaders.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::channel::mpsc::UnboundedReceiver;
use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::StatusExt as _;

use crate::reference::mismatch::Mismatch;
use crate::reference::operations::Caller;
use crate::reference::run::AGREEMENT_TIME;
use crate::reference::surface::Usage;
use crate::world::Access;

/// The reasons which say that a call was not executed, and may succeed later.
const TRANSIENT_REASONS: [&str; 5] = ["NO_LEADER", "NOT_LEADER", "UNREACHABLE", "DRAINING", "OVERLOADED"];

/// An error of the broker.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) reason: String,
    pub(super) message: String,
}

impl Refusal {
    pub(super) fn new(reason: &str, message: impl Display) -> Self {
        Self { reason: reason.to_owned(), message: message.to_string() }
    }

    pub(super) fn of(status: &Status) -> Self {
        let reason = status.get_details_error_info().map(|info| info.reason);
        // A status without details comes from the transport.
        let fallback = if status.code() == Code::Unavailable { "UNREACHABLE" } else { status.code().description() };
        Self::new(reason.as_deref().unwrap_or(fallback), status.message())
    }

    pub(super) fn is_transient(&self) -> bool {
        TRANSIENT_REASONS.contains(&self.reason.as_str())
    }
}

/// A read, or a step that must succeed, has failed.
impl From<Refusal> for Mismatch {
    fn from(refusal: Refusal) -> Self {
        Self::in_cluster(&format!("a call fails with {}", refusal.reason), refusal.message)
    }
}

pub(super) struct Connection {
    pub(super) access: Access,
    channel: Channel,
    /// Empty until a step needs access control.
    pub(super) keys: BTreeMap<Caller, String>,
    /// The administrator's key, in a sequence that will need access control. Pulls and share sessions send it from the
    /// start, because the broker counts the pulls with a key and those without one as two workers.
    pub(super) worker_key: Option<String>,
    /// It is shared with the connections to later clusters.
    pub(super) usage: Rc<RefCell<Usage>>,
}

fn channel_to(access: &Access) -> Channel {
    let access = access.clone();
    let connect = tower::service_fn(move |_| {
        let access = access.clone();
        async move { access.connect(&access.servers()[0]).await.map(TokioIo::new) }
    });
    Endpoint::from_static("http://localhost").connect_with_connector_lazy(connect)
}

impl Connection {
    pub(super) fn new(access: Access, usage: Rc<RefCell<Usage>>) -> Self {
        Self { channel: channel_to(&access), access, keys: BTreeMap::new(), worker_key: None, usage }
    }

    /// Replaces the channel after a node's restart, so that no call fails on the old one.
    pub(super) fn reconnect(&mut self) {
        self.channel = channel_to(&self.access);
    }

    pub(super) fn surface(&self) -> BTreeSet<String> {
        self.usage.borrow().names()
    }

    /// Calls an RPC as the administrator. `rpc` is such as `TopicService/GetTopic`, or a full path.
    pub(super) async fn call<R: Message + Default>(&self, rpc: &str, request: impl Message) -> Result<R, Refusal> {
        self.call_as(Caller::Admin, rpc, request).await
    }

    /// Calls an RPC whose response has nothing to compare.
    pub(super) async fn send(&self, rpc: &str, request: impl Message) -> Result<(), Refusal> {
        self.call(rpc, request).await
    }

    pub(super) async fn call_as<R: Message + Default>(
        &self,
        caller: Caller,
        rpc: &str,
        request: impl Message,
    ) -> Result<R, Refusal> {
        self.call_with_key(self.key_of(caller), rpc, request).await
    }

    /// The key that a caller sends, once a step has needed access control.
    pub(super) fn key_of(&self, caller: Caller) -> Option<&str> {
        self.keys.get(&caller).map(String::as_str)
    }

    /// Calls an RPC that pulls messages, always as the same worker.
    pub(super) async fn pull<R: Message + Default>(&self, rpc: &str, request: impl Message) -> Result<R, Refusal> {
        self.call_with_key(self.worker_key.as_deref(), rpc, request).await
    }

    async fn call_with_key<R: Message + Default>(
        &self,
        key: Option<&str>,
        rpc: &str,
        request: impl Message,
    ) -> Result<R, Refusal> {
        let response = self.call_until_definite(key, rpc, request.encode_to_vec().into()).await?;
        R::decode(response).map_err(|error| Refusal::new("a malformed response", error))
    }

    async fn call_until_definite(&self, key: Option<&str>, rpc: &str, request: Bytes) -> Result<Bytes, Refusal> {
        let path = if rpc.contains('.') { format!("/{rpc}") } else { format!("/quorate.v1.{rpc}") };
        let began = Instant::now();
        loop {
            match self.call_once(key, &path, request.clone()).await.map_err(|status| Refusal::of(&status)) {
                Ok(response) => {
                    self.usage.borrow_mut().note_rpc(&path, request);
                    return Ok(response);
                }
                Err(refusal) if refusal.is_transient() && began.elapsed() < AGREEMENT_TIME => {
                    sleep(Duration::from_millis(200)).await;
                }
                Err(refusal) => return Err(refusal),
            }
        }
    }

    async fn call_once(&self, key: Option<&str>, path: &str, body: Bytes) -> Result<Bytes, Status> {
        let (mut grpc, mut request, path) = self.prepare(key, path, body).await?;
        request.set_timeout(AGREEMENT_TIME);
        Ok(grpc.unary(request, path, RawCodec).await?.into_inner())
    }

    /// Opens a stream in both directions, as the administrator.
    pub(super) async fn open_stream(
        &self,
        path: &str,
        requests: UnboundedReceiver<Bytes>,
    ) -> Result<Streaming<Bytes>, Refusal> {
        let opened = async {
            let (mut grpc, request, path) = self.prepare(self.key_of(Caller::Admin), path, requests).await?;
            grpc.streaming(request, path, RawCodec).await
        };
        opened.await.map(Response::into_inner).map_err(|status| Refusal::of(&status))
    }

    async fn prepare<T>(
        &self,
        key: Option<&str>,
        path: &str,
        body: T,
    ) -> Result<(Grpc<Channel>, Request<T>, PathAndQuery), Status> {
        let internal = |error: &dyn std::error::Error| Status::internal(error.to_string());
        let mut request = Request::new(body);
        if let Some(key) = key {
            let value = format!("Bearer {key}").parse().map_err(|error| internal(&error))?;
            request.metadata_mut().insert("authorization", value);
        }
        let path = path.parse().map_err(|error| internal(&error))?;

        let mut grpc = Grpc::new(self.channel.clone());
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok((grpc, request, path))
    }
}

/// Passes encoded messages through, so that tonic's code is compiled once for all RPCs.
#[derive(Clone, Copy)]
struct RawCodec;

impl Codec for RawCodec {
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

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
