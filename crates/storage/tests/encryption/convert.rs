//! Encrypts directories that already have data.

use std::fs;
use std::path::Path;

use quorate_storage::{OpenError, RocksOptions, StoreHistory};

use super::{Fixture, assert_filled, files, fill};

async fn unencrypted(journal: bool) -> Fixture {
    let fixture = Fixture { options: RocksOptions { journal, ..RocksOptions::default() }, ..Fixture::new() };
    fill(fixture.open_without_key().unwrap()).await;
    fixture
}

fn copy(from: &Path, to: &Path) {
    for (path, content) in files(from) {
        let path = to.join(path.strip_prefix(from).unwrap());
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
}

#[tokio::test]
async fn encrypting_a_directory_keeps_its_rows_and_history_and_leaves_no_plaintext() {
    for journal in [true, false] {
        let fixture = unencrypted(journal).await;
        // Without a journal, table files may hold the hashes compressed.
        assert!(fixture.revealed()[0] && (!journal || fixture.revealed() == [true; 3]));
        let storage = fixture.open_without_key().unwrap();
        let history = StoreHistory::begin(&storage, 1, false).await.unwrap();
        for _ in 0..50 {
            storage.save_credentials(super::SECRET.into()).await.unwrap();
        }
        let reported = history.position();
        storage.close().await;

        assert_filled(fixture.open().unwrap()).await;
        assert_eq!(fixture.revealed(), [false; 3]);
        let storage = fixture.open().unwrap();
        let history = StoreHistory::begin(&storage, 1, false).await.unwrap();
        history.check(2, reported);
        assert_eq!(history.older_copy(), None);
        storage.close().await;
        assert!(matches!(fixture.open_without_key(), Err(OpenError::Key { .. })));
    }
}

#[tokio::test]
async fn a_conversion_that_is_killed_at_any_step_loses_nothing() {
    const PARTS: [&str; 5] = ["keys", "keys.copy", "journal", "floor", "db"];
    let old = unencrypted(true).await;
    let new = Fixture::new();
    copy(&old.dir(), &new.dir());
    new.open().unwrap().close().await;

    // Step 0 is before the commit point. Each later step has moved one more part.
    for step in 0..=PARTS.len() + 1 {
        let killed = Fixture::new();
        let dir = killed.dir();
        let staging = killed.dir().join("encrypting");
        killed.set_keys(&[&new.master]);
        copy(&old.dir(), &dir);
        copy(&new.dir(), &staging);

        if step == 0 {
            assert_filled(killed.open_without_key().unwrap()).await;
            assert!(!staging.exists());
            copy(&new.dir(), &staging);
        } else {
            fs::rename(dir.join("db"), staging.join("replaced")).unwrap();
            for part in &PARTS[..step - 1] {
                _ = fs::remove_dir_all(dir.join(part));
                fs::rename(staging.join(part), dir.join(part)).unwrap();
            }
        }

        assert_eq!(quorate_storage::is_conversion_unfinished(&dir), step > 0);
        if step == 1 {
            assert!(matches!(killed.open_without_key(), Err(OpenError::Key { .. })));
        }
        assert_filled(killed.open().unwrap()).await;
        assert!(killed.revealed() == [false; 3] && !staging.exists(), "step {step}");
    }
}

#[tokio::test]
async fn a_directory_with_an_unreadable_entry_stays_unencrypted_and_usable() {
    let fixture = unencrypted(true).await;
    fixture.open_without_key().unwrap().close().await;
    let (path, intact) = files(&fixture.dir().join("journal")).into_iter().max_by_key(|(_, it)| it.len()).unwrap();
    let mut damaged = intact.clone();
    damaged[intact.len() / 2] ^= 1;
    fs::write(&path, damaged).unwrap();
    let error = fixture.open().err().unwrap();
    assert!(matches!(&error, OpenError::Io { detail, .. } if detail.contains("stays unencrypted")), "{error}");
    assert!(!fixture.dir().join("encrypting").exists());
    fs::write(path, intact).unwrap();
    assert_filled(fixture.open_without_key().unwrap()).await;
}

/// A conversion would replace the link, and leave the plaintext at the link's target.
#[tokio::test]
async fn a_directory_with_a_linked_database_or_journal_stays_unencrypted_and_usable() {
    for part in ["db", "journal"] {
        let fixture = unencrypted(true).await;
        let link = fixture.dir().join(part);
        let target = fixture.root.path().join("elsewhere");
        fs::rename(&link, &target).unwrap();
        std::os::unix::fs::symlink(&target, &link).unwrap();
        let error = fixture.open().err().unwrap();
        let expected = format!("stays unencrypted: {part}/ is a link or a mount point");
        assert!(matches!(&error, OpenError::Io { detail, .. } if detail.contains(&expected)), "{error}");
        assert!(link.is_symlink() && !fixture.dir().join("encrypting").exists());
        assert_filled(fixture.open_without_key().unwrap()).await;
    }
}
