//! [`KeyringFile`]: the JSON document that `quorate keyring` writes and every SDK reads.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_types::text;
use serde::{Deserialize, Serialize};

use super::keys::{SealingKey, Signer, SigningKey, random};
use super::unavailable;
use crate::error::ClientError;

const VERSION: u32 = 1;
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The content of a keyring file, for tools that change it. Applications use [`Keyring`](crate::Keyring).
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyringFile {
    version: u32,
    /// The id of the key that writers encrypt with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current_key: Option<String>,
    /// The encryption keys.
    #[serde(default)]
    pub keys: Vec<KeyEntry>,
    /// The id of the signer that writers sign with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current_signer: Option<String>,
    /// The signing keys that readers trust.
    #[serde(default)]
    pub signers: Vec<SignerEntry>,
}

/// An encryption key in a [`KeyringFile`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyEntry {
    /// The id that envelopes carry.
    pub id: String,
    secret: Material,
    /// The time of creation, for display.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
}

/// A signing key in a [`KeyringFile`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SignerEntry {
    /// The id that envelopes carry.
    pub id: String,
    /// The writer's name, which all its keys share.
    pub name: String,
    public_key: Material,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    private_key: Option<Material>,
    /// The time of creation, for display.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
}

/// A key of 32 bytes, in base64. `Debug` doesn't show it, because it may be a secret.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Material(String);

/// The decoded keys of a valid file.
pub(super) struct Keys {
    pub(super) current_key: Option<SealingKey>,
    pub(super) keys: BTreeMap<String, SealingKey>,
    pub(super) current_signer: Option<SigningKey>,
    pub(super) signers: BTreeMap<String, Signer>,
}

impl Default for KeyringFile {
    fn default() -> Self {
        Self { version: VERSION, current_key: None, keys: Vec::new(), current_signer: None, signers: Vec::new() }
    }
}

impl KeyringFile {
    /// Reads and validates a file.
    ///
    /// # Errors
    /// `KEYRING_UNAVAILABLE`, with the file's name and its fault.
    pub fn read(path: &Path) -> Result<Self, ClientError> {
        Self::load(path).map(|(file, _)| file)
    }

    /// Validates the keyring, and encodes it.
    ///
    /// # Errors
    /// `KEYRING_UNAVAILABLE` if [`read`](Self::read) would refuse the result.
    pub fn to_json(&self) -> Result<String, ClientError> {
        let json = serde_json::to_string_pretty(self).map_err(|error| unavailable(error.to_string()))? + "\n";
        Self::parse(json.as_bytes()).map(|_| json).map_err(unavailable)
    }

    /// Adds a random encryption key, which is not current yet. Returns its id.
    ///
    /// # Errors
    /// If the system has no source of random bytes.
    pub fn add_key(&mut self, created: Option<String>) -> Result<String, ClientError> {
        let id = new_id("key")?;
        self.keys.push(KeyEntry { id: id.clone(), secret: Material::of(&random()?), created });
        Ok(id)
    }

    /// Adds a random signing key for the writer `name`, which is not current yet. Returns its id.
    ///
    /// # Errors
    /// `INVALID_SETTING` if the name is invalid.
    pub fn add_signer(&mut self, name: &str, created: Option<String>) -> Result<String, ClientError> {
        let id = new_id("signer")?;
        let seed = random()?;
        let public_key = SigningKey::new(&id, &seed)?.public_key();
        Signer::new(name, public_key)?;
        let public_key = Material::of(&public_key);
        let private_key = Some(Material::of(&seed));
        self.signers.push(SignerEntry { id: id.clone(), name: name.to_owned(), public_key, private_key, created });
        Ok(id)
    }

    /// A copy for readers: it has no private signing keys, and no key is current.
    #[must_use]
    pub fn for_readers(&self) -> Self {
        let signers = self.signers.iter().map(|signer| SignerEntry { private_key: None, ..signer.clone() }).collect();
        Self { keys: self.keys.clone(), signers, ..Self::default() }
    }

    /// Adds the encryption keys and public signing keys of another keyring that this one lacks. Returns their ids.
    ///
    /// # Errors
    /// `INVALID_SETTING` if an id means different keys in the two. Nothing is added then.
    pub fn import(&mut self, other: &Self) -> Result<Vec<String>, ClientError> {
        let conflict = |id: &str| ClientError::invalid_setting(format!("the keyrings have different keys named {id}"));
        let other = other.for_readers();
        let mut merged = self.clone();
        let mut added = Vec::new();
        for key in other.keys {
            match self.keys.iter().find(|own| own.id == key.id) {
                Some(own) if own.secret == key.secret => {}
                Some(_) => return Err(conflict(&key.id)),
                None => {
                    added.push(key.id.clone());
                    merged.keys.push(key);
                }
            }
        }
        for signer in other.signers {
            match self.signers.iter().find(|own| own.id == signer.id) {
                Some(own) if own.public_key == signer.public_key => {}
                Some(_) => return Err(conflict(&signer.id)),
                None => {
                    added.push(signer.id.clone());
                    merged.signers.push(signer);
                }
            }
        }
        *self = merged;
        Ok(added)
    }

