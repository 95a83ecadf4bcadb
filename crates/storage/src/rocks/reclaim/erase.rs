//! Erasure: rewrites every file that may hold deleted rows, whatever its size, and checks that no older file is left
//! (docs/design/rewrites.md).

use std::collections::BTreeSet;

use quorate_model::sabotage::{Bug, is_planted};
use rocksdb::DB;

use super::pass::{POLL_EVERY, Pass};
use super::sweep;
use crate::engine::Table;
use crate::error::StorageError;
use crate::rocks::journal::{self, Collector as _, Goal};
use crate::rocks::{Families, flush};

/// The most checks, [`POLL_EVERY`] apart, while an erasure waits for running compactions, or for readers to close old
/// files.
const CHECKS_MAX: u32 = 200;

/// Replaces the files that may hold deleted rows. The open journal file has just been sealed.
pub(super) fn run(pass: &Pass<'_>) -> Result<(), StorageError> {
    let db = pass.db;
    // During the erasure every compaction must move its blobs, also one that RocksDB starts itself. Otherwise its new
    // table file would keep an older blob file in use.
    let families = Families::of(db)?;
    let set_moves_blobs = |moves| tables().try_for_each(|it| sweep::set_moves_blobs(db, families.get(it), moves));
    let replaced = set_moves_blobs(true).and_then(|()| replace_files(pass));
    set_moves_blobs(false)?;
    replaced
}

fn replace_files(pass: &Pass<'_>) -> Result<(), StorageError> {
    let Pass { db, files, .. } = *pass;
    // A compaction that started earlier moves no blobs, so this waits for its end. If it outlasts the wait, the erasure
    // may need another attempt.
    for _ in 0..CHECKS_MAX {
        if db.property_int_value("rocksdb.num-running-compactions")?.unwrap_or_default() == 0 {
            break;
        }
        pass.rest(POLL_EVERY)?;
    }

    let journal_files =
        journal::plan(db, files, Goal { garbage_share_max: 0.0, is_for_each_file: true, sweep_bytes: u64::MAX })?.files;
    flush(db)?;
    let mut old = files_with_user_data(db)?;

    // The tables are rewritten before the journal is collected, so that the entries that move from the journal into
    // blob files needn't move again.
    rewrite_tables(pass, &old)?;
    for usage in journal_files.iter().filter(|_| !is_planted(Bug::ErasureSkipsJournal)) {
        if journal::is_stored(files, usage)? {
            journal::collect(db, files, vec![*usage], || false, pass)?;
        }
        if journal::is_stored(files, usage)? {
            let detail =
                "a journal file has an entry that can't be read, and is kept until that is repaired".to_owned();
            return Err(StorageError::Io { detail });
        }
        between_slices(pass)?;
    }

    // A second round covers the files that were still being written when the first round began.
    rewrite_tables(pass, &old)?;
    for _ in 0..CHECKS_MAX {
        let present = files_with_user_data(db)?;
        old.retain(|name| present.contains(name));
        if old.is_empty() {
            return Ok(());
        }
        pass.rest(POLL_EVERY)?;
    }
    Err(StorageError::Io { detail: format!("the database still uses the older files {old:?}") })
}

/// The tables that hold users' data. The table `node` has the cluster map, with the settings of all resources.
fn tables() -> impl Iterator<Item = Table> {
    [Table::State, Table::Log, Table::Node].into_iter().skip(usize::from(is_planted(Bug::ErasureSkipsState)))
}

/// The names of the database's files that may hold users' data, including those that it is about to delete.
fn files_with_user_data(db: &DB) -> Result<BTreeSet<String>, StorageError> {
    let failed = |error: std::io::Error| StorageError::Io { detail: error.to_string() };
    let mut names = BTreeSet::new();
    for file in std::fs::read_dir(db.path()).map_err(failed)? {
        names.extend(file.map_err(failed)?.file_name().into_string());
    }
    let is_of = |name: &str, kind: &str| name.rsplit_once('.').is_some_and(|(_, ending)| ending == kind);
    // The newest write-ahead log is harmless, because it began with the erasure's flush.
    let open_log = names.iter().rfind(|name| is_of(name, "log")).cloned();
    let live = db.live_files()?;
    let has_user_data = |table: &str| tables().any(|it| it.name() == table);
    let harmless = live.iter().filter(|file| !has_user_data(&file.column_family_name));
    let harmless: BTreeSet<_> =
        harmless.map(|file| file.name.trim_start_matches('/')).chain(open_log.as_deref()).collect();
    names.retain(|name| {
        ["sst", "blob", "log"].iter().any(|kind| is_of(name, kind)) && !harmless.contains(name.as_str())
    });
    Ok(names)
}

fn between_slices(pass: &Pass<'_>) -> Result<(), StorageError> {
    // The journal must not grow unchecked in the hours that an erasure may take.
    if pass.shared.is_journal_due() {
        pass.collect_journal(0)?;
    }
    pass.step()
}

fn rewrite_tables(pass: &Pass<'_>, old: &BTreeSet<String>) -> Result<(), StorageError> {
    tables().try_for_each(|table| rewrite_table(pass, table, old))
}

/// Compacts each `old` file of a table, one after the other, by its range of keys.
fn rewrite_table(pass: &Pass<'_>, table: Table, old: &BTreeSet<String>) -> Result<(), StorageError> {
    let db = pass.db;
    let family = Families::of(db)?.get(table);
    let mut tried = BTreeSet::new();
    loop {
        let mut live = db.live_files()?;
        live.retain(|file| file.column_family_name == table.name() && old.contains(file.name.trim_start_matches('/')));
        // The lowest level comes first, because it has the newest files, with the deletions. Those must remove the
        // deleted rows before a compaction copies them.
        let Some(file) = live.into_iter().filter(|it| !tried.contains(&it.name)).min_by_key(|it| it.level) else {
            return Ok(());
        };
        let first = file.start_key.as_deref();
        let last = file.end_key.as_deref();
        sweep::read_all(db, family, first, last, || pass.step())?;
        sweep::compact(db, family, first, last);
        tried.insert(file.name);
        between_slices(pass)?;
    }
}
