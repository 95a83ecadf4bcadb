//! Makes a list of addresses acceptable as the `:authority` of an HTTP/2 request.
//!
//! For the target `ipv4:10.0.0.1:50051,10.0.0.2:50051`, gRPC's C core sends the whole list as the authority. The HTTP/2
//! library resets such a request before any service sees it, and has no setting for that. So the received bytes are
//! changed: after the first comma, colons, brackets and percent signs become hyphens. The length stays the same, which
//! keeps the header tables of both sides in step. The C core doesn't use Huffman coding, so coded values are skipped.
//!
//! Nothing is buffered or validated here. The library rejects malformed frames.

use super::http1::PREFACE;

const FRAME_HEAD_BYTES: usize = 9;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

const AUTHORITY: &[u8] = b":authority";
/// The index of `:authority` in the static table of HPACK (RFC 7541, appendix A).
const AUTHORITY_INDEX: usize = 1;

/// Follows the frames that a connection receives, from its first byte.
pub(super) struct AddressLists {
    head: [u8; FRAME_HEAD_BYTES],
    /// How many bytes of the frame's header have arrived in `head`.
    head_bytes: usize,
    /// Whether the byte with the length of the padding comes next. This field and the next three describe the rest of
    /// the frame's payload, in their order.
    has_pad_length: bool,
    /// The bytes that are skipped before the header block, or all bytes of a frame that has no such block.
    skipped_before: usize,
    /// The remaining bytes of the header block.
    block: usize,
    /// The remaining bytes of padding.
    skipped_after: usize,
    field: Field,
}

/// The position within a header block.
#[derive(Clone, Copy)]
enum Field {
    /// Before a field.
    Start,
    /// Within an integer that didn't fit its first byte.
    Integer { of: Integer, value: usize, shift: u32 },
    /// Before the length of a name.
    NameLength,
    /// Within a header's name. `is_authority` says whether it matches `:authority` so far.
    Name { left: usize, is_authority: bool },
    /// Before the length of a value.
    ValueLength { is_authority: bool },
    /// Within a header's value. `is_list` says whether this is the authority, and a comma has been read.
    Value { left: usize, is_authority: bool, is_list: bool },
}

/// The meaning of an integer in an HPACK header block.
#[derive(Clone, Copy)]
enum Integer {
    /// The index of a whole field, or a table size.
    Other,
    NameIndex,
    NameLength {
        is_plain: bool,
    },
    ValueLength {
        is_authority: bool,
    },
}

impl AddressLists {
    pub(super) fn new() -> Self {
        Self {
            head: [0; FRAME_HEAD_BYTES],
            head_bytes: 0,
            has_pad_length: false,
            skipped_before: PREFACE.len(),
            block: 0,
            skipped_after: 0,
            field: Field::Start,
        }
    }

    /// Rewrites the next received bytes in place.
    pub(super) fn rewrite(&mut self, mut data: &mut [u8]) {
        while !data.is_empty() {
            let take = |left: &mut usize, available: usize| {
                let taken = available.min(*left);
                *left -= taken;
                taken
            };
            let taken = if self.has_pad_length {
                self.has_pad_length = false;
                self.skipped_after = take(&mut self.block, data[0].into());
                1
            } else if self.skipped_before > 0 {
                take(&mut self.skipped_before, data.len())
            } else if self.block > 0 {
                let taken = take(&mut self.block, data.len());
                data[..taken].iter_mut().for_each(|byte| self.field = self.field.next(byte));
                taken
            } else if self.skipped_after > 0 {
                take(&mut self.skipped_after, data.len())
            } else {
                self.head[self.head_bytes] = data[0];
                self.head_bytes = (self.head_bytes + 1) % FRAME_HEAD_BYTES;
                if self.head_bytes == 0 {
                    self.begin_frame();
                }
                1
            };
            data = &mut data[taken..];
        }
    }

    fn begin_frame(&mut self) {
        let [high, middle, low, kind, flags, ..] = self.head;
        let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        match kind {
            HEADERS => {
                self.field = Field::Start;
                self.has_pad_length = flags & PADDED != 0 && length > 0;
                let length = length - usize::from(self.has_pad_length);
                self.skipped_before = if flags & PRIORITY == 0 { 0 } else { PRIORITY_BYTES.min(length) };
                self.block = length - self.skipped_before;
            }
            CONTINUATION => self.block = length,
            _ => self.skipped_before = length,
        }
    }
}

