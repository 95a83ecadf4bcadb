//! Wrong, missing, damaged and rotated keys.

use std::fs;
use std::time::Duration;

use quorate_encryption::MasterKey;
use quorate_storage::{OpenError, check_key_file, quarantine_database};

use super::{Fixture, SECRET, assert_filled, files, fill};

const COPIES: [&str; 2] = ["keys", "keys.copy"];

async fn filled() -> Fixture {
    let fixture = Fixture::new();
    fill(fixture.open().unwrap()).await;
    fixture
}

#[tokio::test]
async fn a_wrong_or_missing_master_key_is_a_key_error_and_changes_no_file() {
    let fixture = filled().await;
    // The errors are about the key even though one of the two key files is damaged.
    fs::write(fixture.dir().join("keys"), "damaged").unwrap();
    let before = files(&fixture.dir());
    let assert_refused = |error: Option<OpenError>, text: &str| {
        assert!(matches!(&error, Some(OpenError::Key { why, .. }) if why.contains(text)), "{error:?}");
        assert!(files(&fixture.dir()) == before);
    };
    assert_refused(fixture.open_without_key().err(), "no key file is set");
    fixture.set_keys(&[&MasterKey::generate()]);
    assert_refused(fixture.open().err(), &fixture.master.id().to_string());
    assert_refused(check_key_file(&fixture.dir(), Some(&fixture.key_file())).err(), "has only");
    fixture.set_keys(&[]);
    assert_refused(fixture.open().err(), "it has no key");
    fs::remove_file(fixture.key_file()).unwrap();
    assert_refused(fixture.open().err(), "No such file");

    fixture.set_keys(&[&fixture.master]);
    let storage = fixture.open().unwrap();
    assert!(matches!(fixture.open(), Err(OpenError::InUse { .. })));
    assert_filled(storage).await;
}

#[tokio::test]
async fn a_lost_key_file_is_rewritten_from_the_other_and_losing_both_is_corruption() {
    let fixture = filled().await;
    let [first, second] = COPIES.map(|name| fixture.dir().join(name));
    fs::write(&first, "damaged").unwrap();
    assert_filled(fixture.open().unwrap()).await;
    fs::remove_file(&second).unwrap();
    assert_filled(fixture.open().unwrap()).await;
    assert_eq!(fs::read(&first).unwrap(), fs::read(&second).unwrap());

    // The keys of another directory under the same master key would make every row look damaged.
    let other = Fixture::new();
    other.set_keys(&[&fixture.master]);
    other.open().unwrap().close().await;
    for name in COPIES {
        fs::copy(other.dir().join(name), fixture.dir().join(name)).unwrap();
    }
    assert!(matches!(fixture.open(), Err(OpenError::Key { why, .. }) if why.contains("another database")));

    fs::remove_file(&first).unwrap();
    fs::write(&second, "damaged").unwrap();
    assert!(matches!(fixture.open(), Err(OpenError::Corrupt { .. })));
    fs::remove_file(&second).unwrap();
    assert!(matches!(fixture.open(), Err(OpenError::Corrupt { .. })));
    assert!(matches!(fixture.open_without_key(), Err(OpenError::Corrupt { .. })));
}

#[tokio::test]
async fn quarantine_moves_the_key_files_together_with_the_database() {
    let fixture = filled().await;
    let aside = quarantine_database(&fixture.dir()).unwrap();
    let new = fixture.open().unwrap();
    assert_eq!(new.load_cluster_map().await, Ok(None));
    new.close().await;
    let old = quorate_storage::Storage::open_with_key_file(&aside, &fixture.options, Some(&fixture.key_file()));
    assert_filled(old.unwrap()).await;
}

#[tokio::test]
async fn a_running_node_switches_to_a_new_master_key_in_its_key_file() {
    let fixture = filled().await;
    let new = MasterKey::generate();
    let storage = fixture.open().unwrap();
    fixture.set_keys(&[&new, &fixture.master]);
    let rotated = async {
        while storage.encryption_status().unwrap().master_key != new.id() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), rotated).await.unwrap();
    assert_eq!(storage.encryption_status().unwrap().data_keys_created_ms.len(), 2);
    storage.save_cluster_map(SECRET.into()).await.unwrap();
    assert_filled(storage).await;

    fixture.set_keys(&[&fixture.master]);
    assert!(matches!(fixture.open(), Err(OpenError::Key { .. })), "the old key opens nothing");
    fixture.set_keys(&[&new]);
    assert_filled(fixture.open().unwrap()).await;
}

/// A rotation writes `keys.new`, renames it to `keys`, and repeats that for `keys.copy`.
#[tokio::test]
async fn a_rotation_that_is_killed_at_any_step_loses_nothing() {
    let fixture = filled().await;
    let new = MasterKey::generate();
    let path = |name: &str| fixture.dir().join(name);
    let before = fs::read(path("keys")).unwrap();
    fixture.set_keys(&[&new, &fixture.master]);
    fixture.open().unwrap().close().await;
    let after = fs::read(path("keys")).unwrap();
    let torn = &after[..after.len() / 2];
    for (first, temporary) in [(&before, torn), (&before, &after), (&after, torn), (&after, &after)] {
        // The operator continues the rotation, or takes it back.
        for keys in [&[&new, &fixture.master][..], &[&fixture.master]] {
            fs::write(path("keys"), first).unwrap();
            fs::write(path("keys.copy"), &before).unwrap();
            fs::write(path("keys.new"), temporary).unwrap();
            fixture.set_keys(keys);
            let storage = fixture.open().unwrap();
            assert_eq!(storage.encryption_status().unwrap().master_key, keys[0].id());
            assert_filled(storage).await;
            assert_eq!(fs::read(path("keys")).unwrap(), fs::read(path("keys.copy")).unwrap());
        }
    }
}

#[tokio::test]
async fn an_unreadable_key_file_is_an_io_error_even_if_the_other_is_damaged() {
    let fixture = filled().await;
    let [first, second] = COPIES.map(|name| fixture.dir().join(name));
    let intact = fs::read(&second).unwrap();
    fs::write(&first, "damaged").unwrap();
    // Unlike a file without permissions, a directory fails the reads of root too.
    fs::remove_file(&second).unwrap();
    fs::create_dir(&second).unwrap();
    let before = files(&fixture.dir());
    let error = fixture.open().err().unwrap();
    assert!(matches!(&error, OpenError::Io { detail, .. } if detail.starts_with("keys.copy: ")), "{error}");
    assert!(files(&fixture.dir()) == before);

    fs::remove_dir(&second).unwrap();
    fs::write(&second, intact).unwrap();
    assert_filled(fixture.open().unwrap()).await;
}
