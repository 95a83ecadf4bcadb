//! Encryption at rest on real nodes and backups.

#![allow(clippy::unwrap_used)]

mod catch_up;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use quorate_model::partition::streams::StreamKey;
use serde_json::Value;

use crate::disasters::messages;
use crate::support::{Cluster, User, eventually, shell, typed};

/// Commands that put the word `classified` into every kind of stored state, so that a search of the files can find any
/// plaintext.
const FILL: &str = r#"
quorate topic create classified-topic; quorate topic create accounts --keyed; quorate topic create dead
quorate subscription create billing --topic classified-topic --dead-letter-topic dead --max-attempts 1
quorate pub classified-topic classified-small --id classified-id --compression none
quorate sub billing --count 1 --nack classified-error
quorate pub classified-topic "classified-$(seq -s - 3000)" --compression none
quorate pub classified-topic classified-later -k classified-key --delay 1d
quorate stream append accounts classified-key classified-event --expect none
echo '{"topic":"dead","data":"classified-half"}' | quorate transaction hold
"#;

/// Whether any file below `path` holds the word `classified`, or the unencrypted hash of the ordering key that [`FILL`]
/// uses.
fn reveals(path: &Path) -> bool {
    let hash = StreamKey::of(b"classified-key").0.to_be_bytes();
    assert!(!hash.contains(&b'\n'), "grep matches within a line");
    let pattern: String = hash.iter().map(|byte| format!("\\x{byte:02x}")).collect();
    let mut grep = Command::new("grep");
    let code =
        grep.env("LC_ALL", "C").arg("-rqaP").arg(format!("classified|{pattern}")).arg(path).status().unwrap().code();
    assert!(matches!(code, Some(0 | 1)), "grep ended with {code:?}");
    code == Some(0)
}

fn node_keys(cluster: &Cluster, field: &str) -> Vec<Value> {
    cluster.line("node keys -o json").objects().iter().map(|row| row[field].clone()).collect()
}

#[test]
fn published_text_and_ordering_keys_are_in_no_file_of_any_node_or_backup() {
    let cluster = Cluster::start_with(3, &["--encrypted", "--secure"]);
    let target = Cluster::start(1);
    let home = cluster.user().home();
    let run = |commands: &str| typed(&cluster, home, commands);
    run(FILL).ok();
    let published = messages(&cluster, "classified-topic");
    run("quorate master-key create b.key; quorate backup create b --master-key-file b.key --with-access --with-ca")
        .ok();
    assert!(!reveals(&home.join("b")));

    // The nodes switch to a new master key while they run, and then start without the old one.
    let key_file = cluster.data_dir(1).join("../../master.key").display().to_string();
    let ids = run(&format!("quorate master-key rotate {key_file} -o json")).ok().objects();
    let [new, old] = [0, 1].map(|at| ids[at]["master_key_id"].as_str().unwrap());
    eventually("all nodes have the new key", || (node_keys(&cluster, "master_key_id") == [new; 3]).then_some(()));
    run(&format!("quorate master-key remove {key_file} {old}; quorate dev kill all")).ok();
    assert!((1..=3).all(|node| !reveals(&cluster.data_dir(node))));
    run("quorate dev restart all; quorate cluster health --wait").ok();
    assert_eq!(messages(&cluster, "classified-topic"), published);
    assert!(run("quorate stream read accounts classified-key").ok().text().contains("classified-event"));
    let repeated = run("quorate pub classified-topic again --id classified-id -o json").ok().object();
    assert_eq!(repeated["duplicates_recognised"], 1);

    // With a wrong or missing key the node refuses to start. It doesn't set its data aside, even if its settings allow
    // it to replace a damaged disk.
    run("quorate dev kill 3").ok();
    let data = cluster.data_dir(3);
    let config = cluster.node(3).config.display();
    fs::write(data.join("damage"), "recorded in the last run").unwrap();
    let replace = "--set cluster.replace_lost_disk=true --set cluster.replace_damaged_disk=true";
    for (file, cause) in [("b.key", new), ("", "no key file is set"), ("absent.key", "No such file")] {
        let settings = format!("--config {config} {replace} --set storage.key_file={file}");
        run(&format!("quorate server {settings}")).fails(1, &["STORE_KEY_MISMATCH", cause]);
        run(&format!("quorate server check {settings}")).fails(1, &["storage.key_file", cause]);
    }
    assert!(!data.join("damaged-1").exists());
    run("quorate node keys").fails(3, &["node 3"]);

    run("quorate dev kill all").ok();
    assert!((1..=3).all(|node| !reveals(&cluster.data_dir(node))));
    let from: String = (1..=3).map(|node| format!(" --from {}", cluster.data_dir(node).display())).collect();
    let salvage = format!("quorate backup salvage s --master-key-file b.key{from} --from-key-file b.key");
    run(&salvage).fails(1, &["is encrypted", "--from-key-file", new]);
    run(&format!("{salvage} --from-key-file {key_file}")).ok();
    assert!(!reveals(&home.join("s")));
    shell(&target, home, "quorate restore s --master-key-file b.key --accept-exposure");
    assert_eq!(messages(&target, "classified-topic"), published);
}

