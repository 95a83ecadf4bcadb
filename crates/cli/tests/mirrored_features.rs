//! Publishers, sealed messages, blobs, deleted streams and delivery controls, mirrored from a closed cluster into one
//! that is encrypted at rest.

#![allow(clippy::unwrap_used)]

use std::fs;

use serde_json::Value;

use crate::disasters::wait_for_sync;
use crate::support::Cluster;
use crate::teams::Teams;

#[test]
fn an_encrypted_mirror_keeps_publishers_envelopes_blobs_stream_versions_and_controls() {
    let copy = Cluster::start_with(1, &["--encrypted"]);
    let source = Teams::close(Cluster::start(1));
    let admin = |line: &str| source.by("admin", line).ok();
    let lead = |line: &str| source.by("a.lead", line).ok();
    let path = |name: &str| source.0.user().home().join(name).display().to_string();

    let _node = restart_with_the_blob_store_of(&source, &copy);

    let keyring = path("keyring.json");
    let video = path("video");
    let content = "0123456789\n".repeat(200_000);
    fs::write(&video, &content).unwrap();
    create_resources(&source, &keyring);
    lead("pub a.orders tea");
    admin("pub a.orders cake");
    let blob = lead(&format!("pub a.orders --blob {video} -o json")).object();
    lead(&format!("pub a.sealed secret --keyring {keyring} --seal"));
    for key in ["early", "late", "kept"] {
        lead(&format!("stream append a.accounts {key} opened paid --expect none"));
    }

    // One stream is deleted before the mirror starts, and one after it was copied.
    let early = lead("stream delete a.accounts early -o json").object();
    copy.line(&format!("context set source {} --key-file {}", source.0.node(1).client, source.file("admin"))).ok();
    let mirror = copy.background("mirror run --sync-every 1s --from source --accept-exposure", "mirror.log");
    wait_for_sync(&copy, "a.accounts");
    assert_eq!(copy.line("stream read a.accounts late -o json").ok().objects().len(), 2);
    let late = lead("stream delete a.accounts late -o json").object();
    for topic in ["a.accounts", "a.orders", "a.sealed"] {
        wait_for_sync(&copy, topic);
    }
    drop(mirror);
    copy.line("mirror promote a.*").ok();
    assert_eq!(copy.line("node keys -o json").ok().object()["encrypted"], true);

    let fields = |topic: &str, field: &str| -> Vec<Value> {
        let messages = copy.line(&format!("read {topic} --exit -o json")).ok().objects();
        messages.iter().map(|message| message[field].clone()).collect()
    };
    assert_eq!(fields("a.orders", "publisher_id"), ["key:a.lead", "key:admin", "key:a.lead"]);
    assert_eq!(fields("a.sealed", "publisher_id"), ["key:a.lead"]);
    assert_eq!(fields("a.accounts", "publisher_id"), ["key:a.lead", "key:a.lead"]);

    let opened = copy.line(&format!("read a.sealed --exit -o raw --keyring {keyring} --signed-by shop")).ok();
    assert_eq!(opened.text(), "secret\n");

    let download = copy.line(&format!("blob get {}", blob["message_id"].as_str().unwrap())).ok();
    assert!(download.out == content.as_bytes(), "the download differs from {video}");

    assert_eq!(fields("a.accounts", "ordering_key"), ["kept", "kept"]);
    for (key, deleted) in [("early", early), ("late", late)] {
        assert_stream_is_deleted(&copy, key, &deleted);
    }

    let billing = copy.line("subscription get a.billing -o json").ok().object();
    assert_eq!(billing["paused"], true, "{billing}");
    assert_eq!(billing["breaker"]["window"], 10, "{billing}");
    assert_eq!(billing["breaker"], admin("subscription get a.billing -o json").object()["breaker"]);
}

/// Restarts the copy's node with the source's blob store.
fn restart_with_the_blob_store_of(source: &Teams, copy: &Cluster) -> crate::support::Running {
    let config: toml::Table = fs::read_to_string(&source.0.node(1).config).unwrap().parse().unwrap();
    let store = format!("blobs.store={}", config["blobs"]["store"].as_str().unwrap());
    copy.line("dev kill 1").ok();
    let node = copy.start_server(1, &[store.as_str()]);
    copy.wait_healthy();
    node
}

fn create_resources(source: &Teams, keyring: &str) {
    let admin = |line: &str| source.by("admin", line).ok();

    admin(&format!("keyring create {keyring} --signer shop"));
    admin("topic create a.orders --partitions 1");
    admin("topic create a.sealed --partitions 1");
    admin("topic create a.accounts --keyed --partitions 1");
    admin("subscription create a.billing --topic a.orders --paused --breaker-window 10 --breaker-min-failures 3");
}

/// Checks that a stream has no events, and continues at the version that its deletion at the source has returned.
fn assert_stream_is_deleted(copy: &Cluster, key: &str, deleted: &Value) {
    let version = deleted["version"].as_str().unwrap();
    assert_eq!(copy.line(&format!("stream read a.accounts {key} -o json")).ok().text(), "", "{key}");
    assert_eq!(copy.line(&format!("stream version a.accounts {key}")).ok().text().trim(), version, "{key}");
    copy.line(&format!("stream append a.accounts {key} again --expect none")).fails(1, &["VERSION_MISMATCH"]);
    copy.line(&format!("stream append a.accounts {key} again --expect {version}")).ok();
}
