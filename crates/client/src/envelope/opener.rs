//! [`Opener`]: verifies and decrypts envelopes, under the reader's policy.

use std::sync::Arc;

use bytes::Bytes;

use super::fault;
use super::format::{MAGIC, Parsed};
use super::keyring::Keyring;
use super::subscriber::Unopened;
use crate::error::{ClientError, EnvelopeFault};
use crate::message::{Envelope, ReceivedMessage};
use crate::subscriber::Delivery;

/// A keyring, and the policy of what to accept. Cheap to clone. With the feature `envelope`.
///
/// By default a message must be encrypted, and sealed for the topic that it is read from. A signature is optional, and
/// is verified if there is one.
#[derive(Debug, Clone)]
#[must_use]
pub struct Opener {
    keyring: Keyring,
    signers: Signers,
    topics: Topics,
    allows_unsealed: bool,
    allows_plain: bool,
}

#[derive(Debug, Clone)]
enum Signers {
    Optional,
    Any,
    Named(Arc<[String]>),
}

#[derive(Debug, Clone)]
enum Topics {
    Own,
    Any,
    Named(Arc<[String]>),
}

/// The data of a message, and its envelope unless it is plain.
type Content = (Bytes, Option<Box<Envelope>>);

impl Opener {
    /// An opener with the default policy.
    pub fn new(keyring: Keyring) -> Self {
        Self { keyring, signers: Signers::Optional, topics: Topics::Own, allows_unsealed: false, allows_plain: false }
    }

    /// Requires a signature by any signer of the keyring. Keeps the names of [`signed_by`](Self::signed_by).
    pub fn signed(mut self) -> Self {
        if let Signers::Optional = self.signers {
            self.signers = Signers::Any;
        }
        self
    }

    /// Requires a signature by a signer with one of these names.
    pub fn signed_by(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.signers = Signers::Named(names.into_iter().map(Into::into).collect());
        self
    }

    /// Accepts messages that are signed but not encrypted.
    pub fn allow_unsealed(mut self) -> Self {
        self.allows_unsealed = true;
        self
    }

    /// Passes on messages without an envelope, while a topic's writers move to encryption. Every caller that may
    /// publish can then avoid all checks.
    pub fn allow_plain(mut self) -> Self {
        self.allows_plain = true;
        self
    }

    /// Accepts messages that were sealed for these topics, instead of the topic that is read. Dead letters, routed
    /// messages and renamed copies need this.
    pub fn from_topics(mut self, topics: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.topics = Topics::Named(topics.into_iter().map(Into::into).collect());
        self
    }

    /// Accepts messages that were sealed for any topic.
    pub fn any_topic(mut self) -> Self {
        self.topics = Topics::Any;
        self
    }

    /// Returns the message with its original data, and with its [`envelope`](ReceivedMessage::envelope).
    ///
    /// # Errors
    /// An error with the cause [`Cause::Envelope`](crate::Cause::Envelope). Its metadata has `message_id`, `partition`
    /// and `offset`.
    pub async fn open(&self, message: &ReceivedMessage) -> Result<ReceivedMessage, ClientError> {
        let (data, envelope) = self.content_of(message).await?;
        Ok(ReceivedMessage { data, envelope, ..message.clone() })
    }

    /// Opens the message of a delivery, and sets [`Delivery::envelope`].
    ///
    /// # Errors
    /// The error of [`open`](Self::open), with the delivery, which is still to be settled.
    pub async fn open_delivery(&self, mut delivery: Delivery) -> Result<Delivery, Unopened> {
        match self.content_of(&delivery.message).await {
            Ok(content) => {
                (delivery.message.data, delivery.message.envelope) = content;
                Ok(delivery)
            }
            Err(error) => Err(Unopened::new(error, delivery)),
        }
    }

    /// Opens the result of [`Sealer::seal_bytes`](crate::Sealer::seal_bytes).
    ///
    /// # Errors
    /// As [`open`](Self::open), without the metadata.
    pub async fn open_bytes(&self, topic: &str, data: &Bytes) -> Result<Bytes, ClientError> {
        self.content(topic, data).await.map(|(data, _)| data)
    }

    async fn content_of(&self, message: &ReceivedMessage) -> Result<Content, ClientError> {
        self.content(&message.topic, &message.data).await.map_err(|error| {
            let error = error.with_fact("message_id", message.message_id).with_fact("partition", message.partition);
            error.with_fact("offset", message.offset).with_note(&format!("the message is {}", message.message_id))
        })
    }

    async fn content(&self, topic: &str, data: &Bytes) -> Result<Content, ClientError> {
        if !data.starts_with(MAGIC) {
            let refused = || fault(EnvelopeFault::Required, "the message is neither encrypted nor signed");
            return if self.allows_plain { Ok((data.clone(), None)) } else { Err(refused()) };
        }
        let parsed = Parsed::of(data)?;
        self.check(topic, &parsed)?;
        let signer = match parsed.signer_id {
            Some(id) => Some(self.verify(id, &parsed).await?),
            None => None,
        };
        let missing =
            |id| fault(EnvelopeFault::KeyMissing, format!("the keyring has no key {id}")).with_fact("key_id", id);
        let key = match parsed.key_id {
            Some(id) => Some(self.keyring.key(id).await?.ok_or_else(|| missing(id))?),
            None => None,
        };
        let envelope = Envelope { key_id: parsed.key_id.map(str::to_owned), signer, topic: parsed.topic.to_owned() };
        Ok((parsed.data(key.as_ref())?.into(), Some(Box::new(envelope))))
    }

    /// Checks the parts of the policy that need no key.
    fn check(&self, own: &str, parsed: &Parsed<'_>) -> Result<(), ClientError> {
        if parsed.key_id.is_none() && !self.allows_unsealed {
            return Err(fault(EnvelopeFault::Required, "the message isn't encrypted"));
        }
        if parsed.signer_id.is_none() && !matches!(self.signers, Signers::Optional) {
            return Err(fault(EnvelopeFault::Required, "the message isn't signed"));
        }
        let expected = match &self.topics {
            Topics::Own if parsed.topic != own => own.to_owned(),
            Topics::Named(topics) if !topics.iter().any(|topic| topic == parsed.topic) => topics.join(" or "),
            _ => return Ok(()),
        };
        let text = format!("the message was sealed for topic {}, not {expected}", parsed.topic);
        Err(fault(EnvelopeFault::WrongTopic, text).with_fact("topic", parsed.topic))
    }

    /// Verifies the signature, and returns the signer's name.
    async fn verify(&self, id: &str, parsed: &Parsed<'_>) -> Result<String, ClientError> {
        let untrusted = |text: String| fault(EnvelopeFault::UntrustedSigner, text).with_fact("signer_id", id);
        let signer = self.keyring.signer(id).await?;
        let signer = signer.ok_or_else(|| untrusted(format!("the keyring has no signer {id}")))?;
        if let Signers::Named(names) = &self.signers
            && !names.iter().any(|name| **name == *signer.name)
        {
            return Err(untrusted(format!("the signer is {}, not {}", signer.name, names.join(" or "))));
        }
        parsed.verify(&signer)?;
        Ok(signer.name.to_string())
    }
}

impl From<Keyring> for Opener {
    fn from(keyring: Keyring) -> Self {
        Self::new(keyring)
    }
}
