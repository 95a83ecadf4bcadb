//! Payload compression. Decompression stops at the length in the header, which is itself limited. This prevents
//! decompression bombs.

use std::cell::RefCell;

use bytes::Bytes;
use zstd::bulk::{Compressor, Decompressor};

use crate::batch::{BatchError, Codec};

/// Minimum saving, in eighths of the payload, that justifies the readers' cost of decompression.
const SAVED_EIGHTHS_MIN: usize = 1;

/// Minimum payload size for automatic compression. Smaller payloads have too few repetitions for LZ4.
const AUTOMATIC_BYTES_MIN: usize = 512;

/// Size of the evenly spaced samples that estimate how well a large payload compresses.
const SAMPLE_PIECE_BYTES: usize = 1024;
const SAMPLE_PIECES: usize = 4;

/// Level 1 compresses typical messages nearly as well as the default of 3, at about twice the speed.
const ZSTD_LEVEL: i32 = 1;

/// Largest scratch buffer that a thread keeps. A full SDK batch fits.
pub(super) const SCRATCH_BYTES_MAX: usize = 1 << 20;

thread_local! {
    /// Scratch buffer. Reused, so that it needs no zeroing and tends to stay in the processor's cache.
    static SCRATCH: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    /// The decompressor is reused, because creating one costs more than decompressing most batches. Creating it took a
    /// sixth of the processor time of reading small batches.
    static ZSTD: RefCell<Option<Decompressor<'static>>> = const { RefCell::new(None) };
    /// The compressor is reused, because creating one is expensive.
    static ZSTD_WRITER: RefCell<Option<Compressor<'static>>> = const { RefCell::new(None) };
}

pub(super) fn decompress_zstd(payload: &[u8], out: &mut [u8]) -> std::io::Result<usize> {
    ZSTD.with_borrow_mut(|kept| {
        let decompressor = match kept {
            Some(decompressor) => decompressor,
            None => kept.insert(Decompressor::new()?),
        };
        decompressor.decompress_to_buffer(payload, out)
    })
}

pub(super) fn compress_zstd(payload: &[u8]) -> std::io::Result<Vec<u8>> {
    ZSTD_WRITER.with_borrow_mut(|kept| {
        let compressor = match kept {
            Some(compressor) => compressor,
            None => kept.insert(Compressor::new(ZSTD_LEVEL)?),
        };
        compressor.compress(payload)
    })
}

/// Calls `work` with a scratch buffer of `len` bytes and arbitrary content. Not reentrant.
pub(super) fn with_scratch<T>(len: usize, work: impl FnOnce(&mut [u8]) -> T) -> T {
    if len > SCRATCH_BYTES_MAX {
        return work(&mut vec![0; len]);
    }
    SCRATCH.with_borrow_mut(|scratch| {
        if scratch.len() < len {
            *scratch = vec![0; len.next_power_of_two()];
        }
        work(&mut scratch[..len])
    })
}

/// Compresses bytes that hold several batches, with zstd.
pub fn compress_block(content: &[u8]) -> Bytes {
    compress_zstd(content).expect("the output has zstd's own upper limit").into()
}

/// Reverts [`compress_block`]. The caller limits `len`, the size of the result.
pub fn decompress_block(compressed: Bytes, len: u32) -> Result<Bytes, BatchError> {
    decompress(Codec::Zstd, compressed, len)
}

/// Decompresses a payload.
pub(super) fn decompress(codec: Codec, payload: Bytes, uncompressed_len: u32) -> Result<Bytes, BatchError> {
    if codec == Codec::None {
        return Ok(payload);
    }
    let mut out = vec![0u8; uncompressed_len as usize];
    decompress_into(codec, &payload, &mut out)?;
    Ok(out.into())
}

/// Like [`decompress`], but calls `look` with the result in a reused buffer. This saves an allocation if the caller
/// keeps no part of the payload.
pub(super) fn inspect<T>(
    codec: Codec,
    payload: &[u8],
    uncompressed_len: u32,
    look: impl FnOnce(&[u8]) -> Result<T, BatchError>,
) -> Result<T, BatchError> {
    if codec == Codec::None {
        return look(payload);
    }
    with_scratch(uncompressed_len as usize, |out| decompress_into(codec, payload, out).and_then(|()| look(out)))
}

