//! Authentication with an identity provider's tokens (JWT), as an alternative to API keys.

mod fetch;
mod keys;
mod reload;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jsonwebtoken::dangerous::insecure_decode;
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::{Algorithm, AlgorithmFamily, Validation, decode, decode_header};
use parking_lot::{Mutex, MutexGuard};
use quorate_model::access::{Caller as Identity, CallerName, KeyHash};
use serde::Deserialize;
use serde_json::{Map, Value};
use tracing::warn;

use self::keys::{Key, ParsedKeys};
use self::reload::Reloads;
use super::caller::hash;
use crate::platform::settings::{JwtConfig, JwtKeys};

pub use self::keys::JwtKeysError;
pub use self::reload::PendingToken;

/// By how much the clocks of the identity provider and this node may differ.
const CLOCK_SKEW: Duration = Duration::from_secs(60);

/// Size of the cache of verified tokens. A cached token costs a hash instead of a signature check.
const CACHED_TOKENS_MAX: usize = 2_000;

/// The accepted signature algorithms, for error messages.
const ACCEPTED: &str = "accepted are RSA (RS256, PS256), ECDSA (ES256, ES384) and Ed25519 (EdDSA)";

/// Maximum number of groups read from one token.
const GROUPS_MAX: usize = 1_000;

/// A token that was verified.
#[derive(Debug)]
pub struct Token {
    /// The caller, and the groups that it belongs to.
    pub(crate) identities: Vec<Identity>,
    expires: SystemTime,
    /// Whether the key that signed it is still in use.
    is_signed: Arc<AtomicBool>,
}

/// The result of verifying a token.
pub type VerifiedToken = Result<Arc<Token>, TokenError>;

/// Why a token isn't accepted.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TokenError {
    /// The token is invalid, for this reason.
    #[error("{0}")]
    Refused(Arc<str>),
    /// None of the loaded keys has signed the token. [`PendingToken::verify`] tries the provider's newest keys.
    #[error("{}", .0.why)]
    UnknownKey(PendingToken),
    /// The provider's newest keys can't be loaded now, so the token may be valid.
    #[error("{0}")]
    KeysUnavailable(Arc<str>),
}

impl From<&str> for TokenError {
    fn from(why: &str) -> Self {
        Self::Refused(why.into())
    }
}

/// Whether a secret is a token: three parts with dots between them. API keys have none.
#[must_use]
pub fn is_token(secret: &str) -> bool {
    secret.matches('.').count() == 2
}

/// Verifies a token at a node that may have no identity provider.
///
/// # Errors
/// [`TokenError`].
pub fn verify(tokens: Option<&Arc<Tokens>>, token: &str) -> VerifiedToken {
    match tokens {
        Some(tokens) => tokens.verify(token),
        None => Err("this node accepts no tokens: neither jwt.keys_file nor jwt.keys_url is set".into()),
    }
}

/// Verifies tokens.
pub struct Tokens {
    config: JwtConfig,
    state: Mutex<State>,
    reloads: Reloads,
}

#[derive(Default)]
struct State {
    /// The file content or HTTP response that the keys were parsed from.
    text: Vec<u8>,
    keys: Arc<[Key]>,
    /// The keys that have verified tokens. Each has the algorithm, and the flag [`Token::is_signed`] that all those
    /// tokens share. Clearing the flag invalidates them when the key is withdrawn.
    signers: Vec<(Key, Algorithm, Arc<AtomicBool>)>,
    /// The cache of verified tokens, by the hash of the token's text.
    verified: BTreeMap<KeyHash, Arc<Token>>,
}

