//! The bytes of a peer stream: gRPC messages of the type [`Frame`], without a copy of large payloads
//! (docs/design/raft.md).
//!
//! A large payload is a chunk of its own in the body, between the chunks with the fields around it. Together they are
//! an ordinary protobuf encoding, which every release decodes.

use std::collections::VecDeque;

use bytes::{Buf, BufMut as _, Bytes, BytesMut};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use quorate_proto::internal::{Envelope, Frame, envelope::Body};
use tonic::Status;

use super::FRAME_BYTES_MAX;

/// gRPC's prefix of a message: a flag for compression, and the length.
const PREFIX_BYTES: usize = 5;
/// The smallest payload that gets a chunk of its own. Smaller ones are copied, because each chunk costs a system call.
const SHARED_BYTES_MIN: usize = 32 << 10;
/// Received chunks below this size are joined once a message has many, so that tiny ones can't multiply its memory.
const JOINED_BYTES_MAX: usize = 4 << 10;
const UNJOINED_CHUNKS_MAX: usize = 16;

// The numbers of the fields in `raft.proto` that lead to a payload.
const FRAME_ENVELOPES: u32 = 1;
const ENVELOPE_APPEND: u32 = 8;
const ENVELOPE_PROPOSE: u32 = 15;
const APPEND_ENTRIES: u32 = 3;
const ENTRY_BODY: u32 = 3;
const PROPOSE_COMMAND: u32 = 1;

/// Appends the chunks of one message.
pub(super) fn encode(frame: Frame, chunks: &mut VecDeque<Bytes>) -> Result<(), Status> {
    let bytes = frame.encoded_len();
    let length = u32::try_from(bytes).ok().filter(|_| bytes <= FRAME_BYTES_MAX).ok_or_else(|| too_large(bytes))?;
    let shared: usize = frame.envelopes.iter().map(shared_bytes).sum();
    let mut encoder = Encoder { fields: BytesMut::with_capacity(PREFIX_BYTES + bytes - shared), chunks };
    encoder.fields.put_u8(0);
    encoder.fields.put_u32(length);
    if shared == 0 {
        frame.encode_raw(&mut encoder.fields);
    } else {
        frame.envelopes.into_iter().for_each(|envelope| encoder.put_envelope(envelope));
    }
    let rest = encoder.fields.freeze();
    chunks.extend((!rest.is_empty()).then_some(rest));
    Ok(())
}

fn too_large(bytes: usize) -> Status {
    Status::out_of_range(format!("a frame has {bytes} bytes, and the limit is {FRAME_BYTES_MAX}"))
}

/// The size of the payloads that get their own chunks.
fn shared_bytes(envelope: &Envelope) -> usize {
    let shared = |payload: &Bytes| if payload.len() >= SHARED_BYTES_MIN { payload.len() } else { 0 };
    match &envelope.body {
        Some(Body::Append(append)) => append.entries.iter().map(|entry| shared(&entry.body)).sum(),
        Some(Body::Propose(propose)) => shared(&propose.command),
        _ => 0,
    }
}

/// Writes each message without the field that leads to a payload, and then that field. Protobuf allows any order.
struct Encoder<'a> {
    /// The encoded bytes that haven't been added to `chunks` yet.
    fields: BytesMut,
    chunks: &'a mut VecDeque<Bytes>,
}

impl Encoder<'_> {
    fn put_envelope(&mut self, mut envelope: Envelope) {
        self.begin(FRAME_ENVELOPES, envelope.encoded_len());
        let body = envelope.body.take_if(|body| matches!(body, Body::Append(_) | Body::Propose(_)));
        envelope.encode_raw(&mut self.fields);
        match body {
            Some(Body::Append(mut append)) => {
                self.begin(ENVELOPE_APPEND, append.encoded_len());
                let entries = std::mem::take(&mut append.entries);
                append.encode_raw(&mut self.fields);
                for mut entry in entries {
                    self.begin(APPEND_ENTRIES, entry.encoded_len());
                    let body = std::mem::take(&mut entry.body);
                    entry.encode_raw(&mut self.fields);
                    self.put_payload(ENTRY_BODY, body);
                }
            }
            Some(Body::Propose(mut propose)) => {
                self.begin(ENVELOPE_PROPOSE, propose.encoded_len());
                let command = std::mem::take(&mut propose.command);
                propose.encode_raw(&mut self.fields);
                self.put_payload(PROPOSE_COMMAND, command);
            }
            _ => {}
        }
    }

    fn begin(&mut self, field: u32, bytes: usize) {
        encode_key(field, WireType::LengthDelimited, &mut self.fields);
        encode_varint(bytes as u64, &mut self.fields);
    }

    fn put_payload(&mut self, field: u32, payload: Bytes) {
        if payload.is_empty() {
            return;
        }
        self.begin(field, payload.len());
        if payload.len() >= SHARED_BYTES_MIN {
            self.chunks.extend([self.fields.split().freeze(), payload]);
        } else {
            self.fields.put_slice(&payload);
        }
    }
}

