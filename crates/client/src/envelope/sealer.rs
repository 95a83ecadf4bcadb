//! [`Sealer`]: puts the data of messages into envelopes.

use bytes::Bytes;

use super::format::Sealing;
use super::keyring::Keyring;
use super::keys::random;
use super::unavailable;
use crate::error::ClientError;
use crate::message::Message;

/// Encrypts data with a keyring's current key, and signs it if the keyring has a current signer. Attributes and
/// ordering keys stay readable. With the feature `envelope`.
///
/// A publisher takes it in [`PublisherBuilder::keyring`](crate::PublisherBuilder::keyring). In a transaction, seal each
/// message:
///
/// ```no_run
/// # use quorate_client::{Client, ClientError, Keyring, Message, Sealer};
/// # async fn example(client: Client) -> Result<(), ClientError> {
/// let sealer = Sealer::new(Keyring::open("keyring.json")?);
/// let mut tx = client.transaction();
/// tx.publish("invoices", sealer.seal("invoices", Message::new("…")).await?);
/// tx.commit().await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
#[must_use]
pub struct Sealer {
    keyring: Keyring,
    encrypts: bool,
    compresses: bool,
}

impl Sealer {
    /// A sealer that encrypts, and doesn't compress.
    pub fn new(keyring: Keyring) -> Self {
        Self { keyring, encrypts: true, compresses: false }
    }

    /// Signs without encrypting. Readers need [`Opener::allow_unsealed`](crate::Opener::allow_unsealed).
    pub fn sign_only(mut self) -> Self {
        self.encrypts = false;
        self
    }

    /// Compresses the data before it is encrypted. The length then depends on the content: don't use this if untrusted
    /// text and a secret share a message.
    pub fn compress(mut self) -> Self {
        self.compresses = true;
        self
    }

    /// Replaces a message's data by an envelope that readers of `topic` accept.
    ///
    /// # Errors
    /// `KEYRING_UNAVAILABLE` if the keyring has no current key, or its service fails.
    pub async fn seal(&self, topic: &str, message: Message) -> Result<Message, ClientError> {
        Ok(Message { data: self.seal_bytes(topic, &message.data).await?, ..message })
    }

    /// Like [`seal`](Self::seal), for the data of a request or reply. `topic` can be any name that both sides agree on.
    ///
    /// # Errors
    /// As [`seal`](Self::seal).
    pub async fn seal_bytes(&self, topic: &str, data: &[u8]) -> Result<Bytes, ClientError> {
        let key = if self.encrypts { self.keyring.current_key().await? } else { None };
        let signer = self.keyring.current_signer().await?;
        if key.is_none() && (self.encrypts || signer.is_none()) {
            let kind = if self.encrypts { "encryption" } else { "signing" };
            return Err(unavailable(format!("the keyring has no current {kind} key; see `quorate keyring activate`")));
        }
        let key = key.as_ref().map(|key| random().map(|salt| (key, salt))).transpose()?;
        Sealing { topic, key, signer: signer.as_ref(), compress: self.compresses }.seal(data).map(Bytes::from)
    }

    /// Whether envelopes are encrypted, so that compressing their batches gains nothing.
    pub(crate) fn encrypts(&self) -> bool {
        self.encrypts
    }
}

impl From<Keyring> for Sealer {
    fn from(keyring: Keyring) -> Self {
        Self::new(keyring)
    }
}
