//! Kafka's codecs. Each decompresses into a buffer of fixed size, so no length in the input causes an allocation.

use std::io::{Read, Write};

use bytes::Buf;
use xxhash_rust::xxh32::xxh32;

use super::Refused;
use crate::batch::compression::{SCRATCH_BYTES_MAX, compress_zstd, decompress_zstd, with_scratch};

/// How the records of a Kafka batch are compressed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Compression {
    /// Uncompressed.
    #[default]
    None,
    /// One gzip member.
    Gzip,
    /// One Snappy block, as librdkafka writes it.
    Snappy,
    /// Snappy blocks in the framing of Java's client.
    SnappyFramed,
    /// One LZ4 frame with independent blocks.
    Lz4,
    /// Zstandard frames.
    Zstd,
}

/// The start of Java's Snappy framing: a magic number, its version, and the oldest version that can read it.
const SNAPPY_HEADER: &[u8; 16] = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";
const SNAPPY_MAGIC_BYTES: usize = 8;
const SNAPPY_BLOCK_BYTES: usize = 32 << 10;

const LZ4_MAGIC: [u8; 4] = [0x04, 0x22, 0x4d, 0x18];

enum Failure {
    /// The output doesn't fit the buffer.
    Full,
    Invalid(String),
}

fn invalid(error: impl std::fmt::Display) -> Failure {
    Failure::Invalid(format!("{error}"))
}

impl Compression {
    /// All kinds of compression.
    pub const ALL: [Self; 6] = [Self::None, Self::Gzip, Self::Snappy, Self::SnappyFramed, Self::Lz4, Self::Zstd];

    /// The compression of `records`, whose batch has this codec in its header.
    pub(super) fn of(codec: u16, records: &[u8]) -> Result<Self, Refused> {
        Ok(match codec {
            0 => Self::None,
            1 => Self::Gzip,
            2 if records.starts_with(&SNAPPY_HEADER[..SNAPPY_MAGIC_BYTES]) => Self::SnappyFramed,
            2 => Self::Snappy,
            3 => Self::Lz4,
            4 => Self::Zstd,
            _ => {
                let expected = "0 (none), 1 (gzip), 2 (snappy), 3 (lz4) or 4 (zstd)";
                return Err(Refused::Header { field: "codec", value: codec.into(), expected });
            }
        })
    }

    /// The codec's number in a batch's header, and its name.
    pub(super) fn codec(self) -> (u16, &'static str) {
        match self {
            Self::None => (0, "none"),
            Self::Gzip => (1, "gzip"),
            Self::Snappy | Self::SnappyFramed => (2, "snappy"),
            Self::Lz4 => (3, "lz4"),
            Self::Zstd => (4, "zstd"),
        }
    }

    /// Calls `look` with the decompressed records, whose size is unknown and at most `bytes_max`.
    pub(super) fn inspect<T>(
        self,
        records: &[u8],
        bytes_max: usize,
        mut look: impl FnMut(&[u8]) -> Result<T, Refused>,
    ) -> Result<T, Refused> {
        if self == Self::None {
            return look(records);
        }
        let mut attempt =
            |bytes| with_scratch(bytes, |out| self.decompress_into(records, out).map(|written| look(&out[..written])));
        // Nearly all batches fit into the thread's reused buffer. A larger batch is decompressed again, into a larger
        // buffer.
        let mut bytes = SCRATCH_BYTES_MAX.min(bytes_max);
        loop {
            match attempt(bytes) {
                Err(Refused::TooLarge { .. }) if bytes < bytes_max => bytes = (bytes * 5).min(bytes_max),
                other => return other?,
            }
        }
    }

    /// Decompresses into the front of `out`, and returns the number of bytes.
    pub(super) fn decompress_into(self, records: &[u8], out: &mut [u8]) -> Result<usize, Refused> {
        let written = match self {
            Self::None => copy(records, out),
            Self::Gzip => gzip(records, out),
            Self::Snappy => snappy(records, out),
            Self::SnappyFramed => snappy_framed(records, out),
            Self::Lz4 => lz4_frame(records, out),
            // The zstd library reports its errors only as text.
            Self::Zstd => decompress_zstd(records, out).map_err(|error| match error.to_string() {
                detail if detail.contains("buffer is too small") => Failure::Full,
                detail => Failure::Invalid(detail),
            }),
        };
        written.map_err(|failure| match failure {
            Failure::Full => Refused::TooLarge { limit: out.len() },
            Failure::Invalid(detail) => Refused::Decompress { codec: self.codec().1, detail },
        })
    }

    /// Appends the compressed records.
    pub(super) fn compress(self, records: &[u8], out: &mut Vec<u8>) -> std::io::Result<()> {
        match self {
            Self::None => out.extend_from_slice(records),
            Self::Gzip => {
                let mut encoder = flate2::write::GzEncoder::new(out, flate2::Compression::fast());
                encoder.write_all(records)?;
                encoder.finish()?;
            }
            Self::Snappy => out.extend(snap::raw::Encoder::new().compress_vec(records)?),
            Self::SnappyFramed => {
                out.extend_from_slice(SNAPPY_HEADER);
                for block in records.chunks(SNAPPY_BLOCK_BYTES) {
                    let block = snap::raw::Encoder::new().compress_vec(block)?;
                    out.extend(u32::try_from(block.len()).map_err(std::io::Error::other)?.to_be_bytes());
                    out.extend(block);
                }
            }
            Self::Lz4 => {
                let mut encoder = lz4::EncoderBuilder::new().block_mode(lz4::BlockMode::Independent).build(out)?;
                encoder.write_all(records)?;
                encoder.finish().1?;
            }
            Self::Zstd => out.extend(compress_zstd(records)?),
        }
        Ok(())
    }
}

