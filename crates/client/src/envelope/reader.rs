//! [`OpeningReader`]: a reader that opens the envelope of each message.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use futures::{FutureExt as _, Stream, StreamExt as _};

use super::opener::Opener;
use crate::error::ClientError;
use crate::message::ReceivedMessage;
use crate::reader::{Reader, ReaderBuilder};

/// Builds an [`OpeningReader`]; from [`ReaderBuilder::keyring`].
#[derive(Debug, Clone)]
#[must_use = "a builder does nothing before `build`"]
pub struct OpeningReaderBuilder(ReaderBuilder, Opener);

/// A stream of verified and decrypted messages.
///
/// A message that can't be opened is an error with the cause [`Cause::Envelope`](crate::Cause::Envelope), and the
/// stream continues after it. Every other error ends the stream.
#[must_use = "streams do nothing unless polled"]
pub struct OpeningReader {
    reader: Reader,
    opener: Opener,
    opening: Option<Opening>,
    positions: BTreeMap<u32, u64>,
}

/// A message that waits for its key.
struct Opening {
    partition: u32,
    offset: u64,
    opened: BoxFuture<'static, Result<ReceivedMessage, ClientError>>,
}

impl ReaderBuilder {
    /// Verifies and decrypts each message. Takes a [`Keyring`](crate::Keyring), or an [`Opener`] with a policy. Call it
    /// after the other options. With the feature `envelope`.
    pub fn keyring(self, opener: impl Into<Opener>) -> OpeningReaderBuilder {
        OpeningReaderBuilder(self, opener.into())
    }
}

impl OpeningReaderBuilder {
    /// Starts to read.
    ///
    /// # Errors
    /// As [`ReaderBuilder::build`].
    pub async fn build(self) -> Result<OpeningReader, ClientError> {
        let reader = self.0.build().await?;
        Ok(OpeningReader { reader, opener: self.1, opening: None, positions: BTreeMap::new() })
    }
}

impl OpeningReader {
    /// See [`Reader::resume_positions`]. A message that was reported as an error counts as read.
    #[must_use]
    pub fn resume_positions(&self) -> BTreeMap<u32, u64> {
        self.reader.starts_and(&self.positions)
    }
}

impl Stream for OpeningReader {
    type Item = Result<ReceivedMessage, ClientError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            if let Some(opening) = &mut this.opening {
                let opened = ready!(opening.opened.poll_unpin(context));
                this.positions.insert(opening.partition, opening.offset + 1);
                this.opening = None;
                return Poll::Ready(Some(opened));
            }
            let message = match ready!(this.reader.poll_next_unpin(context)) {
                Some(Ok(message)) => message,
                end => return Poll::Ready(end),
            };
            let partition = message.partition;
            let offset = message.offset;
            let opener = this.opener.clone();
            let opened = async move { opener.open(&message).await }.boxed();
            this.opening = Some(Opening { partition, offset, opened });
        }
    }
}

impl fmt::Debug for OpeningReader {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("OpeningReader").field("reader", &self.reader).finish_non_exhaustive()
    }
}