#[derive(Deserialize)]
struct Claims {
    sub: Option<String>,
    exp: Option<f64>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

impl State {
    /// The flag of all tokens that a key has signed with an algorithm. `None` if the key has been withdrawn.
    fn signer(&mut self, key: &Key, algorithm: Algorithm) -> Option<Arc<AtomicBool>> {
        if let Some((.., flag)) = self.signers.iter().find(|it| it.1 == algorithm && it.0.replaces(key, algorithm)) {
            return Some(Arc::clone(flag));
        }
        let current = self.keys.iter().find(|current| current.replaces(key, algorithm))?;
        let flag = Arc::new(AtomicBool::new(true));
        self.signers.push((current.clone(), algorithm, Arc::clone(&flag)));
        Some(flag)
    }
}

impl Token {
    /// The time until the token expires; zero if its signing key was withdrawn.
    pub(crate) fn remaining(&self) -> Duration {
        let remaining = self.expires.duration_since(SystemTime::now()).unwrap_or_default();
        if self.is_signed.load(Ordering::Relaxed) { remaining } else { Duration::ZERO }
    }
}

impl PartialEq for Token {
    fn eq(&self, other: &Self) -> bool {
        (&self.identities, self.expires) == (&other.identities, other.expires)
    }
}

impl Eq for Token {}

impl Tokens {
    /// Reads the keys from their file. If they can't be used, no tokens are accepted until they can. Keys of a URL are
    /// fetched by [`Self::follow`].
    pub(crate) fn new(config: JwtConfig) -> Arc<Self> {
        let (text, keys) = match &config.keys {
            JwtKeys::Url(_) => Default::default(),
            JwtKeys::File(path) => keys::read(path).unwrap_or_else(|why| {
                warn!("{}: {why}; no tokens are accepted until it can be used", config.keys);
                Default::default()
            }),
        };
        let tokens = Self { config, state: Mutex::default(), reloads: Reloads::default() };
        tokens.replace(text, keys);
        Arc::new(tokens)
    }

    /// Fails if the keys can't be used.
    pub async fn check(config: &JwtConfig) -> Result<(), JwtKeysError> {
        keys::load(&config.keys).await.map(drop)
    }

    /// Installs the keys if they have changed. Tokens signed by a removed key become invalid.
    fn replace(&self, text: Vec<u8>, keys: ParsedKeys) -> bool {
        let mut state = self.state();
        if state.text == text {
            return false;
        }
        let ParsedKeys { usable: keys, skipped } = keys;
        for key in skipped {
            let from = &self.config.keys;
            warn!("{from}: key {key} is skipped, because it isn't a valid RSA, ECDSA or Ed25519 key for signatures");
        }
        let mut signers = std::mem::take(&mut state.signers);
        signers.retain(|(signer, algorithm, is_signed)| {
            let is_kept = keys.iter().any(|key| key.replaces(signer, *algorithm));
            is_signed.store(is_kept, Ordering::Relaxed);
            is_kept
        });
        *state = State { text, keys: keys.into(), signers, verified: BTreeMap::new() };
        true
    }

    /// Verifies a token with the loaded keys, and returns the caller that it identifies.
    pub fn verify(self: &Arc<Self>, token: &str) -> VerifiedToken {
        let hash = hash(token);
        let now = SystemTime::now();
        let keys = {
            let state = self.state();
            if let Some(known) = state.verified.get(&hash).filter(|known| !known.remaining().is_zero()) {
                return Ok(Arc::clone(known));
            }
            Arc::clone(&state.keys)
        };
        let verified = self.verify_with(&keys, token).map_err(|error| self.refusal(&keys, token, &error))?;
        let mut state = self.state();
        if state.verified.len() >= CACHED_TOKENS_MAX {
            state.verified.retain(|_, known| known.expires > now);
        }
        if state.verified.len() >= CACHED_TOKENS_MAX {
            state.verified.clear();
        }
        // The keys may have been replaced during the verification.
        if Arc::ptr_eq(&state.keys, &keys) {
            state.verified.insert(hash, Arc::clone(&verified));
        }
        Ok(verified)
    }

    fn verify_with(&self, keys: &[Key], token: &str) -> Result<Arc<Token>, Error> {
        let header = decode_header(token)?;
        // Without a key id, any key may have signed the token.
        let candidates = keys.iter().filter(|key| header.kid.is_none() || key.id.is_none() || key.id == header.kid);
        let mut refused = Error::from(ErrorKind::InvalidAlgorithm);
        // The key determines the accepted algorithms, never the token.
        for key in candidates.filter(|key| key.algorithms.contains(&header.alg)) {
            let mut validation = Validation::new(header.alg);
            validation.leeway = CLOCK_SKEW.as_secs();
            validation.validate_nbf = true;
            validation.set_issuer(&[&self.config.issuer]);
            validation.set_audience(&[&self.config.audience]);
            validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
            match decode::<Claims>(token, &key.key, &validation) {
                Ok(decoded) => {
                    let is_signed = self.state().signer(key, header.alg).ok_or(ErrorKind::InvalidSignature)?;
                    return self.token(decoded.claims, is_signed);
                }
                // Another key may have signed it.
                Err(error) if matches!(error.kind(), ErrorKind::InvalidSignature) => {
                    if matches!(refused.kind(), ErrorKind::InvalidAlgorithm) {
                        refused = error;
                    }
                }
                Err(error) => refused = error,
            }
        }
        Err(refused)
    }

