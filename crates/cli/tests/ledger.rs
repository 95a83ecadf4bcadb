//! `quorate ledger`: proofs, signers that are interrupted, and topics whose messages differ from the signed ones. A
//! ledger is a signed Merkle tree of a partition's messages, and the signer is the process `quorate ledger run`.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::support::{Cluster, CommandOutput, Kafka, User, eventually, typed};

/// A cluster, and a shell with functions for the ledger of partition 0 of topic `t`.
struct Setup {
    cluster: Cluster,
    directory: tempfile::TempDir,
}

const FUNCTIONS: &str = r#"
sign() { quorate ledger run t --store store --key k.key --once "$@"; }
audit() { quorate ledger audit t --store store --key k.audit "$@"; }
id() { quorate read t --from "$1" --count 1 -o json | sed 's/.*"message_id":"\([^"]*\)".*/\1/'; }
prove() { message=$(id "$1"); shift; quorate ledger prove "$message" --store store --key k.audit "$@"; }
"#;

impl Setup {
    fn new(cluster: Cluster) -> Setup {
        let setup = Setup { cluster, directory: tempfile::tempdir().unwrap() };
        setup.run("quorate ledger keygen example.com/test --file k.key; quorate topic create t --partitions 1").ok();
        setup
    }

    fn run(&self, commands: &str) -> CommandOutput {
        typed(&self.cluster, self.directory.path(), &format!("{FUNCTIONS}{commands}"))
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.directory.path().join(path)).unwrap_or_default()
    }
}

/// The fixture was verified with Go's `golang.org/x/mod/sumdb/tlog` and `note`. Never regenerate it.
#[test]
fn the_golden_proof_verifies_and_fails_if_any_of_its_fields_is_changed() {
    let user = User::new();
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/ledger");
    let path = user.home().join("proof");
    let key = golden.join("ledger.pub");
    let old = user.home().join("old");
    let checkpoint = fs::read_to_string(golden.join("checkpoint")).unwrap();
    fs::write(&old, format!("\u{feff}{}\r\n", checkpoint.replace('\n', " \r\n"))).unwrap();
    let verify = |proof: &Value| {
        fs::write(&path, proof.to_string()).unwrap();
        let [path, key, old] = [&path, &key, &old].map(|path| path.to_str().unwrap());
        user.run(&["ledger", "verify", path, "--key", key, "--since", old])
    };
    let proof: Value = serde_json::from_slice(&fs::read(golden.join("proof.json")).unwrap()).unwrap();
    assert!(verify(&proof).ok().text().contains("data: a cup of tea"));

    let hash = &proof["inclusion"][1];
    let note = proof["checkpoint"].as_str().unwrap();
    for (pointer, value) in [
        ("/message_id", json!("0400010")),
        ("/topic", json!("other")),
        ("/partition", json!(1)),
        ("/offset", json!(u64::MAX)),
        ("/message/data_base64", json!("")),
        ("/message/publisher_id", json!("key:other")),
        ("/message/ordering_key", json!("")),
        ("/message/attributes", json!({})),
        ("/message/priority", json!(9)),
        ("/message/publish_time_ms", json!(1)),
        ("/message/deliver_at_ms", json!(1)),
        ("/message/expire_at_ms", json!(1)),
        ("/salt", hash.clone()),
        ("/inclusion/0", hash.clone()),
        ("/inclusion", json!([])),
        ("/consistency/hashes/0", hash.clone()),
        ("/consistency", Value::Null),
        ("/checkpoint", json!(note.replacen('\n', "\n1", 1))),
    ] {
        let mut changed = proof.clone();
        *changed.pointer_mut(pointer).unwrap() = value;
        assert_eq!(verify(&changed).code, Some(1), "{pointer}");
    }
}

