//! [`KeyFile`]: master keys as text, one per line.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use crate::KeyId;
use crate::master_key::{MasterKey, Wrapped};

/// Maximum size of a key file: about 1,000 keys.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// The master keys of a file. The first one encrypts. The others only decrypt, until a rotation is complete.
pub struct KeyFile {
    path: PathBuf,
    /// The keys in the order of their lines. There is at least one.
    keys: Vec<MasterKey>,
}

impl std::fmt::Debug for KeyFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyFile").field("path", &self.path).finish_non_exhaustive()
    }
}

/// Why a key file can't be used. The text never quotes the file's content.
#[derive(Debug, thiserror::Error)]
#[error("the key file {} can't be used: {why}", path.display())]
pub struct KeyFileError {
    path: PathBuf,
    why: String,
}

/// Why wrapped keys can't be decrypted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnwrapError {
    /// The checksum or the authentication tag is wrong.
    #[error("it is damaged")]
    Damaged,
    /// The bytes are intact, and another master key encrypts them.
    #[error("it needs the master key {needed}, but {found}")]
    MissingKey {
        /// The id of that key.
        needed: KeyId,
        /// Describes the keys that were tried.
        found: String,
    },
    /// The bytes are intact, and a newer version wrote them.
    #[error("its keys have format {0}, which this version can't read; use a newer one")]
    Format(u8),
}

impl KeyFile {
    /// Reads a key file.
    ///
    /// # Errors
    /// If the file can't be read, has no key, or has a line that is neither a key nor a comment.
    pub fn load(path: &Path) -> Result<KeyFile, KeyFileError> {
        let mut content = Vec::new();
        let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut content));
        match read.map_err(|error| error.to_string()).and_then(|_| parse(&content)) {
            Ok(keys) => Ok(KeyFile { path: path.to_owned(), keys }),
            Err(why) => Err(KeyFileError { path: path.to_owned(), why }),
        }
    }

    /// The key that encrypts.
    pub fn current(&self) -> &MasterKey {
        &self.keys[0]
    }

    /// All keys, the current one first.
    pub fn keys(&self) -> &[MasterKey] {
        &self.keys
    }

    /// Decrypts the result of [`MasterKey::wrap`]. Also returns the master key that wrapped it.
    ///
    /// # Errors
    /// [`UnwrapError`].
    pub fn decrypt(&self, purpose: &str, wrapped: &[u8]) -> Result<(Vec<u8>, &MasterKey), UnwrapError> {
        let wrapped = Wrapped::parse(wrapped).ok_or(UnwrapError::Damaged)?;
        if !wrapped.has_known_format() {
            return Err(UnwrapError::Format(wrapped.format));
        }
        let Some(key) = self.keys.iter().find(|key| key.id() == wrapped.master) else {
            let ids: Vec<String> = self.keys.iter().map(|key| key.id().to_string()).collect();
            let found = format!("the key file {} has only {}", self.path.display(), ids.join(", "));
            return Err(UnwrapError::MissingKey { needed: wrapped.master, found });
        };
        Ok((key.decrypt(purpose, &wrapped).ok_or(UnwrapError::Damaged)?, key))
    }
}

fn parse(content: &[u8]) -> Result<Vec<MasterKey>, String> {
    const EXPECTED: &str = "expected 64 hexadecimal digits, as `quorate master-key create` writes them";
    if content.len() as u64 > FILE_BYTES_MAX {
        return Err(format!("it is larger than {FILE_BYTES_MAX} bytes"));
    }
    // A byte-order mark overrides UTF-8. Invalid bytes are replaced, so a comment may be in any encoding.
    let (text, ..) = encoding_rs::UTF_8.decode(content);
    let lines = (1..).zip(text.trim_start_matches('\u{feff}').lines().map(str::trim));
    let keys = lines
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
        .map(|(number, line)| MasterKey::parse(line).ok_or_else(|| format!("line {number} is no key: {EXPECTED}")));
    let keys: Vec<MasterKey> = keys.collect::<Result<_, _>>()?;
    if keys.is_empty() { Err(format!("it has no key: {EXPECTED}")) } else { Ok(keys) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn file(text: &str) -> KeyFile {
        KeyFile { path: "master.key".into(), keys: parse(text.as_bytes()).unwrap() }
    }

    #[test]
    fn key_files_may_have_a_bom_crlf_comments_and_capitals() {
        let first = "ab".repeat(32);
        let second = "01".repeat(32);
        let keys = file(&format!("\u{feff}# new\r\n {} \r\n\r\n{second}", first.to_uppercase()));
        assert_eq!(keys.keys().iter().map(MasterKey::to_line).collect::<Vec<_>>(), [first, second]);
    }

    #[test]
    fn a_key_is_the_same_in_utf16_and_after_a_comment_in_latin1() {
        let key = "0123456789abcdef".repeat(4);
        let utf_16 = |bytes: fn(u16) -> [u8; 2]| format!("\u{feff}{key}\r\n").encode_utf16().flat_map(bytes).collect();
        for content in [utf_16(u16::to_le_bytes), utf_16(u16::to_be_bytes), [b"# cl\xe9\n", key.as_bytes()].concat()] {
            assert_eq!(parse(&content).unwrap()[0].to_line(), key);
        }
    }

    #[test]
    fn bad_key_files_are_refused_without_quoting_them() {
        let short = format!("{}\n{}", "ab".repeat(32), "cd".repeat(31));
        for (content, expected) in [
            (&b""[..], "no key"),
            (b"# only a comment\n", "no key"),
            (short.as_bytes(), "line 2"),
            (&[b'g'; 64], "line 1"),
            (&[0x80; 32], "line 1"),
            (&[0xff, 0xfe, b'a', 0], "line 1"),
            (&[b'\n'; 65_537], "larger than 65536"),
        ] {
            let why = parse(content).err().unwrap();
            assert!(why.contains(expected) && !why.contains("cdcd"), "{why}");
        }
    }

    #[test]
    fn wrapped_keys_match_golden_bytes() {
        let keys = file(&"01".repeat(32));
        let wrapped = keys.current().wrap_with_nonce("test", b"abc", [2; 12]);
        let hex = data_encoding::HEXLOWER.encode(&wrapped);
        let golden = "016582633f53b6fa4b020202020202020202020202067d94396e2546c51435ee5ee2344882aa99e1\
                      5be1613b81132df152970590657551de2e695a0a9af15daa40499a1799098d27";
        assert_eq!(hex, golden);
    }

    #[test]
    fn damage_and_a_missing_key_are_different_errors() {
        let old = "01".repeat(32);
        let new = "02".repeat(32);
        let needed = file(&old).current().id();
        let wrapped = file(&old).current().wrap("test", b"abc");
        let both = file(&format!("{new}\n{old}"));
        let (plain, master) = both.decrypt("test", &wrapped).unwrap();
        assert_eq!((&plain[..], master.id()), (&b"abc"[..], needed));
        let missing = file(&new).decrypt("test", &wrapped).err().unwrap();
        assert!(matches!(missing, UnwrapError::MissingKey { needed: id, .. } if id == needed), "{missing}");
        assert_eq!(both.decrypt("another purpose", &wrapped).err(), Some(UnwrapError::Damaged));
        for at in 0..wrapped.len() {
            let mut changed = wrapped.clone();
            changed[at] ^= 1;
            assert_eq!(file(&new).decrypt("test", &changed).err(), Some(UnwrapError::Damaged));
            assert_eq!(both.decrypt("test", &wrapped[..at]).err(), Some(UnwrapError::Damaged));
        }
    }
}
