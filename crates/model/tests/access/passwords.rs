//! Passwords for SCRAM, and the forms of the cluster map that lack secrets.

use quorate_model::access::Password;
use quorate_model::level::command_level;

use super::formats::hex;
use super::*;

fn set(user: &str, secret: u8) -> AccessChange {
    let key = "app".parse().unwrap();
    let secret = KeyHash::new([secret; 32]);
    let password =
        Password { key, secret, salt: [2; 32], iterations: 4_096, sha256: [[3; 32]; 2], sha512: [[4; 32]; 4] };
    AccessChange::SetPassword { user: user.to_owned(), password: Box::new(password), created_ms: 9 }
}

fn map(cluster: &Cluster) -> ClusterMap {
    cluster.0.as_meta().unwrap().cluster_map()
}

/// Golden bytes in logs, checkpoints and backups. If this test fails, stored data can no longer be read.
#[test]
fn password_encodings_are_stable_and_need_level_4() {
    let mut cluster = Cluster::new();
    let command = MetaCommand::Access(AccessCommand { by: Vec::new(), change: set("u", 1) });
    let before = map(&cluster);
    cluster.apply(&command).unwrap();
    let after = map(&cluster);
    let checkpoint = cluster.0.checkpoint();
    assert_eq!(command_level(&command.encode()), 4);
    assert_eq!(Machine::restore(MachineKind::Meta, &checkpoint).as_ref(), Ok(&cluster.0));
    assert_eq!(ClusterMap::decode(&after.encode()).as_ref(), Ok(&after));
    assert_eq!(before.with_difference(&after.encode_difference(&before)).as_ref(), Ok(&after));
    insta::assert_snapshot!([command.encode(), checkpoint, after.encode()].map(|it| hex(&it)).join("\n\n"), @r"
    a409000901750361707001010101010101010101010101010101010101010101
    0101010101010101010102020202020202020202020202020202020202020202
    02020202020202020202fb001003030303030303030303030303030303030303
    0303030303030303030303030303030303030303030303030303030303030303
    0303030303030303030303030304040404040404040404040404040404040404
    0404040404040404040404040404040404040404040404040404040404040404
    0404040404040404040404040404040404040404040404040404040404040404
    0404040404040404040404040404040404040404040404040404040404040404
    0404040404040404040404040409

    0c01000000000000000000000000000000010101fc0000010000000103617070
    0101010101010101010101010101010101010101010101010101010101010101
    0109000000000000000000000000000000000000000000000001fb0b01010101
    7503617070010101010101010101010101010101010101010101010101010101
    0101010101020202020202020202020202020202020202020202020202020202
    0202020202fb0010030303030303030303030303030303030303030303030303
    0303030303030303030303030303030303030303030303030303030303030303
    0303030303030303040404040404040404040404040404040404040404040404
    0404040404040404040404040404040404040404040404040404040404040404
    0404040404040404040404040404040404040404040404040404040404040404
    0404040404040404040404040404040404040404040404040404040404040404
    0404040404040404

    0c010000000000000000000001fc000001000000010361707001010101010101
    0101010101010101010101010101010101010101010101010101090000000000
    00000000000000000000000000000001fb0b0101010175036170700101010101
    0101010101010101010101010101010101010101010101010101010202020202
    020202020202020202020202020202020202020202020202020202fb00100303
    0303030303030303030303030303030303030303030303030303030303030303
    0303030303030303030303030303030303030303030303030303030303030404
    0404040404040404040404040404040404040404040404040404040404040404
    0404040404040404040404040404040404040404040404040404040404040404
    0404040404040404040404040404040404040404040404040404040404040404
    040404040404040404040404040404040404040404040404040404040404
    ");
}

#[test]
fn a_new_password_replaces_the_old_one_and_is_removed_when_its_key_is_revoked() {
    let mut cluster = Cluster::new();
    cluster.key("", "app", 7).unwrap();
    cluster.change("", set("old", 1)).unwrap();
    cluster.change("", set("new", 2)).unwrap();
    assert!(cluster.access().passwords.keys().eq(["new"]));
    assert_eq!(cluster.access().keys.values().flatten().count(), 2);
    cluster.change("", AccessChange::RevokeKey { name: "app".parse().unwrap(), fingerprint: String::new() }).unwrap();
    assert_eq!(cluster.access(), Access::default());
}

#[test]
fn the_map_for_front_ends_has_no_keys_grants_or_passwords() {
    let mut cluster = Cluster::new();
    cluster.change("", set("u", 1)).unwrap();
    cluster.grant("", "key:app", Role::Admin, "*").unwrap();
    assert_eq!(*map(&cluster).without_secrets().access, Access::default());
}