/// Decodes messages from the chunks of a body. A payload that arrived in one chunk stays a slice of it.
#[derive(Default)]
pub(super) struct Decoder {
    chunks: VecDeque<Bytes>,
    /// The bytes of small chunks that were copied together. They come after `chunks`.
    joined: BytesMut,
    /// The total size of `chunks` and `joined`.
    bytes: usize,
    /// The length of the next message, once its prefix is read.
    length: Option<usize>,
}

impl Decoder {
    pub(super) fn push(&mut self, chunk: Bytes) {
        self.bytes += chunk.len();
        if chunk.len() < JOINED_BYTES_MAX && self.chunks.len() >= UNJOINED_CHUNKS_MAX {
            self.joined.put_slice(&chunk);
        } else if !chunk.is_empty() {
            self.end_joining();
            self.chunks.push_back(chunk);
        }
    }

    /// Returns `None` until a whole message has arrived.
    pub(super) fn next_frame(&mut self) -> Result<Option<Frame>, Status> {
        if self.length.is_none() && self.bytes >= PREFIX_BYTES {
            self.end_joining();
            if self.get_u8() != 0 {
                return Err(Status::unimplemented("a frame is compressed"));
            }
            let length = self.get_u32() as usize;
            self.length = Some(Some(length).filter(|it| *it <= FRAME_BYTES_MAX).ok_or_else(|| too_large(length))?);
        }
        let Some(length) = self.length.take_if(|length| *length <= self.bytes) else { return Ok(None) };
        self.end_joining();
        let frame = match self.chunk().len() >= length {
            true => Frame::decode(self.copy_to_bytes(length)),
            false => Frame::decode(self.take(length)),
        };
        frame.map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn end_joining(&mut self) {
        if !self.joined.is_empty() {
            self.chunks.push_back(std::mem::take(&mut self.joined).freeze());
        }
    }
}

/// These methods see only `chunks`, so `end_joining` must be called before them.
impl Buf for Decoder {
    fn remaining(&self) -> usize {
        self.bytes
    }

    fn chunk(&self) -> &[u8] {
        self.chunks.front().map_or(&[], |chunk| chunk)
    }

    fn advance(&mut self, mut count: usize) {
        self.bytes -= count;
        while let Some(chunk) = self.chunks.front_mut() {
            if count < chunk.len() {
                return chunk.advance(count);
            }
            count -= chunk.len();
            self.chunks.pop_front();
        }
    }

