//! A restored or mirrored topic behaves like its original, or the command reports the difference.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::json;

use crate::disasters::{consume, messages, status, wait_for_sync};
use crate::support::{Cluster, eventually, shell, typed};

pub(super) fn offsets(cluster: &Cluster, topic: &str) -> Vec<u64> {
    let read = cluster.line(&format!("read {topic} --exit -o json")).ok().objects();
    read.iter().map(|message| message["offset"].as_u64().unwrap()).collect()
}

pub(super) fn mirror(source: &Cluster) -> String {
    format!("mirror run --sync-every 1s --from {}", source.node(1).client)
}

#[test]
fn a_restore_to_an_earlier_time_undoes_later_purges_and_with_skip_offsets_reuses_no_later_offset() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| typed(&cluster, cluster.user().home(), commands).ok();
    run("quorate topic create older; quorate backup create b; quorate topic create orders --keyed --partitions 1
quorate subscription create billing --topic orders; quorate pub orders a b -k ada");
    let time = jiff::Timestamp::now();
    run("quorate pub orders c d -k ada; quorate message purge orders --before latest; quorate backup create b
quorate pub orders e -k ada; quorate backup create b; quorate topic delete orders");
    let restore = format!("quorate restore b --topic orders --until {time:.3}");
    let warnings = run(&format!("{restore} --skip-offsets 0")).err;
    assert!(
        warnings.contains("2 deleted messages came back") && warnings.contains("the ids and offsets"),
        "{warnings}"
    );
    assert_eq!(offsets(&cluster, "orders"), [0, 1]);

    let restored = run(&format!("quorate topic delete orders >&2; {restore} --skip-offsets 25000 -o json")).object();
    assert_eq!((&restored["messages"], &restored["reusing_ids"]), (&json!(2), &json!([])));
    run("quorate pub orders new -k ada; quorate dev restart all; quorate cluster health --wait");
    assert_eq!(offsets(&cluster, "orders"), [0, 1, 25_005]);
    assert!(consume(&cluster, "billing", 3).iter().eq(["a", "b", "new"]));
    assert_eq!(run("quorate stream read orders ada -o json").text().matches("\"ada\"").count(), 3);

    // The skipped offsets stay empty in a restore of the restored topic, even with `--until`, which ignores later
    // deletions.
    let time = jiff::Timestamp::now();
    run(&format!("quorate backup create c; quorate restore c --topic orders --as again --until {time:.3}"));
    assert_eq!(offsets(&cluster, "again"), [0, 1, 25_005]);
    typed(&cluster, cluster.user().home(), "quorate restore c --skip-offsets 100000001").fails(2, &["100000000"]);
}

#[test]
fn a_promotion_skips_the_offsets_of_lost_messages_and_records_the_end_offsets_for_failback() {
    let first = Cluster::start(1);
    let second = Cluster::start(1);
    let home = first.user().home();
    shell(
        &first,
        home,
        "quorate topic create orders
quorate subscription create billing --topic orders; quorate pub orders a b; quorate sub billing --count 1",
    );
    let running = second.background(&mirror(&first), "log");
    wait_for_sync(&second, "orders");
    drop(running);
    first.line("pub orders lost").ok();
    let promoted = second.line("mirror promote * --skip-offsets 1000 -o json").ok();
    assert!(promoted.err.lines().all(|line| line.starts_with("not copied: ")), "{}", promoted.err);
    second.line("pub orders new").ok();
    assert_eq!(offsets(&second, "orders"), [0, 1, 1_002]);
    assert!(consume(&second, "billing", 2).iter().eq(["b", "new"]));
    let recorded = status(&second, " --promoted", "orders").unwrap();
    assert_eq!((&recorded["end_offsets"], &recorded["synced_ms"]), (&json!([2]), &promoted.objects()[0]["synced_ms"]));

    // A mirror that runs after the promotion, in either direction, logs why it can't copy, and deletes nothing.
    for (target, source, text) in [(&second, &first, "obsolete"), (&first, &second, "another history")] {
        let _running = target.background(&mirror(source), "log");
        let log = || fs::read_to_string(target.user().home().join("log")).unwrap();
        eventually(text, || log().find(text));
        assert!(!log().contains("delete"), "{}", log());
    }
}

#[test]
fn a_mirror_of_a_mirror_reports_the_sync_time_of_its_source_and_has_all_its_messages() {
    let first = Cluster::start(1);
    let second = Cluster::start(1);
    let third = Cluster::start(1);
    shell(
        &first,
        first.user().home(),
        "quorate topic create orders; quorate subscription create billing --topic orders; quorate pub orders a b c
quorate sub billing --count 1",
    );
    let running = second.background(&mirror(&first), "log");
    wait_for_sync(&second, "orders");
    drop(running);
    let _running = third.background(&mirror(&second), "log");
    let synced = |cluster| status(cluster, "", "orders")?["synced_ms"].as_u64();
    eventually("both have the same last sync", || (synced(&third) == synced(&second)).then_some(()));
    third.line("mirror promote orders").ok();
    assert_eq!(messages(&third, "orders"), messages(&first, "orders"));
    assert!(consume(&third, "billing", 2).iter().eq(["b", "c"]));
}

/// Calls a method of Google's Pub/Sub API. The request has `name` as Protobuf field 1, followed by the encoded fields
/// in `more`. Returns the response as lossy text.
fn google(cluster: &Cluster, method: &str, name: &str, more: &[u8]) -> String {
    let name = format!("projects/default{name}");
    let request = [&[0x0a, u8::try_from(name.len()).unwrap()], name.as_bytes(), more].concat();
    let frame = [&[0][..], &u32::try_from(request.len()).unwrap().to_be_bytes(), &request].concat();
    let mut curl = Command::new("curl");
    curl.args(["-si", "-m", "60", "--http2-prior-knowledge", "-H", "content-type: application/grpc"]);
    curl.args(["--data-binary", "@-", &format!("http://{}/google.pubsub.v1.{method}", cluster.node(1).client)]);
    let mut curl = curl.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    curl.stdin.take().unwrap().write_all(&frame).unwrap();
    let answer = String::from_utf8_lossy(&curl.wait_with_output().unwrap().stdout).into_owned();
    assert!(answer.contains("grpc-status: 0"), "{method}: {answer}");
    answer
}

/// The fixture's messages are years old. Its topics `gone` and `reused` were deleted through Google's API while they
/// had subscriptions, and `reused` was created again.
#[test]
fn pubsub_clients_find_their_state_and_backlog_after_a_restore_and_a_promotion() {
    let first = Cluster::start(1);
    let second = Cluster::start(1);
    first.run(&["restore", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/backup-pubsub")]).ok();
    let running = second.background(&mirror(&first), "log");
    wait_for_sync(&second, "orders");
    drop(running);
    second.line("mirror promote *").ok();
    for cluster in [&first, &second] {
        let topics = google(cluster, "Publisher/ListTopics", "", &[]);
        assert!(topics.matches("/topics/").count() == 2 && topics.contains("/reused"), "{topics}");
        assert!(google(cluster, "SchemaService/ListSchemas", "", &[]).contains("/spare"));
        google(cluster, "Subscriber/GetSubscription", "/subscriptions/detached", &[]);
        for (name, topic, data) in [
            ("billing", "/topics/orders", "old-orders"),
            ("orphan", "_deleted-topic_", "old-gone"),
            ("former", "_deleted-topic_", "old-reused"),
        ] {
            let name = format!("/subscriptions/{name}");
            assert!(google(cluster, "Subscriber/GetSubscription", &name, &[]).contains(topic), "{name}");
            // Field 3 is `max_messages`.
            assert!(google(cluster, "Subscriber/Pull", &name, &[0x18, 1]).contains(data), "{name}");
        }
    }
}
