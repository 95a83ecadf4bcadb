//! [`Key`]: a ledger's keys, and the notes that they sign, in the formats of C2SP's signed-note.

use aws_lc_rs::hmac;
use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};

use super::merkle::{Hash, sha256};
use super::{decode, encode, refused};
use crate::Result;

const PRIVATE_PREFIX: &str = "PRIVATE+KEY+";
const SALT_PREFIX: &str = "SALT+SECRET+";

/// The byte that marks a key as Ed25519.
const ALGORITHM: u8 = 1;

const NAME_BYTES_MAX: usize = 128;

/// The content of one key file. The public key verifies, the audit key also proves and audits, and the private key also
/// signs.
pub struct Key {
    name: String,
    public_key: [u8; 32],
    salt_secret: Option<hmac::Key>,
    private: Option<Private>,
}

/// The secrets that only the signer has.
pub(super) struct Private {
    pair: Ed25519KeyPair,
    step_secret: hmac::Key,
}

/// The three files of a new key.
pub struct KeyFiles {
    /// The signer's file.
    pub private: String,
    /// The public key, and the secret of the leaves' salts.
    pub audit: String,
    /// The public key.
    pub public: String,
}

impl KeyFiles {
    /// Creates a random key. Its name appears in every checkpoint.
    ///
    /// # Errors
    /// If the name is invalid.
    pub fn generate(name: &str) -> Result<Self> {
        if !is_name(name) {
            let rule = format!("1 to {NAME_BYTES_MAX} printable ASCII characters, without spaces and plus signs");
            return Err(refused(format!("the key name {name:?} must have {rule}")));
        }
        let mut seed = [0; 32];
        aws_lc_rs::rand::fill(&mut seed).map_err(|_| refused("the system has no source of random bytes"))?;
        let key = Key::from_seed(name, &seed).ok_or_else(|| refused("the cryptographic library failed"))?;
        let line = |bytes: &[u8]| format!("{name}+{:08x}+{}", key.id(), encode([&[ALGORITHM], bytes].concat()));
        let public = line(&key.public_key);
        let audit = format!("{public}\n{SALT_PREFIX}{}", encode(derive(&seed, "salt")));
        Ok(Self { private: format!("{PRIVATE_PREFIX}{}", line(&seed)), audit, public })
    }
}

impl Key {
    /// Parses any of the three files.
    ///
    /// # Errors
    /// If the text is none of them. The error doesn't quote it.
    pub fn parse(text: &str) -> Result<Self> {
        let parsed = match text.split_whitespace().collect::<Vec<_>>()[..] {
            [line] => Self::from_line(line),
            [line, salt] => Self::from_line(line)
                .zip(salt.strip_prefix(SALT_PREFIX).and_then(decode::<32>))
                .map(|(key, secret)| Self { salt_secret: Some(hmac::Key::new(hmac::HMAC_SHA256, &secret)), ..key }),
            _ => None,
        };
        parsed.ok_or_else(|| refused("the file is damaged, or is no key of `quorate ledger keygen`"))
    }

    fn from_line(line: &str) -> Option<Self> {
        let private = line.strip_prefix(PRIVATE_PREFIX);
        let (name, rest) = private.unwrap_or(line).split_once('+')?;
        let (id, bytes) = rest.split_once('+')?;
        let [algorithm, bytes @ ..] = decode::<33>(bytes)?;
        let key = match private {
            Some(_) => Self::from_seed(name, &bytes)?,
            None => Self { name: name.to_owned(), public_key: bytes, salt_secret: None, private: None },
        };
        (algorithm == ALGORITHM && is_name(name) && id == format!("{:08x}", key.id())).then_some(key)
    }

    fn from_seed(name: &str, seed: &[u8; 32]) -> Option<Self> {
        let pair = Ed25519KeyPair::from_seed_unchecked(seed).ok()?;
        let public_key = pair.public_key().as_ref().try_into().ok()?;
        let secret = |purpose| hmac::Key::new(hmac::HMAC_SHA256, &derive(seed, purpose));
        let private = Some(Private { pair, step_secret: secret("step") });
        Some(Self { name: name.to_owned(), public_key, salt_secret: Some(secret("salt")), private })
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    fn id(&self) -> u32 {
        let [a, b, c, d, ..] = sha256(&[self.name.as_bytes(), b"\n", &[ALGORITHM], &self.public_key]);
        u32::from_be_bytes([a, b, c, d])
    }

    pub(super) fn salt_secret(&self) -> Result<&hmac::Key> {
        self.salt_secret.as_ref().ok_or_else(|| refused("the public key only verifies; use the .audit or .key file"))
    }

    pub(super) fn private(&self) -> Result<&Private> {
        self.private.as_ref().ok_or_else(|| refused("signing needs the private key; use the .key file"))
    }

    /// Signs a text that ends in a newline, and returns the note.
    pub(super) fn sign(&self, text: &str) -> Result<String> {
        let signature = self.private()?.pair.sign(text.as_bytes());
        Ok(format!("{text}\n— {} {}\n", self.name, encode([&self.id().to_be_bytes()[..], signature.as_ref()].concat())))
    }

    /// Returns the text of a note that this key has signed. Ignores other signatures, such as those of witnesses.
    pub(super) fn open<'a>(&self, note: &'a str) -> Option<&'a str> {
        let (text, signatures) = note.split_at(note.rfind("\n\n")? + 1);
        let prefix = format!("— {} ", self.name);
        let id = self.id().to_be_bytes();
        let mut own = signatures.lines().filter_map(|line| decode::<68>(line.strip_prefix(&prefix)?));
        let signature = own.find(|signature| signature.starts_with(&id))?;
        UnparsedPublicKey::new(&ED25519, &self.public_key).verify(text.as_bytes(), &signature[id.len()..]).ok()?;
        Some(text)
    }
}

impl Private {
    /// Authenticates a step, which is a file with the next entries to sign. Write access to the store is then not
    /// enough to get leaves signed.
    pub(super) fn step_tag(&self, checkpoint: &str, entries: &[u8]) -> Hash {
        mac(&self.step_secret, &[checkpoint.as_bytes(), entries])
    }
}

pub(super) fn mac(key: &hmac::Key, parts: &[&[u8]]) -> Hash {
    let mut context = hmac::Context::with_key(key);
    let mut tag = [0; 32];
    parts.iter().for_each(|part| context.update(part));
    tag.copy_from_slice(context.sign().as_ref());
    tag
}

fn derive(seed: &[u8; 32], purpose: &str) -> Hash {
    mac(&hmac::Key::new(hmac::HMAC_SHA256, seed), &[b"quorate ledger ", purpose.as_bytes()])
}

fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'+')
}
