//! [`MessageDetails`]: a received message, with its publisher and the envelope that it came in.

use std::ops::Deref;
use std::sync::Arc;

use quorate_proto::v1 as pb;

use crate::error::ClientError;
use crate::message::ReceivedMessage;
use crate::subscriber::received;

/// A message and its origin; from [`Reader::with_details`](crate::Reader::with_details) and
/// [`Messages::describe`](crate::Messages::describe). It dereferences to the message.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MessageDetails {
    /// The message.
    pub message: ReceivedMessage,
    /// The authenticated caller that published the message, such as `key:billing`. `None` in an open cluster.
    pub publisher_id: Option<Arc<str>>,
    /// The verified envelope, if a keyring has opened the message.
    pub envelope: Option<Box<Envelope>>,
}

/// The verified header of an end-to-end envelope.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Envelope {
    /// The key that encrypted the data. `None`: the data was only signed.
    pub key_id: Option<String>,
    /// The signer's name in the reader's keyring. `None`: the data wasn't signed.
    pub signer: Option<String>,
    /// The topic that the message was sealed for.
    pub topic: String,
}

impl MessageDetails {
    pub(crate) fn new(message: ReceivedMessage, publisher_id: Option<Arc<str>>) -> Self {
        Self { message, publisher_id, envelope: None }
    }

    pub(crate) fn from_wire(topic: &Arc<str>, wire: pb::ReceivedMessage) -> Result<Self, ClientError> {
        let publisher_id = (!wire.publisher_id.is_empty()).then(|| wire.publisher_id.as_str().into());
        Ok(Self::new(received(topic, wire)?, publisher_id))
    }
}

impl Deref for MessageDetails {
    type Target = ReceivedMessage;

    fn deref(&self) -> &ReceivedMessage {
        &self.message
    }
}