    fn copy_to_bytes(&mut self, length: usize) -> Bytes {
        if let Some(slice) = self.chunks.front().filter(|chunk| chunk.len() >= length).map(|it| it.slice(..length)) {
            self.advance(length);
            return slice;
        }
        let mut copy = BytesMut::with_capacity(length);
        copy.put(self.take(length));
        copy.freeze()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::{prop_assert_eq, proptest};
    use quorate_proto::internal::{Append, Entry, LogId, Propose, SessionEnd};

    use super::*;
    use crate::mutation;
    use crate::network::address;

    fn frame(sizes: &[usize]) -> Frame {
        let payload = |size: &usize| Bytes::from_iter(std::iter::repeat_with(|| fastrand::u8(..)).take(*size));
        let entry = |size| Entry { log_id: Some(LogId { term: 3, index: 900 }), kind: 1, body: payload(size) };
        let append = Append { entries: sizes.iter().map(entry).collect(), prev_digest: Some(7), ..Append::default() };
        let proposals = sizes.iter().map(|size| Propose { command: payload(size), timeout_ms: 5, cluster_level: 4 });
        let bodies = [Body::Append(append), Body::SessionEnd(SessionEnd {})].into_iter();
        let bodies = bodies.chain(proposals.map(Body::Propose));
        Frame { envelopes: bodies.map(|body| address(1, 2, 3, body)).collect() }
    }

    fn chunks_of(frame: &Frame) -> VecDeque<Bytes> {
        let mut chunks = VecDeque::new();
        encode(frame.clone(), &mut chunks).unwrap();
        chunks
    }

    fn first_payload(frame: &Frame) -> &Bytes {
        let Some(Body::Append(append)) = &frame.envelopes[0].body else { unreachable!("it begins with an append") };
        &append.entries[0].body
    }

    #[test]
    fn frames_of_this_encoder_and_of_prost_decode_with_both_decoders_in_chunks_of_any_size() {
        fastrand::seed(89);
        for _ in 0..100 {
            let sizes = [0, 1, 200, SHARED_BYTES_MIN - 1, SHARED_BYTES_MIN, 40_000];
            let sent = frame(&Vec::from_iter((0..fastrand::usize(..4)).filter_map(|_| fastrand::choice(sizes))));
            let ours = Vec::from(chunks_of(&sent)).concat();
            assert_eq!(Frame::decode(&ours[PREFIX_BYTES..]).unwrap(), sent);
            let mut body = Bytes::from([&ours, &ours[..PREFIX_BYTES], &sent.encode_to_vec()].concat());
            let mut decoder = Decoder::default();
            let mut received = Vec::new();
            let largest = 1 << fastrand::u32(4..18);
            while !body.is_empty() {
                decoder.push(body.split_to(fastrand::usize(..=largest).min(body.len())));
                received.extend(std::iter::from_fn(|| decoder.next_frame().unwrap()));
            }
            assert_eq!(received, [sent.clone(), sent]);
        }
    }

    #[test]
    fn mutated_frames_never_panic_and_decode_as_with_prost() {
        fastrand::seed(94);
        let valid = [frame(&[]), frame(&[0, 1, 20])].map(|frame| frame.encode_to_vec());
        proptest!(mutation::config(500), |(message in mutation::bytes(&[&valid[0], &valid[1]]), size in 1..200_usize)| {
            let length = u32::try_from(message.len()).unwrap().to_be_bytes();
            let mut decoder = Decoder::default();
            // The next message must not be read as a part of this one.
            for chunk in [&[0][..], &length, &message, &[0; PREFIX_BYTES]].concat().chunks(size) {
                decoder.push(Bytes::copy_from_slice(chunk));
            }
            let expected = Frame::decode(&message[..]).ok();
            prop_assert_eq!(&decoder.next_frame().ok().flatten(), &expected);
            if expected.is_some() {
                prop_assert_eq!(decoder.next_frame().unwrap(), Some(Frame::default()));
            }
        });
    }

    #[test]
    fn a_large_payload_is_copied_neither_by_its_sender_nor_by_its_receiver() {
        let sent = frame(&[SHARED_BYTES_MIN]);
        let mut decoder = Decoder::default();
        chunks_of(&sent).into_iter().for_each(|chunk| decoder.push(chunk));
        assert_eq!(first_payload(&decoder.next_frame().unwrap().unwrap()).as_ptr(), first_payload(&sent).as_ptr());
    }

    #[test]
    fn the_decoder_refuses_a_frame_length_above_the_limit_and_joins_tiny_chunks() {
        let mut decoder = Decoder::default();
        decoder.push(Bytes::from_static(&[0, 255, 255, 255, 255]));
        assert_eq!(decoder.next_frame().unwrap_err().code(), tonic::Code::OutOfRange);
        decoder = Decoder::default();
        decoder.push(Bytes::from_static(&[0, 1, 0, 0, 0]));
        for _ in 0..10_000 {
            decoder.push(Bytes::from_static(&[0]));
            assert_eq!(decoder.next_frame().unwrap(), None);
        }
        assert_eq!(decoder.chunks.len(), UNJOINED_CHUNKS_MAX);
    }
}
