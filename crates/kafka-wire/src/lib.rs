//! Kafka's wire format. `build.rs` generates the messages from Kafka's own definitions, for the offered versions.
//!
//! Decoding allocates only for data that is present, and refuses a request of more than [`ELEMENTS_MAX`] elements.
//! Records and other bytes are slices of the frame. Encoding doesn't copy large record batches.

mod api;
pub mod client;
mod error_code;
mod field;
mod frame;
mod reader;
#[cfg(test)]
mod tests;
mod writer;

pub use self::api::{Api, Request, Response, reencode};
pub use self::error_code::ErrorCode;
pub use self::field::{Field, Records, Uuid};
pub use self::frame::{Frame, RequestHeader, decode_request, decode_response, encode_request, encode_response};
pub use self::reader::{DecodeError, ELEMENTS_MAX, Reader};
pub use self::writer::Writer;

/// The requests and responses. `messages/*.json` describes their fields.
#[allow(missing_docs, unused_imports, unused_mut, clippy::all, clippy::wildcard_imports, reason = "generated code")]
#[allow(clippy::too_many_lines, reason = "generated code")]
pub mod messages {
    use bytes::Bytes;

    use super::field::Struct;
    use super::{DecodeError, ErrorCode, Field, Reader, Records, Response, Uuid, Writer};

    include!(concat!(env!("OUT_DIR"), "/messages.rs"));
}
