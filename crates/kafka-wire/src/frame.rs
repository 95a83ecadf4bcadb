//! Whole requests and responses: a length of four bytes, a header and a body.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes};

use super::{Api, DecodeError, ELEMENTS_MAX, Field, Reader, Request, Writer};

/// The header of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestHeader {
    /// The API's number; see [`Api::from_key`].
    pub api_key: i16,
    /// The version of the API.
    pub version: i16,
    /// The request's number. The response repeats it, so that the client can match the two.
    pub correlation_id: i32,
    /// The client's name for itself. Empty if it is null; bytes that aren't UTF-8 are replaced.
    pub client_id: String,
}

impl RequestHeader {
    /// Splits a frame, without its length, into header and body. The body is meaningless if the API or the version
    /// isn't offered.
    ///
    /// # Errors
    /// If the header is malformed.
    pub fn decode(frame: Bytes) -> Result<(Self, Bytes), DecodeError> {
        let mut from = Reader::new(frame, 0, false, 0);
        let api_key = i16::read(&mut from)?;
        let version = i16::read(&mut from)?;
        let correlation_id = i32::read(&mut from)?;
        let client_id = String::from_utf8_lossy(&from.string_bytes()?.unwrap_or_default()).into_owned();
        let header = Self { api_key, version, correlation_id, client_id };
        let is_flexible = header.offered_api().is_some_and(|api| api.is_flexible(version));
        let mut from = Reader::new(from.into_rest(), version, is_flexible, ELEMENTS_MAX);
        from.skip_tagged()?;
        Ok((header, from.into_rest()))
    }

    /// The API, if it is offered in this version.
    #[must_use]
    pub fn offered_api(&self) -> Option<Api> {
        Api::from_key(self.api_key).filter(|api| api.versions().contains(&self.version))
    }
}

/// Decodes the body of a request. Bytes after its last field are ignored, as Kafka does: some clients send a few.
///
/// # Errors
/// If the body is malformed, or has more than [`ELEMENTS_MAX`] elements.
pub fn decode_request<R: Request>(version: i16, body: Bytes) -> Result<R, DecodeError> {
    R::read(&mut Reader::new(body, version, R::API.is_flexible(version), ELEMENTS_MAX))
}

/// Encodes the response to a request of type `R`.
pub fn encode_response<R: Request>(version: i16, correlation_id: i32, response: &R::Response) -> Frame {
    let mut to = Frame::begin(R::API, version);
    correlation_id.write(&mut to);
    if has_flexible_response_header(R::API) {
        to.no_tagged();
    }
    response.write(&mut to);
    Frame::finish(to)
}

/// Encodes a request, as a client does.
pub fn encode_request<R: Request>(version: i16, correlation_id: i32, client_id: &str, request: &R) -> Frame {
    let mut to = Frame::begin(R::API, version);
    R::API.key().write(&mut to);
    version.write(&mut to);
    correlation_id.write(&mut to);
    to.classic_string(Some(client_id));
    to.no_tagged();
    request.write(&mut to);
    Frame::finish(to)
}

/// Decodes a frame, without its length, as a client does. Returns the correlation id and the response.
///
/// # Errors
/// If the frame is malformed.
pub fn decode_response<R: Request>(version: i16, frame: Bytes) -> Result<(i32, R::Response), DecodeError> {
    let mut from = Reader::new(frame, version, R::API.is_flexible(version), usize::MAX);
    let correlation_id = i32::read(&mut from)?;
    if has_flexible_response_header(R::API) {
        from.skip_tagged()?;
    }
    Ok((correlation_id, Field::read(&mut from)?))
}

/// Whether a response's header may have tagged fields. That of ApiVersions never has, because a client must be able to
/// read it before it knows which versions the node offers.
fn has_flexible_response_header(api: Api) -> bool {
    api != Api::ApiVersions
}

/// An encoded request or response, with its length. `write_all_buf` sends it in vectored writes.
#[derive(Clone, Debug)]
pub struct Frame {
    chunks: VecDeque<Bytes>,
    remaining: usize,
}

impl Frame {
    fn begin(api: Api, version: i16) -> Writer {
        let mut to = Writer::new(version, api.is_flexible(version));
        to.put(&[0; 4]);
        to
    }

    fn finish(mut to: Writer) -> Self {
        to.set_frame_length();
        Self { remaining: to.len(), chunks: to.into_chunks() }
    }

    /// Adds a frame at the end, so that one write sends both.
    pub fn append(&mut self, mut next: Frame) {
        self.remaining += next.remaining;
        self.chunks.append(&mut next.chunks);
    }

    /// Copies the frame into one buffer.
    #[must_use]
    pub fn into_bytes(mut self) -> Bytes {
        self.copy_to_bytes(self.remaining)
    }
}

impl Buf for Frame {
    fn remaining(&self) -> usize {
        self.remaining
    }

    fn chunk(&self) -> &[u8] {
        self.chunks.front().map_or(&[], |chunk| chunk)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        slices.iter_mut().zip(&self.chunks).for_each(|(slice, chunk)| *slice = IoSlice::new(chunk));
        slices.len().min(self.chunks.len())
    }

    fn advance(&mut self, mut count: usize) {
        self.remaining -= count;
        while let Some(chunk) = self.chunks.front_mut() {
            if count < chunk.len() {
                return chunk.advance(count);
            }
            count -= chunk.len();
            self.chunks.pop_front();
        }
    }
}
