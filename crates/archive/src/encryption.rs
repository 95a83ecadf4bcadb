//! Encrypted backups (docs/design/encryption.md). A master key encrypts the backup's data keys, which encrypt its
//! files.
//!
//! ```text
//! keys/TIME-ID   one data key, wrapped by a master key; two copies
//! runs/TIME      {"format":100,"encrypted":"BASE64 of an encrypted file"}
//! other files    01 · id of the data key [8] · chunked encryption, with the file's stem as context
//! ```
//!
//! Runs stay JSON, so that older versions report a newer format and not damage.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_encryption::{KeyFile, KeyId, Secret, UnwrapError, chunked, derive, random};

use crate::run::{DATA, RUNS};
use crate::{Error, Result, Store};

/// The directory of the data keys.
pub(crate) const KEYS: &str = "keys";
/// The number of files in which each data key is stored. Losing a data key would make most of a backup unreadable.
const COPIES: usize = 2;
const PURPOSE: &str = "quorate backup";
const FORMAT: u8 = 1;
const RUN_PREFIX: &str = r#"{"format":100,"encrypted":""#;
const RUN_SUFFIX: &str = r#""}"#;

/// The keys of an encrypted backup.
pub(crate) struct Keys {
    masters: KeyFile,
    /// The data keys, by the name of their files without the checksum (the *stem*). A stem begins with a time, so the
    /// last key is the newest, and encrypts new files.
    data_keys: BTreeMap<String, DataKey>,
    /// The key files that are damaged, or wrapped by another master key than the current one, by stem.
    outdated: BTreeMap<String, Vec<String>>,
}

struct DataKey {
    id: KeyId,
    secret: Secret,
    /// The number of intact files in which the current master key wraps this key.
    copies: usize,
}

impl Store {
    /// Reads the backup's keys with the master keys of `key_file`. An empty location will be encrypted once
    /// [`Store::update_keys`] has run. Changes nothing.
    ///
    /// # Errors
    /// If the backup is encrypted and its master key is missing, or it isn't encrypted although there is a key file.
    pub async fn unlock(&mut self, key_file: Option<&Path>) -> Result<()> {
        let refused = |why: &str| Error::Refused(format!("{} {why}", self.location));
        let files = self.list(KEYS).await?;
        let Some(key_file) = key_file else {
            return if files.is_empty() { Ok(()) } else { Err(refused("is encrypted; add --master-key-file FILE")) };
        };
        let masters = KeyFile::load(key_file).map_err(|error| Error::Refused(error.to_string()))?;

        // A location without keys may be encrypted only if it is empty.
        if files.is_empty() {
            if let Some(run) = self.list(RUNS).await?.into_keys().next_back() {
                // If the run is encrypted, this fails with an error about the missing keys.
                self.get(&run).await?;
            } else if self.list(DATA).await?.is_empty() {
                self.keys = Some(Keys { masters, data_keys: BTreeMap::new(), outdated: BTreeMap::new() });
                return Ok(());
            }
            return Err(refused(
                "holds an unencrypted backup; omit --master-key-file, or choose a new location for encrypted ones",
            ));
        }

        let mut data_keys = BTreeMap::new();
        let mut missing = BTreeMap::new();
        let mut outdated: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for file in files.into_keys() {
            let stem = stem_of(&file).to_owned();
            let opened = match self.get_raw(&file).await {
                Err(Error::Damaged { .. }) => Err(UnwrapError::Damaged),
                wrapped => masters.decrypt(PURPOSE, &wrapped?),
            };
            match opened.map(|(secret, master)| (Secret::try_from(secret), master.id())) {
                Ok((Ok(secret), master)) => {
                    let key = DataKey { id: KeyId::of(&secret), secret, copies: 0 };
                    let key = data_keys.entry(stem.clone()).or_insert(key);
                    if master == masters.current().id() {
                        key.copies += 1;
                        continue;
                    }
                }
                Ok((Err(_), _)) | Err(UnwrapError::Damaged) => {}
                Err(error) => _ = missing.insert(stem.clone(), error),
            }
            outdated.entry(stem).or_default().push(file);
        }

        // An interrupted rotation leaves copies under the old master key beside those under the new one.
        if let Some((_, error)) = missing.iter().find(|(stem, _)| !data_keys.contains_key(*stem)) {
            return Err(refused(&format!("can't be decrypted: {error}")));
        }
        self.keys = Some(Keys { masters, data_keys, outdated });
        Ok(())
    }

    /// Encrypts all data keys with the first master key of the key file, and replaces damaged copies of them. Adds a
    /// data key if there is none, or if the master key has changed. Returns that master key; `None` without a key file.
    ///
    /// # Errors
    /// If the store fails, or all copies of a data key are damaged.
    pub async fn update_keys(&mut self) -> Result<Option<KeyId>> {
        let Some(mut keys) = self.keys.take() else { return Ok(None) };
        let updated = keys.update(self).await.map(|()| Some(keys.masters.current().id()));
        self.keys = Some(keys);
        updated
    }
}