#[test]
fn an_interrupted_signer_signs_the_same_tree_and_a_topic_with_changed_messages_is_refused() {
    let setup = Setup::new(Cluster::start(1));
    let run = |commands: &str| setup.run(commands);
    run("quorate ledger run t --store store --key k.audit --once").fails(1, &["private key"]);
    run("sign; cp store/t/0/checkpoint at-0").ok();
    // Sign trees that end before, at and after the end of a tile, which has 256 hashes.
    for (size, count) in [(1, 1), (255, 254), (256, 1), (600, 344)] {
        run(&format!("quorate pub t word --count {count}; sign; cp store/t/0/checkpoint at-{size}")).ok();
    }
    for (old, offset) in [(0, 0), (1, 255), (255, 256), (256, 599), (600, 511)] {
        run(&format!("prove {offset} --since at-{old} > p; quorate ledger verify p --key k.pub --since at-{old}")).ok();
    }
    run("ls store/t/0/tile/0/000 store/t/0/tile/entries/002.p/88; ! ls store/t/0/tile/0/000.p/255").ok();
    run("quorate ledger keygen example.com/test --file other.key; quorate ledger verify p --key other.pub")
        .fails(1, &["no valid signature"]);
    run("quorate backup create backup; cp -r store before; quorate pub t yes and more").ok();
    run("prove 600").fails(1, &["isn't signed yet"]);

    // Simulate a signer that stopped after it wrote its step file, or after its tiles too. Meanwhile a message of that
    // step is deleted. The next signer must still arrive at the same checkpoint.
    run("sign; mv store after; quorate message delete $(id 601)").ok();
    for written in ["steps", "steps tile"] {
        let restore =
            format!("rm -rf store; cp -r before store; for it in {written}; do cp -r after/t/0/$it store/t/0; done");
        run(&format!("{restore}; sign; cmp store/t/0/checkpoint after/t/0/checkpoint")).ok();
    }
    run("cp at-1 store/t/0/checkpoint; audit --since at-600").fails(1, &["600 leaves"]);
    run("sign; diff -r -x '*.p' store after").ok();
    run("rm store/t/0/checkpoint; sign").fails(1, &["checkpoint: the file is missing"]);
    run("cp at-600 store/t/0/checkpoint; echo >> $(ls store/t/0/steps/*600); sign").fails(1, &["step is damaged"]);
    run("rm -r store; cp -r after store; cp store/t/0/tile/0/001 store/t/0/tile/0/000; audit")
        .fails(1, &["tile/0/000", "doesn't match"]);

    run("rm -r store; cp -r after store; quorate pub t gone kept; quorate message delete $(id 603); sign")
        .fails(3, &["1 message signed as missed"]);
    let found = run("audit -o json").fails(3, &["deleted: 601", "missed: 603"]).object();
    assert_eq!(found["intact"], 603, "{found}");

    // The topic is restored from its backup, and gets a different message at an offset that is already signed.
    run("quorate topic delete t; quorate restore backup --skip-offsets 0; sign").fails(1, &["end of the log: 600-604"]);
    run("quorate pub t no; audit").fails(1, &["changed: 600;"]);
    run("sign").fails(1, &["history of topic t differs", "changed: 600"]);
    run("sign --compare-last 5").fails(1, &["changed: 600"]);
    assert!(!run("sign --compare-last 4").fails(1, &["end of the log: 601-604"]).err.contains("changed"));
    run("prove 600").fails(1, &["differs from the message that was signed"]);
    run("mv store kept; mv before store; sign; quorate pub t a b c d; sign; audit --since kept/t/0/checkpoint")
        .fails(1, &["its history differs"]);
    run("quorate topic delete t; quorate topic create t; sign").fails(1, &["another topic named t"]);
}