/// Fails unless a compressed payload fills `out` exactly.
fn decompress_into(codec: Codec, payload: &[u8], out: &mut [u8]) -> Result<(), BatchError> {
    let expected = out.len();
    let failed = |detail: String| BatchError::Decompress { expected: expected as u64, detail };
    let written = match codec {
        Codec::None => 0,
        Codec::Lz4 => lz4_flex::block::decompress_into(payload, out).map_err(|error| failed(error.to_string()))?,
        Codec::Zstd => decompress_zstd(payload, out).map_err(|error| failed(error.to_string()))?,
    };
    if written != expected {
        return Err(failed(format!("it gives {written}")));
    }
    Ok(())
}

/// How a batch is compressed when it is built.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum CodecChoice {
    /// With LZ4, if a sample and then the whole payload shrink by at least an eighth.
    #[default]
    WhenItPays,
    /// With this codec, unless that makes the payload larger.
    Always(Codec),
}

impl From<Codec> for CodecChoice {
    fn from(codec: Codec) -> CodecChoice {
        CodecChoice::Always(codec)
    }
}

/// Which implementation writes LZ4. Both write the same format, but not the same bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Lz4Encoder {
    Fastest,
    /// For batches that every replica builds by itself. The encoder's output must never change, because the batches'
    /// sizes are replicated state, and their checksums identify duplicates. The output is the same on all 64-bit
    /// little-endian machines.
    Reproducible,
}

impl Lz4Encoder {
    /// Returns `None` if the result would exceed `bytes_max`.
    fn compress(self, payload: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
        match self {
            Lz4Encoder::Fastest => with_scratch(bytes_max, |out| {
                // Fails only if the output doesn't fit, or for an input of 2 GiB.
                let len = lz4::block::compress_to_buffer(payload, None, false, out).ok()?;
                Some(out[..len].to_vec())
            }),
            Lz4Encoder::Reproducible => Some(lz4_flex::block::compress(payload)).filter(|out| out.len() <= bytes_max),
        }
    }
}

/// Compresses a batch's payload. Returns `None` if the payload is to be stored uncompressed.
pub(super) fn compress(
    choice: CodecChoice,
    lz4: Lz4Encoder,
    payload: &[u8],
) -> Result<Option<(Codec, Vec<u8>)>, BatchError> {
    let (codec, compressed) = match choice {
        CodecChoice::WhenItPays => (Codec::Lz4, compress_when_it_pays(lz4, payload)),
        CodecChoice::Always(Codec::None) => return Ok(None),
        CodecChoice::Always(Codec::Lz4) => (Codec::Lz4, lz4.compress(payload, payload.len().saturating_sub(1))),
        CodecChoice::Always(Codec::Zstd) => {
            let compressed =
                compress_zstd(payload).map_err(|error| BatchError::Compress { detail: error.to_string() })?;
            (Codec::Zstd, Some(compressed).filter(|compressed| compressed.len() < payload.len()))
        }
    };
    Ok(compressed.map(|compressed| (codec, compressed)))
}

fn compress_when_it_pays(lz4: Lz4Encoder, payload: &[u8]) -> Option<Vec<u8>> {
    let compress_if_it_pays = |bytes: &[u8]| lz4.compress(bytes, bytes.len() / 8 * (8 - SAVED_EIGHTHS_MIN));
    if payload.len() < AUTOMATIC_BYTES_MIN {
        return None;
    }
    if payload.len() > 2 * SAMPLE_PIECES * SAMPLE_PIECE_BYTES {
        compress_if_it_pays(&sample(payload))?;
    }
    compress_if_it_pays(payload)
}