fn copy(input: &[u8], out: &mut [u8]) -> Result<usize, Failure> {
    out.get_mut(..input.len()).ok_or(Failure::Full)?.copy_from_slice(input);
    Ok(input.len())
}

fn gzip(input: &[u8], out: &mut [u8]) -> Result<usize, Failure> {
    let mut decoder = flate2::bufread::GzDecoder::new(input);
    let mut written = 0;
    while written < out.len() {
        match decoder.read(&mut out[written..]).map_err(invalid)? {
            0 => break,
            bytes => written += bytes,
        }
    }
    if decoder.read(&mut [0]).map_err(invalid)? > 0 {
        return Err(Failure::Full);
    }
    check_end(decoder.into_inner()).map(|()| written)
}

fn snappy(input: &[u8], out: &mut [u8]) -> Result<usize, Failure> {
    let length = snap::raw::decompress_len(input).map_err(invalid)?;
    snap::raw::Decoder::new().decompress(input, out.get_mut(..length).ok_or(Failure::Full)?).map_err(invalid)
}

fn snappy_framed(mut input: &[u8], out: &mut [u8]) -> Result<usize, Failure> {
    take(&mut input, SNAPPY_HEADER.len())?;
    let mut written = 0;
    while !input.is_empty() {
        let length = take(&mut input, 4)?.get_u32();
        written += snappy(take(&mut input, length as usize)?, &mut out[written..])?;
    }
    Ok(written)
}

/// Decompresses an LZ4 frame. This parses the frame itself, and uses a library only for the blocks. The libraries'
/// frame decoders allocate the declared block size, which is 4 MiB with Go's clients. They also accept linked blocks,
/// which Java's consumer can't read.
fn lz4_frame(mut input: &[u8], out: &mut [u8]) -> Result<usize, Failure> {
    const VERSION_1_INDEPENDENT: u8 = 0x60;
    const BLOCK_CHECKSUMS: u8 = 0x10;
    const CONTENT_SIZE: u8 = 0x08;
    const CONTENT_CHECKSUM: u8 = 0x04;
    const UNCOMPRESSED: u32 = 1 << 31;

    if take(&mut input, LZ4_MAGIC.len())? != LZ4_MAGIC {
        return Err(invalid("they don't begin with the magic number of a frame"));
    }
    let flags = input.first().copied().unwrap_or_default();
    let descriptor = take(&mut input, if flags & CONTENT_SIZE == 0 { 2 } else { 10 })?;
    if flags & !(BLOCK_CHECKSUMS | CONTENT_SIZE | CONTENT_CHECKSUM) != VERSION_1_INDEPENDENT {
        return Err(invalid("the frame must have version 1, independent blocks and no dictionary"));
    }
    let block_bytes_max: usize = match descriptor[1] {
        code @ (0x40 | 0x50 | 0x60 | 0x70) => 256 << (code >> 3),
        _ => return Err(invalid("the frame has an unknown block size")),
    };
    if take(&mut input, 1)?[0] != xxh32(descriptor, 0).to_le_bytes()[1] {
        return Err(invalid("the checksum of the frame's header is wrong"));
    }
    let mut written = 0;
    loop {
        let size = take(&mut input, 4)?.get_u32_le();
        if size == 0 {
            break;
        }
        let block = take(&mut input, (size & !UNCOMPRESSED) as usize)?;
        if flags & BLOCK_CHECKSUMS != 0 {
            check_xxh32(&mut input, block)?;
        }
        let free = &mut out[written..];
        let bytes = if size & UNCOMPRESSED == 0 { lz4_block(block, free)? } else { copy(block, free)? };
        if bytes.max(block.len()) > block_bytes_max {
            return Err(invalid("a block is larger than the frame declares"));
        }
        written += bytes;
    }
    if flags & CONTENT_CHECKSUM != 0 {
        check_xxh32(&mut input, &out[..written])?;
    }
    if flags & CONTENT_SIZE != 0 && descriptor[2..] != (written as u64).to_le_bytes() {
        return Err(invalid("the frame has another size than it declares"));
    }
    check_end(input).map(|()| written)
}

fn lz4_block(block: &[u8], out: &mut [u8]) -> Result<usize, Failure> {
    lz4_flex::block::decompress_into(block, out).map_err(|error| match error {
        lz4_flex::block::DecompressError::OutputTooSmall { .. } => Failure::Full,
        other => invalid(other),
    })
}

fn check_xxh32(input: &mut &[u8], content: &[u8]) -> Result<(), Failure> {
    if take(input, 4)?.get_u32_le() == xxh32(content, 0) { Ok(()) } else { Err(invalid("a checksum is wrong")) }
}

fn take<'a>(input: &mut &'a [u8], bytes: usize) -> Result<&'a [u8], Failure> {
    let (taken, rest) = input.split_at_checked(bytes).ok_or_else(|| invalid("they are cut short"))?;
    *input = rest;
    Ok(taken)
}

/// Refuses bytes after the end of the compressed data. Some consumers would read them as records, and others would
/// ignore them.
fn check_end(rest: &[u8]) -> Result<(), Failure> {
    if rest.is_empty() { Ok(()) } else { Err(invalid(format!("{} bytes follow their end", rest.len()))) }
}