impl Field {
    /// Consumes a byte of a header block (RFC 7541, sections 5 and 6).
    fn next(self, byte: &mut u8) -> Self {
        let is_plain = *byte & 0x80 == 0;
        match self {
            Self::Start => match *byte {
                0x80.. => Integer::Other.begin(*byte, 0x7f),
                0x40..0x80 => Integer::NameIndex.begin(*byte, 0x3f),
                0x20..0x40 => Integer::Other.begin(*byte, 0x1f),
                ..0x20 => Integer::NameIndex.begin(*byte, 0x0f),
            },
            Self::Integer { of, value, shift } => {
                let value = value.saturating_add(usize::from(*byte & 0x7f).checked_shl(shift).unwrap_or(usize::MAX));
                if *byte < 0x80 { of.end(value) } else { Self::Integer { of, value, shift: shift.saturating_add(7) } }
            }
            Self::NameLength => Integer::NameLength { is_plain }.begin(*byte, 0x7f),
            Self::Name { left, is_authority } => {
                Self::name(left - 1, is_authority && AUTHORITY[AUTHORITY.len() - left] == *byte)
            }
            Self::ValueLength { is_authority } => {
                Integer::ValueLength { is_authority: is_authority && is_plain }.begin(*byte, 0x7f)
            }
            Self::Value { left, is_authority, is_list } => {
                if is_list && b":[]%".contains(byte) {
                    *byte = b'-';
                }
                Self::value(left - 1, is_authority, is_list || (is_authority && *byte == b','))
            }
        }
    }

    fn name(left: usize, is_authority: bool) -> Self {
        if left == 0 { Self::ValueLength { is_authority } } else { Self::Name { left, is_authority } }
    }

    fn value(left: usize, is_authority: bool, is_list: bool) -> Self {
        if left == 0 { Self::Start } else { Self::Value { left, is_authority, is_list } }
    }
}

impl Integer {
    /// Reads the first byte, in which the integer has the bits of `mask`.
    fn begin(self, byte: u8, mask: u8) -> Field {
        let value = usize::from(byte & mask);
        if byte & mask == mask { Field::Integer { of: self, value, shift: 0 } } else { self.end(value) }
    }

    fn end(self, value: usize) -> Field {
        match self {
            Self::Other => Field::Start,
            Self::NameIndex if value == 0 => Field::NameLength,
            Self::NameIndex => Field::ValueLength { is_authority: value == AUTHORITY_INDEX },
            Self::NameLength { is_plain } => Field::name(value, is_plain && value == AUTHORITY.len()),
            Self::ValueLength { is_authority } => Field::value(value, is_authority, false),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// A string of HPACK with fewer than 255 bytes.
    fn string(text: &str) -> Vec<u8> {
        let length = u8::try_from(text.len()).unwrap();
        [if length < 0x7f { vec![length] } else { vec![0x7f, length - 0x7f] }, text.into()].concat()
    }

    /// A connection with `authority` in each place where it can be, and `other` in places that only look like them.
    fn connection(authority: &str, other: &str) -> Vec<u8> {
        let literal = |name, value| [vec![0x40], string(name), string(value)].concat();
        let others = [literal(":authoritz", other), literal("", other), vec![0x0f, 0x20], string(other)].concat();
        let block = [&[0x3f, 0xe1, 0x1f, 0x83, 0xff, 0x01][..], &others, &literal(":authority", authority)].concat();
        let (first, second) = block.split_at(block.len() - 9);
        let padding = literal(":authority", other);
        let padded = [&[u8::try_from(padding.len()).unwrap(), 1, 1, 1, 1, 1][..], first, &padding].concat();
        let mut coded = [vec![0x01], string(other)].concat();
        coded[1] |= 0x80;
        [
            PREFACE.to_vec(),
            frame(0, 0, &frame(HEADERS, 4, &padding)),
            frame(HEADERS, PADDED | PRIORITY, &padded),
            frame(CONTINUATION, 4, second),
            frame(HEADERS, 4, &[coded, vec![0x41], string(authority)].concat()),
        ]
        .concat()
    }

    #[test]
    fn only_an_address_list_in_the_authority_header_is_rewritten_however_the_reads_are_split() {
        let long = ["10.0.0.1:50051"; 12].join(",");
        let long_after = format!("10.0.0.1:50051,{}", ["10.0.0.1-50051"; 11].join(","));
        let cases = [("a:1,b:2,c:3", "a:1,b-2,c-3"), ("[::1]:1,[::2]:2", "[::1]:1,---2--2"), (&*long, &*long_after)];
        for (sent, expected) in cases.into_iter().chain([("[::1]:50051", "[::1]:50051")]) {
            assert!(expected.parse::<http::uri::Authority>().is_ok(), "{expected}");
            for size in [1, 2, 7, 64, 10_000] {
                let mut data = connection(sent, "x:1,y:2");
                let mut lists = AddressLists::new();
                data.chunks_mut(size).for_each(|chunk| lists.rewrite(chunk));
                assert_eq!(data, connection(expected, "x:1,y:2"), "{sent} in reads of {size}");
            }
        }
    }

    #[test]
    fn a_malformed_frame_does_not_affect_the_next() {
        let mut random = fastrand::Rng::with_seed(1);
        let request = |authority| frame(HEADERS, 4, &[vec![0x01], string(authority)].concat());
        for _ in 0..5_000 {
            let payload: Vec<u8> = (0..random.usize(..40)).map(|_| random.u8(..) | (random.u8(..) & 0x80)).collect();
            let malformed = frame([HEADERS, CONTINUATION][random.usize(..2)], random.u8(..), &payload);
            let mut data = [PREFACE, &malformed, &request("a:1,b:2")].concat();
            AddressLists::new().rewrite(&mut data);
            assert!(data.ends_with(&request("a:1,b-2")), "{malformed:?}");
        }
    }
}
