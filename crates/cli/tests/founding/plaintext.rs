//! No key crosses the network between nodes in plaintext.

use std::fs;

use memchr::memmem;

use super::tapped::{ADMIN_KEY, Tapped};
use crate::support::eventually;

/// In PKCS#8 format, the 32 secret bytes of a P-256 key follow these.
const BEFORE_SECRET: &[u8] = &[0x30, 0x6b, 0x02, 0x01, 0x01, 0x04, 0x20];

/// The secret bytes of all private keys in `bytes`.
fn secrets(bytes: &[u8]) -> Vec<Vec<u8>> {
    let after = memmem::find_iter(bytes, BEFORE_SECRET).map(|at| &bytes[at + BEFORE_SECRET.len()..]);
    after.filter_map(|rest| rest.get(..32)).map(<[u8]>::to_vec).collect()
}

/// Returns the secret bytes of the key that signs the nodes' certificates, which an administrator gets in a backup.
fn authority_secret(cluster: &Tapped, backup: &str) -> Vec<u8> {
    cluster.retry(&format!("backup create {backup} --with-access --with-ca"));
    let file = fs::read_dir(cluster.path(backup).join("ca")).unwrap().next().unwrap().unwrap();
    secrets(&fs::read(file.path()).unwrap()).pop().expect("the backup has the key")
}

/// Whether `bytes` are a TLS handshake and further TLS records. The last record may be incomplete.
fn is_tls(mut bytes: &[u8]) -> bool {
    while let [kind, major, _, high, low, rest @ ..] = bytes {
        if !(20..=23).contains(kind) || *major != 3 {
            return false;
        }
        bytes = rest.get(usize::from(u16::from_be_bytes([*high, *low]))..).unwrap_or_default();
    }
    true
}

/// Waits until node 1 trusts one authority alone, and returns its certificate.
fn only_authority(cluster: &Tapped) -> String {
    eventually("one authority is left", || {
        Some(cluster.retry("access ca").text()).filter(|text| text.matches("BEGIN").count() == 1)
    })
}

#[test]
fn a_bootstrap_a_join_and_a_rotation_use_only_tls() {
    let mut cluster = Tapped::with_key();
    let key = cluster.file_setting("admin_key_file", "admin.key");
    for node in 1..=3 {
        // With this setting, a node begins by asking the others whether they know it.
        cluster.start(node, &[&key, "cluster.replace_lost_disk=true"]);
    }
    cluster.await_nodes(&[1, 2, 3]);
    let first_authority = only_authority(&cluster);
    let first_secret = authority_secret(&cluster, "first");

    cluster.run("node invite --file invitation").ok();
    cluster.start(4, &[&cluster.file_setting("invitation_file", "invitation")]);
    cluster.await_nodes(&[1, 2, 3, 4]);

    cluster.run("access ca rotate").ok();
    cluster.retry("access ca rotate --finish");
    let second_authority = only_authority(&cluster);
    let second_secret = authority_secret(&cluster, "second");
    assert!(first_authority != second_authority && first_secret != second_secret);
    for node in 1..=4 {
        let file = cluster.path(&format!("{node}/ca.pem"));
        eventually("ca.pem is current", || (fs::read_to_string(&file).unwrap() == second_authority).then_some(()));
    }

    let recordings = cluster.recordings();
    assert!(recordings.iter().map(Vec::len).sum::<usize>() > 10_000, "the nodes bypass the proxies");
    for recording in recordings {
        assert!(is_tls(&recording), "plaintext: {}", String::from_utf8_lossy(&recording));
        for secret in [ADMIN_KEY.as_bytes(), &first_secret, &second_secret] {
            assert_eq!(memmem::find(&recording, secret), None);
        }
    }
}

#[test]
fn a_running_cluster_gives_clients_only_an_authority_whose_key_was_never_in_plaintext() {
    let mut cluster = Tapped::new();
    (1..=3).for_each(|node| cluster.start(node, &[]));
    cluster.await_nodes(&[1, 2, 3]);
    cluster.run("access key create admin --role admin --on * --file admin.key").ok();

    // A node that is down holds the authority up, because it would get the key in plaintext at its return.
    cluster.kill(3);
    cluster.retry("access mode observed");
    cluster.servers[&1].logs("new certificate");
    cluster.run("access ca --timeout 1s").fails(1, &["once all nodes are running"]);
    assert!(!cluster.path("1/ca.pem").exists());

    cluster.start(3, &[]);
    let authority = only_authority(&cluster);
    fs::write(cluster.path("ca.pem"), &authority).unwrap();
    let secret = authority_secret(&cluster, "backup");

    // A node that joins without an invitation begins in plaintext. It gets a replica of the metadata all the same.
    cluster.start(4, &[]);
    cluster.retry("node replace 2 4");
    cluster.run("access mode closed").ok();
    cluster.run("--ca-file ca.pem access whoami").ok();
    assert_eq!(only_authority(&cluster), authority);

    let seen = Vec::from_iter(cluster.recordings().iter().flat_map(|recording| secrets(recording)));
    assert!(!seen.is_empty(), "the temporary authority's key proves that this search finds keys");
    assert!(!seen.contains(&secret));
}

#[test]
fn a_node_that_is_lost_for_good_must_be_replaced_before_its_cluster_is_secured() {
    let mut cluster = Tapped::new();
    (1..=3).for_each(|node| cluster.start(node, &[]));
    cluster.await_nodes(&[1, 2, 3]);
    cluster.run("access key create admin --role admin --on * --file admin.key").ok();
    cluster.kill(3);
    cluster.retry("access mode observed");
    cluster.servers[&1].logs("new certificate");
    eventually("node 3 is down", || cluster.run("access ca rotate --timeout 2s").err.find("AUTHORITY_NOT_READY"));
    cluster.run("access mode closed").fails(1, &["AUTHORITY_NOT_READY", "quorate node replace"]);

    cluster.run("node invite --file invitation").ok();
    cluster.start(4, &[&cluster.file_setting("invitation_file", "invitation")]);
    cluster.retry("node replace 3 4");
    fs::write(cluster.path("ca.pem"), only_authority(&cluster)).unwrap();
    cluster.run("--ca-file ca.pem access mode closed").ok();
}
