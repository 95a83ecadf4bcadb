//! Passwords for SCRAM (docs/design/access.md). A password is listed among the secrets of a key, under a random hash.
//! No API key has that hash, so the entry can't be used to authenticate without SCRAM.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Access, ApiKey, KeyHash};
use crate::names::KeyName;

/// The longest user name.
pub const USER_BYTES_MAX: usize = 255;

/// The passwords, by user name.
pub type Passwords = BTreeMap<String, Password>;

/// The salted hashes of a password, as RFC 5802 defines them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Password {
    /// The key whose grants the user has.
    pub key: KeyName,
    /// Identifies the password among that key's secrets.
    pub secret: KeyHash,
    /// The salt.
    pub salt: [u8; 32],
    /// The iterations of PBKDF2.
    pub iterations: u32,
    /// `StoredKey` followed by `ServerKey`, with SHA-256.
    pub sha256: [[u8; 32]; 2],
    /// `StoredKey` followed by `ServerKey`, with SHA-512.
    pub sha512: [[u8; 32]; 4],
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "password {:?} of key {}", self.secret, self.key)
    }
}

impl Access {
    /// The user name of each password, by the hash under which its key lists it.
    pub fn users(&self) -> BTreeMap<KeyHash, &String> {
        self.passwords.iter().map(|(user, password)| (password.secret, user)).collect()
    }

    /// Whether a key has a secret that isn't a password. Only Kafka's clients can use a password.
    pub(super) fn has_api_key(&self, name: &KeyName) -> bool {
        let is_password = |key: &ApiKey| self.passwords.values().any(|it| it.secret == key.hash);
        self.keys.get(name).is_some_and(|secrets| !secrets.iter().all(is_password))
    }

    /// Removes the passwords that `is_removed` selects, and their entries among the keys' secrets. A key without any
    /// other secret is removed too.
    pub(crate) fn remove_passwords(&mut self, is_removed: impl Fn(&Password) -> bool) {
        for (_, password) in self.passwords.extract_if(.., |_, it| is_removed(it)) {
            let Some(secrets) = self.keys.get_mut(&password.key) else { continue };
            secrets.retain(|secret| secret.hash != password.secret);
            if secrets.is_empty() {
                self.keys.remove(&password.key);
            }
        }
    }
}
