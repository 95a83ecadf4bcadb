//! Conflicting settings, and unusable data directories.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use std::path::Path;

use quorate_model::{NodeId, Reason};
use quorate_server::StartError;
use quorate_server::config::{Config, ConfigError};
use quorate_storage::{NodeIdentity, RocksOptions, Storage};

const VOTERS: &str = "cluster.voters=1=127.0.0.1:50052,2=127.0.0.1:50152,3=127.0.0.1:50252";

fn load(settings: &[&str]) -> Result<Config, ConfigError> {
    let flags: Vec<String> = ["node.id=1", "node.data_dir=/no/such/directory", VOTERS]
        .iter()
        .chain(settings)
        .map(|flag| (*flag).to_owned())
        .collect();
    Config::load(None, [], &flags)
}

#[test]
fn settings_that_contradict_each_other_are_refused_with_both_values() {
    let cases = [
        (
            "detection.suspect_after_ms=299",
            "detection.suspect_after_ms: 299ms is too short: expected at least three times",
        ),
        ("listen.metrics=127.0.0.1:50051", "listen.metrics: 127.0.0.1:50051 has the same port as listen.client"),
        ("listen.client=0.0.0.0:9090", "listen.metrics: 127.0.0.1:9090 has the same port as listen.client"),
        (
            "listen.client=0.0.0.0:50051",
            "node.client_address: expected an address that others can connect to, which 0.0.0.0:50051",
        ),
        ("cluster.voters=1=a:1,2=a:1", "cluster.voters: nodes 1 and 2 have the same address a:1"),
        ("tls.certificate_file=node.pem", "tls.key_file: is needed when tls.certificate_file is set"),
        ("listen.kafka=127.0.0.1:50051", "listen.kafka: 127.0.0.1:50051 has the same port as listen.client"),
        ("listen.kafka=0.0.0.0:9092", "node.kafka_address: expected an address that others can connect to"),
        ("node.kafka_address=kafka-1:9092", "node.kafka_address: needs listen.kafka"),
        ("tls.names=bus,bus:50051", "without a port or a wildcard, which \"bus:50051\" isn't"),
        ("tls.names=*.example.com", "which \"*.example.com\" isn't"),
        ("tls.names=Node-2.Quorate.Internal.", "DNS names outside quorate.internal"),
        (&format!("tls.names={}", ["bus"; 33].join(",")), "at most 32 names, and this has 33"),
        ("cluster.join=a:1", "cluster.join: can't be combined with cluster.voters"),
    ];

    for (flag, expected) in cases {
        let text = load(&[flag]).expect_err("refused").to_string();
        assert!(text.contains(expected), "{flag}: {text}");
    }

    // Port 0 never conflicts, and neither does the same port on different addresses.
    for settings in [
        ["listen.client=127.0.0.1:0", "listen.peer=127.0.0.1:0"],
        ["listen.client=10.0.0.1:9090", ""],
        ["listen.client=127.0.0.2:9090", "listen.metrics=localhost:9090"],
    ] {
        let settings: Vec<&str> = settings.into_iter().filter(|setting| !setting.is_empty()).collect();
        assert!(load(&settings).is_ok(), "{settings:?}");
    }
}

#[test]
fn suspicious_setting_combinations_cause_warnings() {
    assert_eq!(load(&[]).unwrap().warnings(), [""; 0]);
    let cases: [(&[&str], &str); 7] = [
        (&["node.id=4"], "node.id: 4 isn't among cluster.voters (1, 2, 3)"),
        (
            &["node.id=2"],
            "listen.peer: 127.0.0.1:50052, but cluster.voters says that the other nodes reach this one at 127.0.0.1:50152",
        ),
        (&["node.peer_address=here:1"], "node.peer_address: here:1, but cluster.voters says"),
        (&["cluster.voters=1=127.0.0.1:50052"], "one voter: when its disk is lost"),
        (&["cluster.voters=1=127.0.0.1:50052,2=b:1"], "2 voters survive no more failures than 1 would"),
        (
            &["cluster.voters=1=a:50052,2=b:50052,3=c:50052"],
            "listen.peer: 127.0.0.1:50052 can only be reached from this machine",
        ),
        (&["cluster.voters=", "cluster.join=127.0.0.1:50052"], "cluster.join: 127.0.0.1:50052 is this node itself"),
    ];
    for (settings, expected) in cases {
        match load(settings) {
            Ok(config) => {
                let warnings = config.warnings().join("\n");
                assert!(warnings.contains(expected), "{settings:?}: {warnings}");
                assert!(config.report().contains(&format!("warning: {}", config.warnings()[0])));
            }
            Err(error) => panic!("{settings:?}: {error}"),
        }
    }
}