impl Keys {
    async fn update(&mut self, store: &Store) -> Result<()> {
        if let Some(stem) = self.outdated.keys().find(|stem| !self.data_keys.contains_key(*stem)) {
            return Err(Error::damaged(stem, "all copies of this data key are damaged; back up to a new location"));
        }

        // A new master key gets a new data key, so that the old master key and an old copy of `keys/` can't decrypt new
        // files.
        if self.data_keys.values().next_back().is_none_or(|newest| newest.copies == 0) {
            let time_of = |stem: &String| stem.split(['/', '-']).nth(1)?.parse::<u128>().ok();
            let after_newest = self.data_keys.keys().next_back().and_then(time_of).map_or(0, |ms| ms.saturating_add(1));
            let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
            let secret = random();
            let key = DataKey { id: KeyId::of(&secret), secret, copies: 0 };
            self.data_keys.insert(format!("{KEYS}/{:015}-{}", now_ms.max(after_newest), key.id), key);
        }

        store.create_private_directory(KEYS)?;
        // The newest key is written first, so that the new data key is stored even if the rotation is interrupted.
        for (stem, key) in self.data_keys.iter_mut().rev() {
            // Outdated files are deleted only after new copies were written. The intact copies don't count, because a
            // concurrent rotation may delete them.
            if self.outdated.contains_key(stem) {
                key.copies = 0;
            }
            while key.copies < COPIES {
                // The nonce is random, so each copy gets another name.
                store.put_raw(stem, self.masters.current().wrap(PURPOSE, &key.secret).into()).await?;
                key.copies += 1;
            }
        }

        for file in self.outdated.values().flatten() {
            store.delete(file).await?;
        }
        self.outdated.clear();
        Ok(())
    }

    /// Encrypts a file. Equal stems and contents yield equal bytes, so that a run can reuse the files of the last one.
    pub(crate) fn encrypt(&self, stem: &str, plain: &[u8]) -> Result<Bytes> {
        let key = self.data_keys.values().next_back();
        let key = key.ok_or_else(|| Error::Refused("the backup has no data key yet".to_owned()))?;
        let hash = derive(&derive(&key.secret, &[b"salt"]), &[stem.as_bytes(), &[0], plain]);
        let salt = std::array::from_fn(|at| hash[at]);
        let mut file = [&[FORMAT][..], &key.id.0].concat();
        chunked::encrypt(&key.file_key(), &salt, stem.as_bytes(), plain, &mut file);
        Ok(if is_run(stem) { [RUN_PREFIX, &STANDARD.encode(file), RUN_SUFFIX].concat().into() } else { file.into() })
    }

    /// Decrypts a file whose checksum is correct.
    pub(crate) fn decrypt(&self, name: &str, content: &Bytes) -> Result<Bytes> {
        let changed = || Error::damaged(name, "it fails authentication: it was changed or renamed");
        let file = if is_run(name) {
            let text =
                content.strip_prefix(RUN_PREFIX.as_bytes()).and_then(|it| it.strip_suffix(RUN_SUFFIX.as_bytes()));
            Bytes::from(text.and_then(|text| STANDARD.decode(text).ok()).ok_or_else(changed)?)
        } else {
            content.clone()
        };
        let (id, encrypted) = file.strip_prefix(&[FORMAT]).and_then(<[u8]>::split_first_chunk).ok_or_else(changed)?;
        let id = KeyId(*id);
        let missing = || Error::Refused(format!("{name} needs the data key {id}, which is missing from {KEYS}/"));
        let key = self.data_keys.values().find(|key| key.id == id).ok_or_else(missing)?;
        chunked::decrypt(&key.file_key(), stem_of(name).as_bytes(), encrypted).map(Bytes::from).ok_or_else(changed)
    }
}

impl DataKey {
    fn file_key(&self) -> Secret {
        derive(&self.secret, &[b"files"])
    }
}

/// Fails if the file is an encrypted run. A store without keys calls this, to report the missing keys instead of an
/// unknown format.
pub(crate) fn refuse_encrypted_run(name: &str, content: &[u8]) -> Result<()> {
    if is_run(name) && content.starts_with(RUN_PREFIX.as_bytes()) {
        return Err(Error::Refused(format!("{name} is encrypted, and the backup's directory {KEYS}/ is missing")));
    }
    Ok(())
}

fn is_run(name: &str) -> bool {
    name.split('/').next() == Some(RUNS)
}

/// Returns a file's name without its checksum.
fn stem_of(name: &str) -> &str {
    name.rsplit_once('.').map_or(name, |(stem, _)| stem)
}
