//! End-to-end encryption and signatures. Requires the feature `envelope`. The formats are defined in
//! `docs/reference/envelope.md`.
//!
//! | module | what it holds |
//! |---|---|
//! | `format` | the bytes of an envelope, and its cryptography |
//! | `keys`, `keyring` | the types of keys; [`Keyring`] and [`KeyService`] |
//! | `file`, `reload` | [`KeyringFile`], and the key service that follows such a file |
//! | `sealer`, `opener` | [`Sealer`]; [`Opener`] and its policy |
//! | `reader`, `subscriber` | consumers that open each message |

mod file;
mod format;
mod keyring;
mod keys;
mod opener;
mod reader;
mod reload;
mod sealer;
mod subscriber;
#[cfg(test)]
mod tests;

pub use file::{KeyEntry, KeyringFile, SignerEntry};
pub use keyring::{KeyService, KeyServiceError, Keyring};
pub use keys::{SealingKey, Signer, SigningKey};
pub use opener::Opener;
pub use reader::{OpeningReader, OpeningReaderBuilder};
pub use sealer::Sealer;
pub use subscriber::{OpeningSubscriber, OpeningSubscriberBuilder, Unopened};

use crate::error::{Cause, ClientError, EnvelopeFault};

fn fault(fault: EnvelopeFault, message: impl Into<String>) -> ClientError {
    ClientError::new(Cause::Envelope(fault), message)
}

fn invalid(message: impl Into<String>) -> ClientError {
    fault(EnvelopeFault::Invalid, message)
}

fn unavailable(message: impl Into<String>) -> ClientError {
    fault(EnvelopeFault::KeyringUnavailable, message)
}