fn checked(directory: &Path, settings: &[&str]) -> Result<String, String> {
    let directory = format!("node.data_dir={}", directory.display());
    let settings: Vec<&str> = [directory.as_str()].into_iter().chain(settings.iter().copied()).collect();
    quorate_server::check(&load(&settings).unwrap()).map_err(|error| error.to_string())
}

#[test]
fn a_port_in_use_causes_a_warning() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let listen = format!("listen.client={}", taken.local_addr().unwrap());
    let others = ["listen.peer=127.0.0.1:0", "listen.metrics="];
    let report = checked(Path::new("/tmp/no-such-directory"), &[&listen, others[0], others[1]]).unwrap();
    assert!(
        report.contains("warning: listen.client: cannot listen on 127.0.0.1:") && report.contains("is in use"),
        "{report}"
    );
    drop(taken);
    let report =
        checked(Path::new("/tmp/no-such-directory"), &["listen.client=127.0.0.1:0", others[0], others[1]]).unwrap();
    assert!(!report.contains("cannot listen"), "{report}");
}

#[test]
fn two_listeners_on_one_port_cause_a_warning_for_any_address_notation() {
    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    // `127.1` is a short way to write 127.0.0.1.
    let [client, peer] = [format!("listen.client=127.0.0.1:{free}"), format!("listen.peer=127.1:{free}")];
    let settings = [&client, &peer, "listen.metrics=", "cluster.insecure=true"];
    let report = checked(Path::new("/tmp/no-such-directory"), &settings).unwrap();
    let expected = format!("warning: listen.peer: cannot listen on 127.1:{free} now: the port is in use");
    assert!(report.contains(&expected), "{report}");
}

#[tokio::test]
async fn checking_a_data_directory_reports_its_owner_and_changes_no_file() {
    let parent = tempfile::tempdir().unwrap();
    let directory = parent.path().join("data/node-1");
    assert!(checked(&directory, &[]).unwrap().ends_with("data/node-1 will be created\n"));
    assert!(!parent.path().join("data").exists());

    let storage = Storage::open_rocks(&directory, &RocksOptions::default()).unwrap();
    let identity = NodeIdentity { cluster: "quorate".to_owned(), node: NodeId::new(1), store_id: 7 };
    storage.save_identity(&identity).await.unwrap();
    let files = |directory: &Path| {
        let mut names: Vec<_> =
            std::fs::read_dir(directory.join("db")).unwrap().map(|file| file.unwrap().file_name()).collect();
        names.sort();
        names
    };
    let before = files(&directory);
    // The check also works while a node uses the directory.
    let report = checked(&directory, &[]).unwrap();
    assert!(report.ends_with("belongs to node 1 of cluster \"quorate\"\n"), "{report}");
    let refused = checked(&directory, &["node.id=2"]).unwrap_err();
    assert!(
        refused.starts_with("NODE_MISMATCH: ") && refused.contains("belongs to node 1, but node.id is 2"),
        "{refused}"
    );
    let refused = checked(&directory, &["cluster.name=other"]).unwrap_err();
    assert!(refused.starts_with("CLUSTER_MISMATCH: "), "{refused}");
    assert_eq!(files(&directory), before);

    // A second process can't open the directory.
    let refused = StartError::from(Storage::open_rocks(&directory, &RocksOptions::default()).err().unwrap());
    assert_eq!(refused.reason(), Some(Reason::StoreInUse));
    assert!(refused.to_string().starts_with("STORE_IN_USE: "), "{refused}");
    storage.close().await;

    let file = parent.path().join("file");
    std::fs::write(&file, "").unwrap();
    for place in [file.clone(), file.join("below")] {
        let refused = checked(&place, &[]).unwrap_err();
        assert!(refused.starts_with("node.data_dir: ") && refused.contains("can't be used"), "{refused}");
    }
}