#[test]
fn a_cluster_is_encrypted_node_by_node_and_nodes_with_different_keys_exchange_data() {
    let cluster = Cluster::start(3);
    let home = cluster.user().home();
    shell(&cluster, home, FILL);
    shell(&cluster, home, "quorate master-key create 1.key; quorate master-key create 2.key");
    let nodes = [1, 2].map(|node| {
        let setting = format!("storage.key_file={}/{node}.key", home.display());
        shell(&cluster, home, &format!("quorate dev kill {node}; quorate pub classified-topic classified-missed"));
        assert!(reveals(&cluster.data_dir(node)));
        let check = format!("server check --config {} --set {setting}", cluster.node(node).config.display());
        assert!(cluster.line(&check).ok().text().contains("the next start encrypts it"));
        let running = cluster.start_server(node, &[&setting]);
        cluster.wait_healthy();
        running
    });
    assert_eq!(node_keys(&cluster, "encrypted"), [true, true, false]);
    let published = messages(&cluster, "classified-topic");
    assert_eq!(published.len(), 5);

    // Without node 3, the two encrypted nodes must serve all data.
    shell(&cluster, home, "quorate dev kill 3");
    assert_eq!(messages(&cluster, "classified-topic"), published);
    assert!(cluster.line("stream read accounts classified-key").ok().text().contains("classified-event"));
    let repeated = cluster.line("pub classified-topic again --id classified-id -o json").ok().object();
    assert_eq!(repeated["duplicates_recognised"], 1);
    drop(nodes);
    assert_eq!([1, 2, 3].map(|node| reveals(&cluster.data_dir(node))), [false, false, true]);
}

#[test]
fn encrypted_backups_are_incremental_authenticated_and_change_their_master_key() {
    let cluster = Cluster::start(1);
    let home = cluster.user().home();
    let run = |commands: &str| typed(&cluster, home, &commands.replace("KEY", "--master-key-file backup.key"));
    run(FILL).ok();
    run("quorate topic create orders; quorate pub orders classified-order; quorate master-key create other.key").ok();
    run("quorate master-key create backup.key").ok();
    run("quorate backup create backups/eu KEY").ok();
    let old = run("quorate master-key ls backup.key | awk '$2 == \"current\" { print $1 }'").ok().text();
    run("quorate master-key rotate backup.key").ok();
    run("quorate backup rekey backups/eu KEY").ok();
    run(&format!("quorate master-key remove backup.key {}", old.trim())).ok();

    assert!(!reveals(&home.join("backups")));
    assert_eq!(run("quorate master-key ls backup.key -o json").ok().objects().len(), 1);
    run("quorate backup create backups/eu KEY").ok();
    let count = || run("find backups/eu/data -type f").ok().text().lines().count();
    let before = count();
    assert_eq!(run("quorate backup create backups/eu KEY -o json").ok().object()["copied_bytes"], 0);
    assert!(count() <= before + 1, "at most the map has changed");
    run("quorate backup prune backups/eu KEY --keep 0s; quorate restore backups/eu KEY --topic orders --as again").ok();
    assert_eq!(run("quorate read again --exit -o raw").ok().text(), "classified-order\n");

    for command in ["backup create", "backup ls", "backup verify", "backup prune --keep 0s", "backup rekey", "restore"]
    {
        run(&format!("quorate {command} backups/eu")).fails(1, &["is encrypted", "--master-key-file"]);
        run(&format!("quorate {command} backups/eu --master-key-file other.key")).fails(1, &["needs the master key"]);
    }
    run("quorate backup create plain").ok();
    assert!(reveals(&home.join("plain")));
    run("quorate backup create plain KEY").fails(1, &["unencrypted backup"]);
    run("quorate backup rekey plain").fails(1, &["not encrypted"]);

    // `verify` reports a damaged copy of the backup's data key, and `rekey` replaces that copy.
    run(r#"echo damaged > "$(ls backups/eu/keys/* | head -1)"; quorate backup verify backups/eu KEY"#)
        .fails(1, &["keys/", "SHA-256"]);
    run("quorate backup rekey backups/eu KEY; quorate backup verify backups/eu KEY").ok();

    // An interrupted `rekey` leaves copies of the data key under both master keys. Either master key opens the backup.
    run("cp -r backups/eu half; cat other.key backup.key > both.key
quorate backup rekey half --master-key-file both.key
cp backups/eu/keys/* half/keys; quorate backup verify half --master-key-file other.key")
    .ok();

    // A renamed file fails authentication, although its checksum is right.
    run(r#"cp -r backups/eu moved; cd moved/runs; run=$(ls); mv "$run" "9${run#?}""#).ok();
    run("quorate backup verify moved KEY").fails(1, &["fails authentication"]);
    run("rm -r moved/keys; quorate backup ls moved").fails(1, &["is encrypted", "keys/ is missing"]);
    run("quorate backup create moved KEY").fails(1, &["is encrypted", "keys/ is missing"]);
}

#[test]
fn key_files_are_private_never_overwritten_and_keep_their_current_key() {
    let user = User::new();
    let path = user.home().join("master.key");
    let run = |command: &str, more: &[&str]| {
        user.run(&[&["master-key", command, path.to_str().unwrap(), "-o", "json"], more].concat())
    };
    let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
    let first = run("create", &[]).ok().object();
    let id = first["master_key_id"].as_str().unwrap();
    assert_eq!(mode(), 0o600);
    run("create", &[]).fails(1, &["exists already"]);
    run("remove", &[id]).fails(1, &["current key"]);
    run("remove", &["0123"]).fails(1, &["no key with that id"]);
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
    assert_eq!(run("rotate", &[]).ok().objects()[1]["master_key_id"], id);
    assert_ne!(run("remove", &[id]).ok().object()["master_key_id"], id);
    assert_eq!(mode(), 0o640);
    fs::write(&path, "hunter2\n").unwrap();
    assert!(!run("rotate", &[]).fails(1, &["line 1", "64 hexadecimal digits"]).err.contains("hunter2"));
}