    /// Explains a failed verification, and decides whether newer keys could make the token valid.
    fn refusal(self: &Arc<Self>, keys: &[Key], token: &str, error: &Error) -> TokenError {
        let refused = |error: &Error| TokenError::Refused(self.explain(error).into());
        if !matches!(error.kind(), ErrorKind::InvalidSignature | ErrorKind::InvalidAlgorithm) {
            return refused(error);
        }
        // The unverified claims only serve to refuse the token.
        let Ok(unverified) = insecure_decode::<Claims>(token) else { return refused(error) };
        let header = unverified.header;
        let claims = unverified.claims;
        let oldest = (SystemTime::now() - CLOCK_SKEW).duration_since(UNIX_EPOCH).unwrap_or_default();
        if AlgorithmFamily::Hmac.algorithms().contains(&header.alg) {
            return refused(error);
        }
        if claims.exp.is_some_and(|expires| expires < oldest.as_secs_f64()) {
            return refused(&ErrorKind::ExpiredSignature.into());
        }
        if claims.others.get("iss").and_then(Value::as_str).is_some_and(|issuer| issuer != self.config.issuer) {
            return refused(&ErrorKind::InvalidIssuer.into());
        }
        let why = if header.kid.is_some() && keys.iter().all(|key| key.id.is_some() && key.id != header.kid) {
            format!("{} has no signing key with the id that it names", self.config.keys.setting())
        } else {
            self.explain(error)
        };
        TokenError::UnknownKey(PendingToken::new(self, token, why))
    }

    fn token(&self, claims: Claims, is_signed: Arc<AtomicBool>) -> Result<Arc<Token>, Error> {
        let invalid = |claim: &str| Error::from(ErrorKind::InvalidClaimFormat(claim.to_owned()));
        let (Some(subject), Some(expires)) = (claims.sub, claims.exp) else { return Err(invalid("exp")) };
        let caller = CallerName::parse(&subject).map_err(|_| invalid("sub"))?;
        let groups: BTreeSet<&str> = match claim_at(&claims.others, &self.config.groups_claim) {
            Some(Value::Array(groups)) => groups.iter().filter_map(Value::as_str).collect(),
            Some(Value::String(group)) => BTreeSet::from([group.as_str()]),
            _ => BTreeSet::new(),
        };
        let groups = groups.into_iter().filter_map(|group| CallerName::parse(group).ok()).take(GROUPS_MAX);
        let identities = [Identity::User(caller)].into_iter().chain(groups.map(Identity::Group)).collect();
        let expires = Duration::try_from_secs_f64(expires.min(LAST_SECOND)).map_err(|_| invalid("exp"))?;
        Ok(Arc::new(Token { identities, expires: UNIX_EPOCH + expires + CLOCK_SKEW, is_signed }))
    }

    fn explain(&self, error: &Error) -> String {
        let JwtConfig { issuer, audience, .. } = &self.config;
        match error.kind() {
            ErrorKind::ExpiredSignature => "it has expired".to_owned(),
            ErrorKind::ImmatureSignature => "it isn't valid yet".to_owned(),
            ErrorKind::InvalidIssuer => format!("its issuer isn't {issuer:?}"),
            ErrorKind::InvalidAudience => format!("it isn't for the audience {audience:?}"),
            ErrorKind::InvalidSignature => format!("none of the keys in {} has signed it", self.config.keys.setting()),
            ErrorKind::MissingRequiredClaim(claim) => format!("it has no claim {claim:?}"),
            ErrorKind::InvalidClaimFormat(claim) => format!("its claim {claim:?} can't be used"),
            ErrorKind::InvalidAlgorithm => {
                format!("no key in {} is for its algorithm; {ACCEPTED}", self.config.keys.setting())
            }
            _ => format!("it can't be read, or names another algorithm; {ACCEPTED}"),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Looks up a claim by its name, or else by a path such as `realm_access.roles`. Names may contain dots too.
fn claim_at<'a>(claims: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    let nested = |(dot, _): (usize, &str)| claim_at(claims.get(&path[..dot])?.as_object()?, &path[dot + 1..]);
    claims.get(path).or_else(|| path.match_indices('.').find_map(nested))
}

/// The end of the year 9999. Not every platform can represent later times.
const LAST_SECOND: f64 = 253_402_300_799.0;

#[cfg(test)]
mod tests;
