//! The public keys of an identity provider: read from a file, or fetched from a URL.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyOperations, PublicKeyUse};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind};
use quorate_model::{pem, text};
use serde::Deserialize;
use serde_json::Value;
use tokio::task::spawn_blocking;

use super::fetch::{fetch, system_authorities};
use crate::platform::settings::JwtKeys;

const PEM_BEGIN: &str = "-----BEGIN ";

/// A failure to load the keys. Names the setting and its value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{keys}: {why}")]
pub struct JwtKeysError {
    keys: JwtKeys,
    why: String,
}

/// A public key that verifies tokens.
#[derive(Clone)]
pub(super) struct Key {
    pub(super) id: Option<String>,
    pub(super) key: DecodingKey,
    /// The signature algorithms that the key may be used with.
    pub(super) algorithms: Vec<Algorithm>,
}

/// The keys in a file, or at a URL.
#[derive(Default)]
pub(super) struct ParsedKeys {
    pub(super) usable: Vec<Key>,
    /// The ids or positions of the keys that can't be used, except those that are meant for encryption.
    pub(super) skipped: Vec<String>,
}

/// A JSON Web Key Set. Each key is parsed separately, so that one of an unknown type doesn't spoil the others.
#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

impl Key {
    /// `None` for a shared secret: anyone who can verify with one can also sign.
    fn new(id: Option<String>, key: DecodingKey) -> Option<Self> {
        let family = key.family();
        (family != AlgorithmFamily::Hmac).then(|| Self { id, key, algorithms: family.algorithms().to_vec() })
    }

    /// `None` unless the key is meant for signatures (RFC 7517, section 4).
    fn of_jwk(mut jwk: Jwk) -> Option<Self> {
        normalize(&mut jwk.algorithm)?;
        let mut key = Self::new(jwk.common.key_id.clone(), DecodingKey::from_jwk(&jwk).ok()?)?;
        if let Some(declared) = jwk.common.key_algorithm {
            let declared = Algorithm::try_from(declared).ok()?;
            key.algorithms.retain(|algorithm| *algorithm == declared);
        }
        let is_for_signatures = jwk.common.public_key_use.is_none_or(|it| it == PublicKeyUse::Signature)
            && jwk.common.key_operations.is_none_or(|all| all.contains(&KeyOperations::Verify));
        (is_for_signatures && !key.algorithms.is_empty()).then_some(key)
    }

    /// Whether this key accepts the signatures that `other` accepts with an algorithm. Ids and formatting don't matter.
    pub(super) fn replaces(&self, other: &Self, algorithm: Algorithm) -> bool {
        self.algorithms.contains(&algorithm) && self.material() == other.material()
    }

    fn material(&self) -> [&[u8]; 2] {
        match self.key.kind() {
            DecodingKeyKind::SecretOrDer(bytes) => [bytes, &[]],
            DecodingKeyKind::RsaModulusExponent { n, e } => [n, e],
        }
    }
}

/// Rewrites a key's numbers in the form that RFC 7518 demands. Identity providers deviate from it: they use padded or
/// standard Base64, add a sign byte as Java's `BigInteger` does, or drop the leading zeros of a coordinate.
fn normalize(key: &mut AlgorithmParameters) -> Option<()> {
    match key {
        AlgorithmParameters::RSA(rsa) => {
            rsa.n = number(&rsa.n, 0)?;
            rsa.e = number(&rsa.e, 0)?;
        }
        AlgorithmParameters::EllipticCurve(point) => {
            let width = match point.curve {
                EllipticCurve::P256 => 32,
                EllipticCurve::P384 => 48,
                _ => 0,
            };
            point.x = number(&point.x, width)?;
            point.y = number(&point.y, width)?;
        }
        // An Ed25519 key is a string of bytes, whose leading zeros count.
        AlgorithmParameters::OctetKeyPair(pair) => pair.x = URL_SAFE_NO_PAD.encode(decode(&pair.x)?),
        _ => return None,
    }
    Some(())
}

/// Encodes a big-endian number again, with only the leading zeros that it needs to have `width` bytes.
fn number(text: &str, width: usize) -> Option<String> {
    let digits: Vec<u8> = decode(text)?.into_iter().skip_while(|byte| *byte == 0).collect();
    let zeros = vec![0; width.saturating_sub(digits.len())];
    Some(URL_SAFE_NO_PAD.encode([zeros, digits].concat()))
}

/// Decodes Base64 in either alphabet, with or without padding and line breaks.
fn decode(text: &str) -> Option<Vec<u8>> {
    let bare: String = text.split_ascii_whitespace().collect();
    URL_SAFE_NO_PAD.decode(bare.trim_end_matches('=').replace('+', "-").replace('/', "_")).ok()
}

/// The content of a file or URL, and the keys in it.
type LoadedKeys = (Vec<u8>, ParsedKeys);

/// Loads the identity provider's current keys.
pub(super) async fn load(keys: &JwtKeys) -> Result<LoadedKeys, JwtKeysError> {
    let found = match keys {
        JwtKeys::File(path) => {
            let path = path.clone();
            spawn_blocking(move || read(&path)).await.unwrap_or_else(|error| Err(error.to_string()))
        }
        JwtKeys::Url(url) => download(url).await,
    };
    found.map_err(|why| JwtKeysError { keys: keys.clone(), why })
}

async fn download(url: &str) -> Result<LoadedKeys, String> {
    let authorities = spawn_blocking(system_authorities).await.map_err(|error| error.to_string())?;
    let text = fetch(url, authorities).await?;
    let keys = parse(&text)?;
    Ok((text, keys))
}

/// The keys in a file.
pub(super) fn read(path: &Path) -> Result<LoadedKeys, String> {
    let text = std::fs::read(path).map_err(|error| format!("can't be read: {error}"))?;
    let keys = parse(&text)?;
    Ok((text, keys))
}

/// The keys in a JSON Web Key Set, or in PEM format.
pub(super) fn parse(content: &[u8]) -> Result<ParsedKeys, String> {
    let pem = pem::text(content);
    let mut keys = ParsedKeys::default();
    if pem.contains(PEM_BEGIN) {
        let sections = pem.split(PEM_BEGIN).skip(1).map(|section| format!("{PEM_BEGIN}{section}"));
        for (number, section) in (1..).zip(sections) {
            let bytes = section.as_bytes();
            let parsed = DecodingKey::from_rsa_pem(bytes)
                .or_else(|_| DecodingKey::from_ec_pem(bytes))
                .or_else(|_| DecodingKey::from_ed_pem(bytes));
            match parsed.ok().and_then(|key| Key::new(None, key)) {
                Some(key) => keys.usable.push(key),
                None => keys.skipped.push(format!("number {number}")),
            }
        }
    } else {
        let neither = |why: String| format!("isn't a JSON Web Key Set or a public key in PEM format: {why}");
        let json = text::decode(content).map_err(|error| neither(error.to_string()))?;
        let set: KeySet = serde_json::from_str(&json).map_err(|error| neither(error.to_string()))?;
        for (number, jwk) in (1..).zip(&set.keys) {
            match Jwk::deserialize(jwk).ok().and_then(Key::of_jwk) {
                Some(key) => keys.usable.push(key),
                None if jwk["use"] == "enc" => {}
                None => keys.skipped.push(jwk.get("kid").map_or_else(|| format!("number {number}"), Value::to_string)),
            }
        }
    }
    if keys.usable.is_empty() {
        return Err("contains no public key for RSA, ECDSA or Ed25519 signatures".to_owned());
    }
    Ok(keys)
}
