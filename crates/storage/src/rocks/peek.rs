//! Reads a data directory without changing it, so that `quorate server check` is safe beside a running node.

use std::path::Path;

use rocksdb::DB;

use super::open::open_error;
use super::settings::read_only_options;
use crate::engine::Table;
use crate::error::{OpenError, StorageError};
use crate::identity::NodeIdentity;
use crate::keys;

/// How often a read is tried. A running node may delete a file after it was listed and before it is read.
const ATTEMPTS: usize = 5;

/// Reads the identity stored in the data directory; `None` if it has none yet.
///
/// # Errors
/// [`OpenError`] if there is a database that can't be read.
pub fn peek_identity(dir: &Path) -> Result<Option<NodeIdentity>, OpenError> {
    let identity = peek(dir, &keys::identity())?.map(|row| NodeIdentity::from_row(&row)).transpose();
    identity.map_err(|error| io_error(dir, &error))
}

/// Reads why the node found that its data directory is an older copy, if it did.
///
/// # Errors
/// [`OpenError`] if there is a database that can't be read.
pub fn peek_older_copy(dir: &Path) -> Result<Option<String>, OpenError> {
    Ok(peek(dir, &keys::older_copy())?.map(|why| String::from_utf8_lossy(&why).into_owned()))
}

/// Reads the saved cluster map. It is encrypted if the directory is, and the journal may have a newer one unless the
/// node was stopped in an orderly way.
///
/// # Errors
/// [`OpenError`] if there is a database that can't be read.
pub fn peek_cluster_map(dir: &Path) -> Result<Option<Vec<u8>>, OpenError> {
    peek(dir, &keys::cluster_map())
}

/// Reads a row of the node table. Rows that are only in the journal aren't visible.
fn peek(dir: &Path, key: &[u8]) -> Result<Option<Vec<u8>>, OpenError> {
    // A missing database is damage only if the file `floor` exists, which records the last synced write. That file is
    // looked for first, because a starting node creates it after the database.
    let has_floor = dir.join("floor").exists();
    if !dir.join("db").join("CURRENT").exists() {
        let detail = "the file db/CURRENT is missing from a database that is not new".to_owned();
        return if has_floor { Err(OpenError::Corrupt { dir: dir.to_owned(), detail }) } else { Ok(None) };
    }
    let mut found = read(dir, key);
    for _ in 1..ATTEMPTS {
        if found.is_ok() {
            break;
        }
        found = read(dir, key);
    }
    found
}

fn read(dir: &Path, key: &[u8]) -> Result<Option<Vec<u8>>, OpenError> {
    let db = DB::open_cf_for_read_only(&read_only_options(), dir.join("db"), [Table::Node.name()], false)
        .map_err(|error| open_error(dir, error))?;
    let Some(node) = db.cf_handle(Table::Node.name()) else { return Ok(None) };
    db.get_cf(node, key).map_err(|error| io_error(dir, &error.into()))
}

fn io_error(dir: &Path, error: &StorageError) -> OpenError {
    OpenError::Io { dir: dir.to_owned(), detail: error.to_string() }
}
