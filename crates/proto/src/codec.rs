//! The codec of all streams. Unlike tonic's, it reserves the buffer for a message once, because a growing buffer
//! copies a large message repeatedly.

use std::marker::PhantomData;

use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, EncodeBuf, Encoder};
use tonic_prost::ProstDecoder;

use crate::unary::Encode as _;

/// Returns the buffer settings of all calls. Each call allocates two buffers, and most messages need far less than
/// tonic's 8 KiB, so the buffers start at 256 bytes. The threshold at which a stream yields its encoded bytes, 32 KiB,
/// is tonic's default.
pub(crate) fn buffers() -> BufferSettings {
    BufferSettings::new(256, 32 << 10)
}

pub(crate) struct Reserving<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Reserving<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Message + 'static, U: Message + Default + 'static> Codec for Reserving<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = Self;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self {
        Self::default()
    }

    fn decoder(&mut self) -> ProstDecoder<U> {
        ProstDecoder::new(buffers())
    }
}

impl<T: Message, U> Encoder for Reserving<T, U> {
    type Item = T;
    type Error = Status;

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode_into(buffer);
        Ok(())
    }
}
