//! `quorate keyring`: the file of keys for end-to-end encryption and signatures.

use crate::failure::Failure;
use crate::output::Output;
use crate::values::counted;
use clap::Subcommand;
use quorate_client::KeyringFile;
use quorate_model::period::rfc3339_seconds;
use serde::Serialize;
use serde_json::json;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use tempfile::NamedTempFile;

#[derive(Debug, Subcommand)]
pub(crate) enum KeyringCommand {
    /// Create a keyring with a current encryption key
    Create {
        /// Keyring file
        file: PathBuf,
        /// Also create a current signing key for the writer with this name
        #[arg(long, value_name = "NAME")]
        signer: Option<String>,
        /// Create no encryption key
        #[arg(long, requires = "signer")]
        sign_only: bool,
    },
    /// Add a new key. Give it to all readers, then activate it
    Rotate {
        /// Keyring file
        file: PathBuf,
        /// Add a signing key for the writer with this name, instead of an encryption key
        #[arg(long, value_name = "NAME")]
        signer: Option<String>,
        /// Make the key current at once; for readers that use this same file
        #[arg(long)]
        activate: bool,
    },
    /// Make a key the one that writers encrypt or sign with
    Activate {
        /// Keyring file
        file: PathBuf,
        /// Id of the key
        id: String,
    },
    /// List the keys, without their secrets
    #[command(visible_alias = "list")]
    Ls {
        /// Keyring file
        file: PathBuf,
    },
    /// Remove a key. Messages that were sealed or signed with it can no longer be opened
    Remove {
        /// Keyring file
        file: PathBuf,
        /// Id of the key
        id: String,
    },
    /// Write a new keyring for readers: the encryption keys, and the public part of the signing keys
    Export {
        /// Keyring file
        file: PathBuf,
        /// File to create
        to: PathBuf,
        /// Leave out the encryption keys, so that the file has no secret
        #[arg(long)]
        public: bool,
    },
    /// Add the encryption keys and public signing keys of another keyring
    Import {
        /// Keyring file
        file: PathBuf,
        /// Keyring to take keys from
        from: PathBuf,
    },
}

/// A key in a listing.
#[derive(Serialize)]
struct Row<'a> {
    id: &'a str,
    /// `encrypt`, `sign` or `verify`.
    purpose: &'static str,
    signer: Option<&'a str>,
    current: bool,
    created: Option<&'a str>,
}

impl KeyringCommand {
    pub(crate) fn run(&self, output: Output) -> Result<(), Failure> {
        match self {
            Self::Create { file, signer, sign_only } => {
                let mut keyring = KeyringFile::default();
                keyring.current_key = (!sign_only).then(|| keyring.add_key(now())).transpose()?;
                keyring.current_signer = signer.as_ref().map(|name| keyring.add_signer(name, now())).transpose()?;
                create(file, &keyring)?;
                list(&keyring, output)
            }

            Self::Rotate { file, signer, activate: is_current } => {
                let id = change(file, |keyring| {
                    let id = match signer {
                        Some(name) => keyring.add_signer(name, now())?,
                        None => keyring.add_key(now())?,
                    };
                    if *is_current { activate(keyring, &id).map(|()| id) } else { Ok(id) }
                })?;
                output.result(&json!({ "id": id, "current": is_current }), || match is_current {
                    true => format!("added {id}; it is current"),
                    false => format!(
                        "added {id}; once all readers have it: quorate keyring activate {} {id}",
                        file.display()
                    ),
                })
            }

            Self::Activate { file, id } => {
                change(file, |keyring| activate(keyring, id))?;
                output.result(&json!({ "id": id, "current": true }), || format!("{id} is current"))
            }
            Self::Ls { file } => list(&KeyringFile::read(file)?, output),
            Self::Remove { file, id } => {
                change(file, |keyring| remove(keyring, id))?;
                output.result(&json!({ "removed": id }), || format!("removed {id}"))
            }

            Self::Export { file, to, public } => {
                let mut keyring = KeyringFile::read(file)?.for_readers();
                if *public {
                    keyring.keys.clear();
                }
                create(to, &keyring)?;
                list(&keyring, output)
            }
            Self::Import { file, from } => {
                let other = KeyringFile::read(from)?;
                let added = change(file, |keyring| Ok(keyring.import(&other)?))?;
                output.result(&json!({ "added": added }), || format!("added {}", counted(added.len() as u64, "key")))
            }
        }
    }
}

