//! Writes the primitives of the wire format.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::field::Nullable;

/// Byte strings up to this length are copied into the buffer, which costs less than another slice in a vectored write.
const COPIED_BYTES_MAX: usize = 2048;

/// One message while it is encoded.
#[derive(Debug)]
pub struct Writer {
    buffer: BytesMut,
    /// The large byte strings, which aren't copied, each with the position in `buffer` at which it is to be inserted.
    shared: Vec<(usize, Bytes)>,
    version: i16,
    is_flexible: bool,
}

impl Writer {
    pub(super) fn new(version: i16, is_flexible: bool) -> Self {
        Self { buffer: BytesMut::with_capacity(128), shared: Vec::new(), version, is_flexible }
    }

    pub(super) fn version(&self) -> i16 {
        self.version
    }

    pub(super) fn put(&mut self, bytes: &[u8]) {
        self.buffer.put_slice(bytes);
    }

    pub(super) fn share(&mut self, bytes: &Bytes) {
        if bytes.len() <= COPIED_BYTES_MAX {
            self.put(bytes);
        } else {
            self.shared.push((self.buffer.len(), bytes.clone()));
        }
    }

    fn varint(&mut self, mut value: usize) {
        while value >= 0x80 {
            self.buffer.put_u8(value.to_le_bytes()[0] | 0x80);
            value >>= 7;
        }
        self.buffer.put_u8(value.to_le_bytes()[0]);
    }

    /// Writes the length of a byte string or of an array, or the marker for null if it is `None`.
    pub(super) fn length(&mut self, length: Option<usize>) {
        if self.is_flexible {
            self.varint(length.map_or(0, |length| length + 1));
        } else {
            self.buffer.put_i32(length.map_or(-1, |length| i32::try_from(length).unwrap_or(i32::MAX)));
        }
    }

    /// Writes a string. One that is too long for the format is cut: an error message may quote a long name.
    pub(super) fn string(&mut self, text: Option<&str>) {
        if self.is_flexible {
            let text = text.map(cut);
            self.length(text.map(str::len));
            self.put(text.unwrap_or_default().as_bytes());
        } else {
            self.classic_string(text);
        }
    }

    /// Writes a string with a length of 16 bits, also in a flexible version.
    pub(super) fn classic_string(&mut self, text: Option<&str>) {
        let text = text.map(cut);
        self.buffer.put_i16(text.map_or(-1, |text| i16::try_from(text.len()).unwrap_or(i16::MAX)));
        self.put(text.unwrap_or_default().as_bytes());
    }

    /// Writes a field that is nullable in some versions. In a version in which it isn't, `None` is written as the empty
    /// value.
    pub(super) fn nullable<T: Nullable>(&mut self, value: Option<&T>, may_be_null: bool) {
        match value {
            value if may_be_null => T::write_nullable(value, self),
            Some(value) => value.write(self),
            None => T::default().write(self),
        }
    }

    /// Encodes the value of a tagged field.
    pub(super) fn nested(&self, write: &dyn Fn(&mut Writer)) -> Writer {
        let mut nested = Writer::new(self.version, self.is_flexible);
        write(&mut nested);
        nested
    }

    /// Ends a struct with its tagged fields.
    pub(super) fn tagged(&mut self, mut fields: Vec<(usize, Writer)>) {
        if !self.is_flexible {
            return;
        }
        fields.sort_by_key(|(tag, _)| *tag);
        self.varint(fields.len());
        for (tag, field) in fields {
            self.varint(tag);
            self.varint(field.len());
            field.into_chunks().iter().for_each(|chunk| self.put(chunk));
        }
    }

    pub(super) fn no_tagged(&mut self) {
        if self.is_flexible {
            self.buffer.put_u8(0);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.buffer.len() + self.shared.iter().map(|(_, bytes)| bytes.len()).sum::<usize>()
    }

    /// Overwrites the first four bytes with the length of the rest.
    pub(super) fn set_frame_length(&mut self) {
        let length = i32::try_from(self.len() - 4).unwrap_or(i32::MAX);
        self.buffer[..4].copy_from_slice(&length.to_be_bytes());
    }

    /// The encoded bytes. No chunk is empty.
    pub(super) fn into_chunks(self) -> VecDeque<Bytes> {
        let mut buffer = self.buffer.freeze();
        let mut done = 0;
        let mut chunks = VecDeque::with_capacity(2 * self.shared.len() + 1);
        for (position, bytes) in self.shared {
            chunks.extend([buffer.split_to(position - done), bytes]);
            done = position;
        }
        chunks.push_back(buffer);
        chunks.retain(Buf::has_remaining);
        chunks
    }
}

fn cut(text: &str) -> &str {
    &text[..text.floor_char_boundary(usize::from(i16::MAX.unsigned_abs()))]
}