    pub(super) fn load(path: &Path) -> Result<(Self, Keys), ClientError> {
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
        let parsed = read.map_err(|error| error.to_string()).and_then(|_| Self::parse(&bytes));
        parsed.map_err(|why| unavailable(format!("keyring {}: {why}", path.display())))
    }

    fn parse(bytes: &[u8]) -> Result<(Self, Keys), String> {
        if bytes.len() as u64 > FILE_BYTES_MAX {
            return Err(format!("the file is larger than the limit of {FILE_BYTES_MAX} bytes"));
        }
        let json = text::decode(bytes).map_err(|error| error.to_string())?;
        let file: Self = serde_json::from_str(&json).map_err(|error| {
            // Only errors about field names are passed on. The parser's other errors quote values, which may be
            // secrets.
            let text = error.to_string();
            let is_safe = ["missing field", "unknown field", "duplicate field"].iter().any(|it| text.starts_with(it));
            if is_safe {
                text
            } else {
                format!("no keyring in JSON, at line {} column {}", error.line(), error.column())
            }
        })?;
        let keys = file.decode()?;
        Ok((file, keys))
    }

    fn decode(&self) -> Result<Keys, String> {
        if self.version != VERSION {
            return Err(format!("version is {}; this SDK reads version {VERSION}", self.version));
        }
        let mut keys = BTreeMap::new();
        let mut signers = BTreeMap::new();
        let mut current_signer = None;
        for (index, entry) in self.keys.iter().enumerate() {
            let key = entry.decode().map_err(|error| format!("keys[{index}]: {}", error.message()))?;
            if keys.insert(entry.id.clone(), key).is_some() {
                return Err(format!("keys has the id {} twice", entry.id));
            }
        }
        for (index, entry) in self.signers.iter().enumerate() {
            let (signer, key) = entry.decode().map_err(|error| format!("signers[{index}]: {}", error.message()))?;
            if signers.insert(entry.id.clone(), signer).is_some() {
                return Err(format!("signers has the id {} twice", entry.id));
            }
            if self.current_signer.as_ref() == Some(&entry.id) {
                current_signer = key;
            }
        }
        let current_key = self.current_key.as_ref().and_then(|id| keys.get(id)).cloned();
        if self.current_key.is_some() && current_key.is_none() {
            return Err("current_key isn't the id of a key in the file".to_owned());
        }
        if self.current_signer.is_some() && current_signer.is_none() {
            return Err("current_signer isn't the id of a signer with a private_key".to_owned());
        }
        Ok(Keys { current_key, keys, current_signer, signers })
    }
}

impl KeyEntry {
    fn decode(&self) -> Result<SealingKey, ClientError> {
        SealingKey::new(&self.id, self.secret.decode("secret")?)
    }
}

impl SignerEntry {
    /// Whether the entry can sign, and not only verify.
    #[must_use]
    pub fn has_private_key(&self) -> bool {
        self.private_key.is_some()
    }

    fn decode(&self) -> Result<(Signer, Option<SigningKey>), ClientError> {
        super::keys::checked("signer id", &self.id)?;
        let public_key = self.public_key.decode("public_key")?;
        let key = self.private_key.as_ref().map(|seed| SigningKey::new(&self.id, &seed.decode("private_key")?));
        let key = key.transpose()?;
        if key.as_ref().is_some_and(|key| key.public_key() != public_key) {
            return Err(unavailable("private_key doesn't match public_key"));
        }
        Ok((Signer::new(&self.name, public_key)?, key))
    }
}

impl Material {
    fn of(bytes: &[u8; 32]) -> Self {
        Self(STANDARD.encode(bytes))
    }

    fn decode(&self, field: &str) -> Result<[u8; 32], ClientError> {
        let bytes = STANDARD.decode(&self.0).ok().and_then(|bytes| bytes.try_into().ok());
        bytes.ok_or_else(|| unavailable(format!("{field} must be 32 bytes in base64")))
    }
}

impl fmt::Debug for Material {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("…")
    }
}

/// Returns a new id for a key. It is random, so that keyrings which were created separately can be merged.
fn new_id(kind: &str) -> Result<String, ClientError> {
    Ok(format!("{kind}-{:012x}", u64::from_be_bytes(random()?) >> 16))
}
