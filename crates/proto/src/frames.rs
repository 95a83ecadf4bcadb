//! The framing of gRPC messages in a body, for the code that doesn't leave it to tonic.

use prost::Message;
use prost::bytes::{Buf, BufMut, Bytes, BytesMut};

/// The size of a message's header: a compression flag and the length.
pub const HEADER_BYTES: usize = 5;

/// After a message of at least this size, [`Frames`] moves the remaining bytes to a new buffer, so that the large
/// buffer is freed together with the message.
const LARGE_BYTES: usize = 16 << 10;

/// Appends an uncompressed message whose encoded size is `length`.
pub fn put(buffer: &mut BytesMut, message: &impl Message, length: u32) {
    buffer.reserve(HEADER_BYTES + length as usize);
    buffer.put_u8(0);
    buffer.put_u32(length);
    message.encode_raw(buffer);
}

/// Splits a body into its uncompressed messages. It doesn't keep the buffer of a large message that it has returned.
#[derive(Default)]
pub struct Frames(BytesMut);

impl Frames {
    /// Adds received data.
    pub fn extend(&mut self, data: &[u8]) {
        self.0.extend_from_slice(data);
    }

    /// Whether all received data has been returned.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The length of the next message, once its header has arrived.
    pub fn next_length(&self) -> Option<usize> {
        Some(u32::from_be_bytes(self.0.get(1..HEADER_BYTES)?.try_into().ok()?) as usize)
    }

    /// Returns the next message if it has arrived completely. Otherwise reserves memory for the rest of the message.
    pub fn next_message(&mut self) -> Option<Bytes> {
        let length = self.next_length()?;
        let received = self.0.len() - HEADER_BYTES;
        if received < length {
            self.0.reserve(length - received);
            return None;
        }
        self.0.advance(HEADER_BYTES);
        let message = self.0.split_to(length).freeze();
        if length >= LARGE_BYTES.max(self.0.len()) {
            self.0 = BytesMut::from(&self.0[..]);
        }
        Some(message)
    }
}