fn now() -> Option<String> {
    Some(rfc3339_seconds(SystemTime::now()))
}

fn is_current(keyring: &KeyringFile, id: &str) -> bool {
    [&keyring.current_key, &keyring.current_signer].iter().any(|current| current.as_deref() == Some(id))
}

fn unknown(id: &str) -> Failure {
    Failure::new(format!("the keyring has no key {id}")).advise("`quorate keyring ls` lists the ids")
}

fn activate(keyring: &mut KeyringFile, id: &str) -> Result<(), Failure> {
    if keyring.keys.iter().any(|key| key.id == id) {
        keyring.current_key = Some(id.to_owned());
        return Ok(());
    }
    if !keyring.signers.iter().find(|signer| signer.id == id).ok_or_else(|| unknown(id))?.has_private_key() {
        return Err(Failure::new(format!("the keyring has only the public part of {id}, which can't sign")));
    }
    keyring.current_signer = Some(id.to_owned());
    Ok(())
}

fn remove(keyring: &mut KeyringFile, id: &str) -> Result<(), Failure> {
    if is_current(keyring, id) {
        return Err(Failure::new(format!("{id} is current")).advise("activate another key first"));
    }
    let before = keyring.keys.len() + keyring.signers.len();
    keyring.keys.retain(|key| key.id != id);
    keyring.signers.retain(|signer| signer.id != id);
    if keyring.keys.len() + keyring.signers.len() < before { Ok(()) } else { Err(unknown(id)) }
}

fn list(keyring: &KeyringFile, output: Output) -> Result<(), Failure> {
    let keys = keyring.keys.iter().map(|key| (&key.id, "encrypt", None, &key.created));
    let signers = keyring.signers.iter().map(|key| {
        (&key.id, if key.has_private_key() { "sign" } else { "verify" }, Some(key.name.as_str()), &key.created)
    });
    let rows = keys.chain(signers).map(|(id, purpose, signer, created)| Row {
        id,
        purpose,
        signer,
        current: is_current(keyring, id),
        created: created.as_deref(),
    });
    output.list(&["id", "purpose", "signer", "current", "created"], &rows.collect::<Vec<_>>(), |row| {
        let current = if row.current { "yes" } else { "no" };
        [row.id, row.purpose, row.signer.unwrap_or("-"), current, row.created.unwrap_or("-")].map(str::to_owned).into()
    })
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Writes the JSON to a temporary file in the directory of `path`, and syncs it. Only its owner can read that file.
fn stage(path: &Path, json: &str) -> io::Result<NamedTempFile> {
    let mut staged = NamedTempFile::new_in(directory_of(path))?;
    staged.write_all(json.as_bytes())?;
    staged.as_file().sync_all()?;
    Ok(staged)
}

fn create(path: &Path, keyring: &KeyringFile) -> Result<(), Failure> {
    let created = stage(path, &keyring.to_json()?).and_then(|staged| {
        staged.persist_noclobber(path)?;
        File::open(directory_of(path))?.sync_all()
    });
    created.map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => Failure::new(format!("{} exists already", path.display()))
            .advise("choose another name: a file that exists may hold a key that is in use"),
        _ => Failure::from(error).during(path.display()),
    })
}

/// Edits a keyring, and replaces its file atomically. The file keeps its owner and permissions.
fn change<T>(path: &Path, edit: impl FnOnce(&mut KeyringFile) -> Result<T, Failure>) -> Result<T, Failure> {
    let failed = |error: io::Error| Failure::from(error).during(path.display());
    // Replace the target of a link, not the link.
    let target = fs::canonicalize(path).map_err(failed)?;
    // Without a lock, two concurrent commands could lose a key. The directory is locked, because the rename replaces
    // the file, and a lock on the old file wouldn't protect the new one.
    let directory = File::open(directory_of(&target)).map_err(failed)?;
    directory.lock().map_err(failed)?;
    let mut keyring = KeyringFile::read(path)?;
    let result = edit(&mut keyring)?;
    let replaced = stage(&target, &keyring.to_json()?).and_then(|staged| {
        let old = target.metadata()?;
        fchown(staged.as_file(), Some(old.uid()), Some(old.gid()))?;
        staged.as_file().set_permissions(old.permissions())?;
        staged.persist(&target)?;
        directory.sync_all()
    });
    replaced.map(|()| result).map_err(failed)
}