/// Samples the whole payload, so that one atypical message doesn't decide.
fn sample(payload: &[u8]) -> Vec<u8> {
    let pieces = payload.chunks(payload.len() / SAMPLE_PIECES).take(SAMPLE_PIECES);
    pieces.map(|piece| &piece[..SAMPLE_PIECE_BYTES]).collect::<Vec<_>>().concat()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// A payload of JSON orders.
    fn orders(count: u32) -> Vec<u8> {
        let order = |number: u32| {
            let customer = number.wrapping_mul(2_654_435_761);
            format!(r#"{{"order":{number},"customer":"c-{customer:08x}","currency":"EUR","status":"paid","items":3}}"#)
        };
        (0..count).map(order).collect::<String>().into_bytes()
    }

    /// Deterministic incompressible bytes (splitmix64).
    fn random(bytes: usize) -> Vec<u8> {
        let number = |n: u64| {
            let z = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            z ^ (z >> 31)
        };
        (1..).flat_map(|n| number(n).to_le_bytes()).take(bytes).collect()
    }

    fn shrinks_to(payload: &[u8]) -> Option<usize> {
        let (codec, compressed) = compress(CodecChoice::WhenItPays, Lz4Encoder::Fastest, payload).unwrap()?;
        let length = u32::try_from(payload.len()).unwrap();
        assert_eq!(decompress(codec, compressed.clone().into(), length).unwrap(), payload);
        Some(compressed.len())
    }

    #[test]
    fn text_is_compressed_and_random_bytes_are_not() {
        for count in [10, 100, 10_000] {
            let orders = orders(count);
            let compressed = shrinks_to(&orders).unwrap();
            assert!(compressed * 2 < orders.len(), "{compressed} of {}", orders.len());
        }
        for bytes in [0, 1, AUTOMATIC_BYTES_MIN, 8192, 8193, 1_000_000] {
            assert_eq!(shrinks_to(&random(bytes)), None, "{bytes} random bytes");
        }
    }

    #[test]
    fn the_reused_decompression_buffer_shows_nothing_of_an_earlier_payload() {
        for codec in [Codec::Lz4, Codec::Zstd] {
            // The third payload is too large for the reused buffer.
            for payload in [orders(1000), vec![7; 5000], orders(20_000), orders(10)] {
                let (_, compressed) = compress(codec.into(), Lz4Encoder::Fastest, &payload).unwrap().unwrap();
                let length = u32::try_from(payload.len()).unwrap();
                let mut seen = Vec::new();
                let keep = |bytes: &[u8]| {
                    seen.extend_from_slice(bytes);
                    Ok(())
                };
                inspect(codec, &compressed, length, keep).unwrap();
                assert!(seen == payload);
                let too_short = inspect(codec, &compressed, length + 1, |_| Ok(()));
                assert!(matches!(too_short, Err(BatchError::Decompress { .. })), "{too_short:?}");
            }
        }
        assert!(SCRATCH.with_borrow(Vec::len) <= SCRATCH_BYTES_MAX);
    }

    /// A new version of `lz4_flex` that fails this test would make replicas differ during an upgrade.
    #[test]
    fn the_output_of_the_reproducible_compressor_is_stable() {
        let written = |payload: Vec<u8>| {
            let (_, bytes) = compress(CodecChoice::WhenItPays, Lz4Encoder::Reproducible, &payload).unwrap()?;
            Some((bytes.len(), crc_fast::crc32_iscsi(&bytes)))
        };
        let payloads = [orders(10), orders(500), orders(10_000), random(10_000)];
        let golden = [Some((231, 604_903_912)), Some((7213, 3_141_642_418)), Some((145_614, 1_327_859_474)), None];
        assert_eq!(payloads.map(written), golden);
    }

    #[test]
    fn one_atypical_message_does_not_decide_compression() {
        let mut mixed = orders(1000);
        let middle = mixed.len() / 2;
        mixed.splice(middle..middle, random(8192));
        assert!(shrinks_to(&mixed).is_some());
        let mut mostly_random = random(100_000);
        mostly_random.extend(orders(20));
        assert_eq!(shrinks_to(&mostly_random), None);
    }

    #[test]
    fn an_explicit_codec_compresses_even_small_payloads() {
        let text = [b'a'; 100];
        assert_eq!(shrinks_to(&text), None, "too short to be worth it");
        let (codec, compressed) = compress(Codec::Lz4.into(), Lz4Encoder::Fastest, &text).unwrap().unwrap();
        assert_eq!((codec, compressed.len() < text.len()), (Codec::Lz4, true));
        assert_eq!(compress(Codec::None.into(), Lz4Encoder::Fastest, &text).unwrap(), None);
    }
}
