//! One path through tonic for all unary RPCs.
//!
//! tonic's framing is generic over the messages, so it would be compiled once for each RPC, on both sides. `build.rs`
//! makes the generated clients and servers call this module instead, which hands tonic boxed messages. That costs an
//! allocation for each message. Streams keep their typed path.

use std::any::Any;

use prost::Message;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Body as HttpBody, BoxFuture, Bytes, StdError};
use tonic::server::UnaryService;
use tonic::{Request, Response, Status};

use crate::codec::buffers;

/// A decoded message of any type.
pub(crate) struct Incoming(Box<dyn Any + Send + Sync>);

/// A message of any type that is to be encoded.
pub(crate) struct Outgoing(Box<dyn Encode>);

/// The part of [`Message`] that encodes, which can be called through a box.
pub(crate) trait Encode: Send + Sync {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>);
}

impl<M: Message> Encode for M {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) {
        buffer.reserve(self.encoded_len());
        self.encode_raw(buffer);
    }
}

/// A codec that encodes any message, and decodes messages of one type.
#[derive(Clone, Copy)]
pub(crate) struct BoxingCodec(fn(&mut DecodeBuf<'_>) -> Result<Incoming, Status>);

impl BoxingCodec {
    fn decoding<M: Message + Default + 'static>() -> Self {
        Self(|buffer| match M::decode(buffer) {
            Ok(message) => Ok(Incoming(Box::new(message))),
            Err(error) => Err(Status::internal(error.to_string())),
        })
    }

    /// The codec for the requests of a server's method.
    pub(crate) fn for_method<Q: Message + Default + 'static>(_: &impl UnaryService<Q>) -> Self {
        Self::decoding::<Q>()
    }
}

impl Codec for BoxingCodec {
    type Encode = Outgoing;
    type Decode = Incoming;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for BoxingCodec {
    type Item = Outgoing;
    type Error = Status;

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }

    fn encode(&mut self, message: Outgoing, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.0.as_ref().encode_into(buffer);
        Ok(())
    }
}

impl Decoder for BoxingCodec {
    type Item = Incoming;
    type Error = Status;

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Incoming>, Status> {
        self.0(buffer).map(Some)
    }
}

fn boxed<M: Message + 'static>(message: M) -> Outgoing {
    Outgoing(Box::new(message))
}

fn unboxed<M: 'static>(message: Incoming) -> M {
    *message.0.downcast().expect("the call's codec was made for this type")
}

/// A server's method that takes and returns boxed messages.
pub(crate) struct BoxedMethod(Box<dyn FnMut(Request<Incoming>) -> BoxFuture<Response<Outgoing>, Status> + Send>);

impl BoxedMethod {
    pub(crate) fn new<Q: 'static, A: Message + 'static>(
        mut method: impl UnaryService<Q, Response = A, Future = BoxFuture<Response<A>, Status>> + Send + 'static,
    ) -> Self {
        Self(Box::new(move |request| {
            let response = method.call(request.map(unboxed));
            Box::pin(async move { response.await.map(|response| response.map(boxed)) })
        }))
    }
}

impl UnaryService<Incoming> for BoxedMethod {
    type Response = Outgoing;
    type Future = BoxFuture<Response<Outgoing>, Status>;

    fn call(&mut self, request: Request<Incoming>) -> Self::Future {
        self.0(request)
    }
}

/// Makes a client's unary call.
pub(crate) async fn call<T, Q: Message + 'static, A: Message + Default + 'static>(
    client: &mut tonic::client::Grpc<T>,
    request: Request<Q>,
    path: PathAndQuery,
) -> Result<Response<A>, Status>
where
    T: GrpcService<Body>,
    T::ResponseBody: HttpBody<Data = Bytes> + Send + 'static,
    <T::ResponseBody as HttpBody>::Error: Into<StdError>,
{
    client.unary(request.map(boxed), path, BoxingCodec::decoding::<A>()).await.map(|response| response.map(unboxed))
}
