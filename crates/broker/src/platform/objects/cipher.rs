//! Encrypts the parts of blobs and of the tier's objects. Each part has a random key, which a master key wraps:
//!
//! ```text
//! length of the wrapped key (1 byte) │ wrapped key │ the content, in C2SP's chunked encryption
//! ```

use bytes::Bytes;
use quorate_encryption::{KeyFile, Secret, UnwrapError, chunked, random};
use quorate_model::Reason;
use quorate_model::blob::sha256_text;

use super::{Content, Store};
use crate::platform::error::ApiError;

const KEY_PURPOSE: &str = "quorate blob part";
const INDEX_PURPOSE: &str = "quorate blob index";

/// Encrypts one part of an object. `context` names the object and the part's position, and is needed to decrypt it, so
/// that a part can't be moved elsewhere unnoticed.
pub(crate) fn encrypt(keys: &KeyFile, context: &str, content: &[u8]) -> Bytes {
    let key: Secret = random();
    let wrapped = keys.current().wrap(KEY_PURPOSE, &key);
    let mut stored = vec![u8::try_from(wrapped.len()).expect("a wrapped key has about 100 bytes")];
    stored.extend(wrapped);
    chunked::encrypt(&key, &random(), context.as_bytes(), content, &mut stored);
    stored.into()
}

pub(crate) fn decrypt(store: &Store, context: &str, stored: &[u8]) -> Result<Bytes, ApiError> {
    let (what, unavailable, damaged) = match store.content {
        Content::Blobs => ("blob", Reason::BlobStoreUnavailable, Reason::BlobDamaged),
        Content::Tier => ("object", Reason::TierUnavailable, Reason::TierUnavailable),
    };
    let unavailable = |why: &str| ApiError::new(unavailable, format!("the {what} is encrypted, {why}"));
    let damaged = || ApiError::new(damaged, format!("a part of the stored {what} can't be decrypted"));
    let section = store.content.section();
    let keys = store.keys().ok_or_else(|| unavailable(&format!("and this node has no {section}.key_file")))?;
    let (length, rest) = stored.split_first().ok_or_else(damaged)?;
    let (wrapped, encrypted) = rest.split_at_checked((*length).into()).ok_or_else(damaged)?;
    let key = match keys.decrypt(KEY_PURPOSE, wrapped) {
        Ok((key, _)) => Secret::try_from(key).map_err(|_| damaged())?,
        Err(UnwrapError::MissingKey { needed, .. }) => {
            return Err(unavailable(&format!("with master key {needed}, which this node's {section}.key_file lacks")));
        }
        Err(_) => return Err(damaged()),
    };
    chunked::decrypt(&key, context.as_bytes(), encrypted).map(Bytes::from).ok_or_else(damaged)
}

/// Whether the current master key wraps the key of an encrypted part.
pub(crate) fn has_current_key(keys: &KeyFile, stored: &[u8]) -> bool {
    let wrapped = stored.split_first().and_then(|(length, rest)| rest.get(..(*length).into()));
    wrapped.is_some_and(|it| keys.decrypt(KEY_PURPOSE, it).is_ok_and(|(_, key)| key.id() == keys.current().id()))
}

/// The name under which the index of blobs lists the content with this hash. It is keyed, because the plain hash would
/// tell anyone who can read the store whether a known file is there.
pub(crate) fn index_name(keys: &KeyFile, sha256: &str) -> String {
    sha256_text(&keys.current().hash(INDEX_PURPOSE, sha256.as_bytes()))
}
