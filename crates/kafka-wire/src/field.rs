//! The types of fields, and how each is read and written.

use bytes::Bytes;

use super::{DecodeError, ErrorCode, Reader, Writer};

/// The most elements for which an array allocates in advance. A longer array grows as its elements are read, so that a
/// false length can't make the node allocate much memory.
const PREALLOCATED_MAX: usize = 1024;

/// A value of the wire format.
pub trait Field: Sized {
    /// Reads a value that isn't null.
    ///
    /// # Errors
    /// If the bytes are malformed, or exceed a limit.
    fn read(from: &mut Reader) -> Result<Self, DecodeError>;

    /// Writes the value.
    fn write(&self, to: &mut Writer);

    /// The first error code in the value, at any depth.
    fn first_error(&self) -> ErrorCode {
        ErrorCode::NONE
    }
}

/// A value that some fields allow to be null.
pub(super) trait Nullable: Field + Default {
    fn read_nullable(from: &mut Reader) -> Result<Option<Self>, DecodeError>;

    fn write_nullable(value: Option<&Self>, to: &mut Writer);
}

/// Marks the structs that the build script generates from Kafka's definitions.
pub(super) trait Struct: Field + Default {}

/// The id of a topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Uuid(pub [u8; 16]);

impl Uuid {
    /// The value with which Kafka's protocol says that no topic id is given.
    pub const ZERO: Self = Self([0; 16]);
}

/// Record batches, in chunks that are written one after the other. A decoded value has one chunk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Records(pub Vec<Bytes>);

impl Records {
    /// The total length of all chunks, in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.iter().map(Bytes::len).sum()
    }

    /// Whether there are no bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Joins the chunks. A single chunk isn't copied.
    #[must_use]
    pub fn into_bytes(mut self) -> Bytes {
        if self.0.len() == 1 { self.0.swap_remove(0) } else { self.0.concat().into() }
    }
}

impl From<Bytes> for Records {
    fn from(bytes: Bytes) -> Self {
        Self(vec![bytes])
    }
}

macro_rules! numbers {
    ($($kind:ty),*) => {$(
        impl Field for $kind {
            fn read(from: &mut Reader) -> Result<Self, DecodeError> {
                from.fixed().map(Self::from_be_bytes)
            }

            fn write(&self, to: &mut Writer) {
                to.put(&self.to_be_bytes());
            }
        }
    )*};
}
numbers!(i8, i16, i32, i64, f64);

impl Field for bool {
    fn read(from: &mut Reader) -> Result<Self, DecodeError> {
        Ok(i8::read(from)? != 0)
    }

    fn write(&self, to: &mut Writer) {
        i8::from(*self).write(to);
    }
}

impl Field for ErrorCode {
    fn read(from: &mut Reader) -> Result<Self, DecodeError> {
        i16::read(from).map(Self)
    }

    fn write(&self, to: &mut Writer) {
        self.0.write(to);
    }

    fn first_error(&self) -> ErrorCode {
        *self
    }
}

impl Field for Uuid {
    fn read(from: &mut Reader) -> Result<Self, DecodeError> {
        from.fixed().map(Self)
    }

    fn write(&self, to: &mut Writer) {
        to.put(&self.0);
    }
}

/// Implements [`Field`] for a type whose length field also encodes null.
macro_rules! not_null {
    ($kind:ty) => {
        impl Field for $kind {
            fn read(from: &mut Reader) -> Result<Self, DecodeError> {
                Self::read_nullable(from)?.ok_or(DecodeError::Null)
            }

            fn write(&self, to: &mut Writer) {
                Self::write_nullable(Some(self), to);
            }
        }
    };
}
not_null!(String);
not_null!(Bytes);
not_null!(Records);

impl<T: Field> Field for Vec<T> {
    fn read(from: &mut Reader) -> Result<Self, DecodeError> {
        Self::read_nullable(from)?.ok_or(DecodeError::Null)
    }

    fn write(&self, to: &mut Writer) {
        Self::write_nullable(Some(self), to);
    }

    fn first_error(&self) -> ErrorCode {
        self.iter().map(T::first_error).find(|code| code.is_error()).unwrap_or_default()
    }
}

impl Nullable for String {
    fn read_nullable(from: &mut Reader) -> Result<Option<Self>, DecodeError> {
        let text = |bytes: Bytes| str::from_utf8(&bytes).map(str::to_owned).map_err(|_| DecodeError::NotUtf8);
        from.string_bytes()?.map(text).transpose()
    }

    fn write_nullable(value: Option<&Self>, to: &mut Writer) {
        to.string(value.map(String::as_str));
    }
}

impl Nullable for Bytes {
    fn read_nullable(from: &mut Reader) -> Result<Option<Self>, DecodeError> {
        from.length()?.map(|length| from.take(length)).transpose()
    }

    fn write_nullable(value: Option<&Self>, to: &mut Writer) {
        to.length(value.map(Bytes::len));
        value.into_iter().for_each(|bytes| to.share(bytes));
    }
}

impl Nullable for Records {
    fn read_nullable(from: &mut Reader) -> Result<Option<Self>, DecodeError> {
        Ok(Bytes::read_nullable(from)?.map(Self::from))
    }

    fn write_nullable(value: Option<&Self>, to: &mut Writer) {
        to.length(value.map(Records::len));
        value.into_iter().flat_map(|records| &records.0).for_each(|chunk| to.share(chunk));
    }
}

impl<T: Field> Nullable for Vec<T> {
    fn read_nullable(from: &mut Reader) -> Result<Option<Self>, DecodeError> {
        let Some(count) = from.length()? else { return Ok(None) };
        from.admit_elements(count)?;
        let mut elements = Vec::with_capacity(count.min(PREALLOCATED_MAX));
        for _ in 0..count {
            elements.push(T::read(from)?);
        }
        Ok(Some(elements))
    }

    fn write_nullable(value: Option<&Self>, to: &mut Writer) {
        to.length(value.map(Vec::len));
        value.into_iter().flatten().for_each(|element| element.write(to));
    }
}

/// A nullable struct is preceded by one byte, which is negative if the struct is null.
impl<T: Struct> Nullable for T {
    fn read_nullable(from: &mut Reader) -> Result<Option<Self>, DecodeError> {
        if i8::read(from)? < 0 { Ok(None) } else { T::read(from).map(Some) }
    }

    fn write_nullable(value: Option<&Self>, to: &mut Writer) {
        value.map_or(-1i8, |_| 1).write(to);
        value.into_iter().for_each(|value| value.write(to));
    }
}