#[test]
fn two_signers_of_a_closed_cluster_survive_a_killed_leader() {
    let setup = Setup::new(Cluster::start_with(3, &["--secure"]));
    let cluster = &setup.cluster;
    let directory = setup.directory.path().display();
    setup
        .run(
            "quorate access key create notary --role auditor --on '*' --file notary
quorate ledger run _audit --store store --key k.key --once --key-file notary
quorate ledger audit _audit --store store --key k.audit --key-file notary
message=$(quorate read _audit --exit --count 1 -o json | sed 's/.*\"message_id\":\"\\([^\"]*\\)\".*/\\1/')
quorate ledger prove $message --store store --key k.audit --key-file notary",
        )
        .ok();

    let line = format!("ledger run t --store {directory}/store --key {directory}/k.key --every 100ms");
    let mut signers = [
        cluster.background(&format!("{line} --metrics-file {directory}/ledger.prom"), "first.log"),
        cluster.background(&line, "second.log"),
    ];
    setup.run("for n in 1 2 3; do quorate pub t before --count 100; done").ok();
    cluster.line(&format!("dev kill {}", cluster.leader("t", 0))).ok();
    setup.run("quorate pub t after").ok();
    eventually("all is signed", || (setup.read("store/t/0/checkpoint").lines().nth(1) == Some("301")).then_some(()));
    let no_lag = "quorate_ledger_lag_messages{partition=\"0\",topic=\"t\"} 0";
    eventually("the lag is exported", || setup.read("ledger.prom").contains(no_lag).then_some(()));
    for (signer, log) in signers.iter_mut().zip(["first.log", "second.log"]) {
        assert_eq!(signer.0.try_wait().unwrap(), None, "{:?}", fs::read_to_string(cluster.user().home().join(log)));
    }
    drop(signers);
    assert_eq!(setup.run("sign > /dev/null; audit -o json").ok().object()["intact"], 301);
    let verified = setup.run("prove 300 > p; quorate ledger verify p --key k.pub").ok().text();
    assert!(verified.contains("publisher: key:"), "{verified}");
}

#[test]
fn a_signer_that_is_behind_does_not_set_the_checkpoint_back() {
    let setup = Setup::new(Cluster::start(1));
    let size = || setup.read("store/t/0/checkpoint").lines().nth(1).map(str::to_owned);
    setup.run("quorate pub t a").ok();
    let line = format!("ledger run t --store {0}/store --key {0}/k.key --every 1s", setup.directory.path().display());
    let mut behind = setup.cluster.background(&line, "signer.log");
    eventually("it has signed", || size().filter(|size| size == "1"));
    // Pause the first signer while another signs two more steps, and damage the last step. The first signer then
    // repeats the second step, and stops at the third.
    let pid = behind.0.id();
    setup
        .run(&format!(
            "flock store/t/0/checkpoint.lock kill -STOP {pid}; quorate pub t b; sign; quorate pub t c; sign
echo damaged > store/t/0/steps/00000000000000000002; kill -CONT {pid}"
        ))
        .ok();
    eventually("it has stopped", || behind.0.try_wait().unwrap());
    assert_eq!(size().unwrap(), "3");
}

#[test]
fn a_ledger_audit_counts_the_records_of_an_aborted_transaction_as_aborted_and_not_as_missed() {
    let setup = Setup::new(Cluster::start(1));
    let kafka = Kafka::new(&setup.cluster, None);
    let transaction = kafka.begin("app", std::time::Duration::from_secs(60)).unwrap();
    kafka.produce("t", "aborted", Some(&transaction)).unwrap();
    kafka.end(transaction, false).unwrap();
    setup.run("quorate pub t kept; quorate read t --from earliest --count 1; sign").ok();
    let audit = setup.run("audit -o json").ok().object();
    assert_eq!([&audit["intact"], &audit["aborted"]["count"], &audit["missed"]["count"]], [1, 1, 0], "{audit}");
}

#[test]
fn a_signer_without_a_lock_warns_and_counts_its_checkpoints() {
    let setup = Setup::new(Cluster::start(1));
    let sign = "quorate pub t a; sign --metrics-file ledger.prom";
    let count = || {
        let metrics = setup.read("ledger.prom");
        metrics.lines().find_map(|line| {
            line.strip_prefix("quorate_ledger_unlocked_writes")?.rsplit(' ').next()?.parse::<u64>().ok()
        })
    };
    assert!(!setup.run(sign).ok().err.contains("neither a lock"));
    assert_eq!(count(), Some(0));
    // Make locking fail: a symbolic link into a missing directory can be neither created nor opened.
    setup.run("ln -sf missing/lock store/t/0/checkpoint.lock").ok();
    assert!(setup.run(sign).ok().err.contains("neither a lock"));
    assert_eq!(count(), Some(1));
}
