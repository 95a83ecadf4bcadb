//! Reads the primitives of the wire format from untrusted bytes.

use bytes::{Buf, Bytes};

use super::field::Nullable;

/// The most array elements and tagged fields of one request, in all.
pub const ELEMENTS_MAX: usize = 100_000;

/// Why a message can't be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// A field, or the length that it declares, goes past the end.
    #[error("a field needs {need} bytes, but only {left} are left")]
    Truncated {
        /// The bytes that the field needs at least.
        need: usize,
        /// The bytes that are left.
        left: usize,
    },
    /// The request has more than [`ELEMENTS_MAX`] elements.
    #[error("the request has more than {ELEMENTS_MAX} array elements and tagged fields")]
    TooManyElements,
    /// A field that can't be null is null.
    #[error("a field is null, which this version doesn't allow")]
    Null,
    /// A string is too long.
    #[error("a string has {0} bytes; the limit is 32767")]
    LongString(usize),
    /// A string isn't UTF-8.
    #[error("a string is not UTF-8")]
    NotUtf8,
    /// A variable-length integer has more than 32 bits.
    #[error("a variable-length integer has more than 32 bits")]
    Varint,
}

/// The unread part of one message.
#[derive(Debug)]
pub struct Reader {
    rest: Bytes,
    version: i16,
    is_flexible: bool,
    elements_left: usize,
}

/// A callback that is given a tag and reads that tagged field. The reader that it gets holds only that field's bytes.
type ReadTagged<'a> = &'a mut dyn FnMut(u32, &mut Reader) -> Result<(), DecodeError>;

impl Reader {
    pub(super) fn new(rest: Bytes, version: i16, is_flexible: bool, elements_max: usize) -> Self {
        Self { rest, version, is_flexible, elements_left: elements_max }
    }

    pub(super) fn version(&self) -> i16 {
        self.version
    }

    pub(super) fn into_rest(self) -> Bytes {
        self.rest
    }

    fn require(&self, need: usize) -> Result<(), DecodeError> {
        let left = self.rest.len();
        if need > left { Err(DecodeError::Truncated { need, left }) } else { Ok(()) }
    }

    pub(super) fn fixed<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        self.require(N)?;
        let mut bytes = [0; N];
        self.rest.copy_to_slice(&mut bytes);
        Ok(bytes)
    }

    pub(super) fn take(&mut self, length: usize) -> Result<Bytes, DecodeError> {
        self.require(length)?;
        Ok(self.rest.split_to(length))
    }

    fn varint(&mut self) -> Result<u32, DecodeError> {
        let mut value = 0u64;
        for shift in (0..35).step_by(7) {
            let [byte] = self.fixed()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return u32::try_from(value).map_err(|_| DecodeError::Varint);
            }
        }
        Err(DecodeError::Varint)
    }

    /// Reads the length of a byte string or of an array. Returns `None` if the value is null.
    pub(super) fn length(&mut self) -> Result<Option<usize>, DecodeError> {
        if self.is_flexible {
            return Ok((self.varint()? as usize).checked_sub(1));
        }
        Ok(usize::try_from(i32::from_be_bytes(self.fixed()?)).ok())
    }

    /// Reads the bytes of a string, without checking that they are UTF-8. Returns `None` if the string is null.
    pub(super) fn string_bytes(&mut self) -> Result<Option<Bytes>, DecodeError> {
        let length =
            if self.is_flexible { self.length()? } else { usize::try_from(i16::from_be_bytes(self.fixed()?)).ok() };
        match length {
            Some(length) if i16::try_from(length).is_err() => Err(DecodeError::LongString(length)),
            length => length.map(|length| self.take(length)).transpose(),
        }
    }

    /// Checks the number of an array's elements against the bytes that are left and against the request's limit, before
    /// anything is allocated for them. Every element takes at least one byte.
    pub(super) fn admit_elements(&mut self, count: usize) -> Result<(), DecodeError> {
        self.require(count)?;
        self.elements_left = self.elements_left.checked_sub(count).ok_or(DecodeError::TooManyElements)?;
        Ok(())
    }

    /// Reads a field that is nullable in some versions. `may_be_null` tells whether the message's version is among
    /// them.
    pub(super) fn nullable<T: Nullable>(&mut self, may_be_null: bool) -> Result<Option<T>, DecodeError> {
        if may_be_null { T::read_nullable(self) } else { T::read(self).map(Some) }
    }

    /// Reads the tagged fields at the end of a struct.
    pub(super) fn tagged(&mut self, read: ReadTagged<'_>) -> Result<(), DecodeError> {
        if !self.is_flexible {
            return Ok(());
        }
        let count = self.varint()? as usize;
        self.admit_elements(count)?;
        for _ in 0..count {
            let tag = self.varint()?;
            let length = self.varint()? as usize;
            let mut field = Self::new(self.take(length)?, self.version, true, self.elements_left);
            read(tag, &mut field)?;
            self.elements_left = field.elements_left;
        }
        Ok(())
    }

    pub(super) fn skip_tagged(&mut self) -> Result<(), DecodeError> {
        self.tagged(&mut |_, _| Ok(()))
    }
}
