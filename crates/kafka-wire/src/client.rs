//! One client connection, for tests and the simulation. It has no retries and doesn't look for leaders.

use std::io;

use bytes::{BufMut, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::{Request, decode_response, encode_request};

/// A connection to a node.
#[derive(Debug)]
pub struct Client<S> {
    stream: S,
    client_id: String,
    last_correlation_id: i32,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    /// Creates a client on a stream that is already connected.
    pub fn new(stream: S) -> Self {
        Self { stream, client_id: "quorate".to_owned(), last_correlation_id: 0 }
    }

    /// Sets the client id of the requests.
    #[must_use]
    pub fn with_client_id(self, client_id: &str) -> Self {
        Self { client_id: client_id.to_owned(), ..self }
    }

    /// The underlying stream, so that a test can send or read raw bytes.
    pub fn stream(&mut self) -> &mut S {
        &mut self.stream
    }

    /// Sends a request and waits for its response. If the future is dropped, the connection is of no further use.
    ///
    /// # Errors
    /// If the connection fails, or the response is malformed or belongs to another request.
    pub async fn call<R: Request>(&mut self, version: i16, request: &R) -> io::Result<R::Response> {
        let sent = self.send(version, request).await?;
        let (received, response) = self.receive_numbered::<R>(version).await?;
        if received != sent {
            return Err(io::Error::other(format!("request {sent} got the response to request {received}")));
        }
        Ok(response)
    }

    /// Sends a request, and returns its correlation id.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn send<R: Request>(&mut self, version: i16, request: &R) -> io::Result<i32> {
        self.last_correlation_id = self.last_correlation_id.wrapping_add(1);
        let frame = encode_request(version, self.last_correlation_id, &self.client_id, request);
        self.stream.write_all(&frame.into_bytes()).await?;
        self.stream.flush().await?;
        Ok(self.last_correlation_id)
    }

    /// Receives the next response, which must be to a request of type `R`.
    ///
    /// # Errors
    /// If the connection fails, or the response is malformed.
    pub async fn receive<R: Request>(&mut self, version: i16) -> io::Result<R::Response> {
        Ok(self.receive_numbered::<R>(version).await?.1)
    }

    /// Like [`Client::receive`], and also returns the correlation id.
    ///
    /// # Errors
    /// If the connection fails, or the response is malformed.
    pub async fn receive_numbered<R: Request>(&mut self, version: i16) -> io::Result<(i32, R::Response)> {
        let length = self.stream.read_u32().await? as usize;
        let mut frame = Vec::new().limit(length);
        while frame.has_remaining_mut() {
            if self.stream.read_buf(&mut frame).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        decode_response::<R>(version, Bytes::from(frame.into_inner()))
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }
}
