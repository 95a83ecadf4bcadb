//! By default, no new message of a restored or promoted topic gets the id of a message that was lost.

use futures::TryStreamExt;
use quorate_client::Start;
use serde_json::json;

use super::exact::{mirror, offsets};
use crate::disasters::{consume, messages, status, wait_for_sync};
use crate::support::{Cluster, eventually, shell, typed};

/// How many offsets a partition with little traffic skips: a fixed margin of 100,000, and a few more for the messages
/// that may have been published while the test ran.
const SKIPPED: std::ops::Range<u64> = 100_000..100_100;

#[test]
fn a_restore_leaves_an_offset_gap_that_neither_readers_nor_retention_count_as_messages() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    run("quorate topic create few --retention-messages 32; quorate topic create small --retention-bytes 100KB
for topic in few small; do quorate pub $topic a b; done; quorate backup create b
for topic in few small; do quorate pub $topic lost; quorate topic delete $topic; done");
    let restored = typed(&cluster, cluster.user().home(), "quorate restore b -o json").ok();
    assert!(SKIPPED.contains(&restored.object()["skipped_offsets"].as_u64().unwrap()), "{}", restored.text());
    assert!(restored.object()["reusing_ids"] == json!([]) && restored.err.contains("is estimated"), "{}", restored.err);
    assert_eq!(run("quorate read few --last 1 --exit -o raw"), "b\n");
    assert_eq!(cluster.line("dlq peek small -o json").ok().objects().len(), 2);
    assert!(
        run("quorate subscription test-filter --topic few --filter true --last 2 -o json").contains(r#""tested":2"#)
    );

    // To show that retention spares `few` and `small`, wait until it has trimmed another topic. By then it has checked
    // every topic twice.
    run("quorate pub few new; quorate pub small new; quorate topic create other --retention-messages 32");
    let log_start = |topic: &str| {
        let topic = cluster.line(&format!("topic get {topic} -o json")).ok().object();
        topic["partition_status"][0]["log_start_offset"].as_u64().unwrap()
    };
    let trim_beyond = |topic: &str, offset| {
        eventually("retention", || {
            run(&format!("quorate pub {topic} line --count 40"));
            (log_start(topic) > offset).then_some(())
        });
    };
    trim_beyond("other", 0);
    for topic in ["few", "small"] {
        let offsets = offsets(&cluster, topic);
        assert!(offsets.len() == 3 && SKIPPED.contains(&(offsets[2] - 2)), "{topic}: {offsets:?}");
    }
    assert_eq!(run("quorate read few --last 2 --exit -o raw"), "b\nnew\n");
    assert_eq!(run("quorate read few --from '1h ago' --exit -o raw"), "a\nb\nnew\n");
    trim_beyond("few", SKIPPED.start);
    run("quorate topic delete few; quorate topic delete other");
    assert!(run("quorate backup create c").starts_with("backed up 3 messages"));
}

#[test]
fn reading_the_last_messages_does_not_count_skipped_offsets() {
    let cluster = Cluster::start(1);
    let commands = "quorate topic create orders; quorate pub orders a b c; quorate backup create b
quorate topic delete orders; quorate restore b; quorate pub orders new";
    shell(&cluster, cluster.user().home(), commands);
    let last = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = cluster.client();
        let reader = client.reader("orders").from(Start::Last(3)).stop_at_end().build().await.unwrap();
        reader.map_ok(|message| message.offset).try_collect::<Vec<_>>().await.unwrap()
    });
    assert!(last.len() == 3 && last[..2] == [1, 2] && SKIPPED.contains(&(last[2] - 3)), "{last:?}");
}

#[test]
fn the_count_of_skipped_offsets_grows_with_the_rate_and_the_age_of_the_backup() {
    let cluster = Cluster::start(1);
    // The fixture has three messages in `orders`, one of them deleted. The restore estimates the rate as three messages
    // per hour, and skips twice as many offsets.
    let hours = (jiff::Timestamp::now().as_millisecond() - 1_798_192_863_633).max(0).unsigned_abs() / 3_600_000;
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/backup-format-1");
    let skipped = cluster.run(&["restore", fixture, "-o", "json"]).ok().object()["skipped_offsets"].as_u64().unwrap();
    assert!((6 * hours..6 * hours + 13).contains(&(skipped - SKIPPED.start)), "{skipped} after {hours} hours");
}

#[test]
fn a_promotion_skips_offsets_and_a_mirror_of_it_delivers_no_placeholder() {
    let first = Cluster::start(1);
    let second = Cluster::start(1);
    let third = Cluster::start(1);
    shell(
        &first,
        first.user().home(),
        "quorate topic create orders; quorate subscription create billing --topic orders; quorate pub orders a",
    );
    let running = second.background(&mirror(&first), "log");
    wait_for_sync(&second, "orders");
    drop(running);
    // This mirror syncs only once, before the gap exists.
    let _running = third.background(&mirror(&second).replace("every 1s", "every 1h"), "log");
    eventually("a sync", || status(&third, "", "orders")?["synced_ms"].as_u64());
    first.line("pub orders lost").ok();

    let promoted = second.line("mirror promote orders -o json").ok();
    assert!(promoted.object()["end_offsets"] == json!([1]) && !promoted.err.contains("warning"), "{}", promoted.err);
    second.line("pub orders new").ok();
    let offsets = offsets(&second, "orders");
    assert!(offsets.len() == 2 && SKIPPED.contains(&(offsets[1] - 1)), "{offsets:?}");

    let end = || status(&third, "", "orders")?["end_offsets"][0].as_u64();
    eventually("the new message is mirrored", || end().filter(|end| *end > offsets[1]));
    assert!(third.line("mirror promote orders --skip-offsets 0").ok().err.contains("the ids and offsets"));
    assert_eq!(messages(&third, "orders"), messages(&second, "orders"));
    assert!(consume(&third, "billing", 2).iter().eq(["a", "new"]));
    assert_eq!(
        third.line("topic get orders -o json").ok().object()["partition_status"][0]["end_offset"],
        offsets[1] + 1
    );
}
