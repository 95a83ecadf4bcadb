//! Any frame is refused, or decodes to a request whose encoding decodes to the same request.

#![no_main]

use bytes::Bytes;
use quorate_kafka_wire::{RequestHeader, reencode};

fn round_trip(frame: Bytes) -> Option<Bytes> {
    let (header, body) = RequestHeader::decode(frame).ok()?;
    Some(reencode(header.offered_api()?, &header, body).ok()?.into_bytes().slice(4..))
}

libfuzzer_sys::fuzz_target!(|frame: &[u8]| {
    if let Some(first) = round_trip(Bytes::copy_from_slice(frame)) {
        assert_eq!(round_trip(first.clone()), Some(first));
    }
});
