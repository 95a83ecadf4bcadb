//! After `quorate cluster erase --wait`, no file of any node holds a deleted message.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeSet, HashSet};
use std::path::Path;

use quorate_client::{Expected, Message, Start, Version};

use crate::support::Cluster;

/// Random bytes that identify a message in a file. Compression leaves random bytes unchanged, so a search finds them.
pub(crate) type Mark = [u8; 16];

pub(crate) fn noise(bytes: usize) -> Vec<u8> {
    std::iter::repeat_with(|| fastrand::u8(..)).take(bytes).collect()
}

/// Returns random data for a message, and adds the 16 bytes in its middle to `marks`.
pub(crate) fn marked(marks: &mut HashSet<Mark>, bytes: usize) -> Vec<u8> {
    let data = noise(bytes);
    marks.insert(data[bytes / 2..][..16].try_into().unwrap());
    data
}

/// The marks that occur in the files below a directory, each with the name of a file.
pub(crate) fn found(directory: &Path, marks: &HashSet<Mark>) -> BTreeSet<(Mark, String)> {
    let mut starts = vec![false; 1 << 16];
    let start_of = |bytes: &[u8]| usize::from(u16::from_le_bytes([bytes[0], bytes[1]]));
    marks.iter().for_each(|mark| starts[start_of(mark)] = true);
    let mut all = BTreeSet::new();
    for path in std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            all.extend(found(&path, marks));
        } else if let Ok(content) = std::fs::read(&path) {
            let windows = content.windows(16).filter(|it| starts[start_of(it)]).filter_map(|it| marks.get(it));
            all.extend(windows.map(|mark| (*mark, path.display().to_string())));
        }
    }
    all
}

#[test]
fn no_file_holds_a_message_that_was_deleted_in_any_way() {
    fastrand::seed(72);
    let cluster = Cluster::start(3);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    for line in [
        "topic create log",
        "topic create purged",
        "topic create dropped",
        "topic create accounts --keyed",
        "kv create s",
    ] {
        cluster.line(line).ok();
    }
    let client = cluster.client();
    let mut deleted = HashSet::new();
    let mut kept = HashSet::new();
    let mut ids = Vec::new();
    // The erasure after the first round flushes its entries to RocksDB's tables and blob files. The second round's
    // entries are only in the journal and in RocksDB's write-ahead log.
    for round in 0..2 {
        runtime.block_on(publish_round(&client, &mut deleted, &mut kept, &mut ids));
        if round == 0 {
            cluster.line("cluster erase --wait").ok();
        }
    }
    // The erasure after the first round has already compacted away up to three values of the store.
    let before = found(&cluster.data_dir(1), &deleted).into_iter().map(|(mark, _)| mark).collect::<BTreeSet<_>>();
    assert!(before.len() >= deleted.len() - 3, "the scan finds only {} of {}", before.len(), deleted.len());

    cluster.line("dev kill 3").ok();
    runtime.block_on(async {
        client.messages().delete(&ids).await.unwrap();
        client.messages().purge("purged", Start::Latest, &[]).await.unwrap();
        client.topics().delete("dropped").await.unwrap();
        client.streams("accounts").delete("ada", Expected::Any).await.unwrap();
        client.store("s").delete("ada").await.unwrap();
    });
    cluster.line("cluster erase --wait --wait-timeout 2s").fails(3, &["node 3: doesn't answer"]);
    cluster.line("dev restart 3").ok();
    // A node that is killed during an erasure starts that erasure again.
    cluster.line("cluster erase").ok();
    cluster.line("dev kill 1").ok();
    cluster.line("dev restart 1").ok();
    cluster.line("cluster erase --wait").ok();
    assert_eq!(cluster.line("cluster erasure -o json").ok().object()["done"], true);
    for node in 1..=3 {
        let files: BTreeSet<_> = found(&cluster.data_dir(node), &deleted).into_iter().map(|(_, file)| file).collect();
        assert!(files.is_empty(), "deleted messages are in {files:?}");
        assert!(found(&cluster.data_dir(node), &kept).len() >= kept.len() / 2, "the scan sees the survivors");
    }
    assert_eq!(cluster.line("read log --exit -o json").ok().objects().len(), 6);
    assert_eq!(runtime.block_on(client.streams("accounts").read("bob", Version::NONE)).unwrap().0.len(), 6);
    cluster.line("cluster verify").ok();
}

/// Publishes messages of three sizes to each topic. Collects the marks of the messages that the test will delete and of
/// those that it will keep, and the ids of the messages to delete from the topic `log`.
async fn publish_round(
    client: &quorate_client::Client,
    deleted: &mut HashSet<Mark>,
    kept: &mut HashSet<Mark>,
    ids: &mut Vec<String>,
) {
    let log = client.publisher("log").build().await.unwrap();
    let streams = client.streams("accounts");
    let store = client.store("s");
    for bytes in [64, 2_000, 300_000] {
        let pair = [Message::new(marked(deleted, bytes)), Message::new(marked(kept, bytes))];
        ids.push(log.publish_all(pair).await.remove(0).unwrap().message_id.to_string());
        for topic in ["purged", "dropped"] {
            let publisher = client.publisher(topic).build().await.unwrap();
            publisher.publish(Message::new(marked(deleted, bytes))).await.unwrap();
        }
        streams.append("ada", Expected::Any, [Message::new(marked(deleted, bytes))]).await.unwrap();
        streams.append("bob", Expected::Any, [Message::new(marked(kept, bytes))]).await.unwrap();
        store.put("ada", marked(deleted, bytes)).await.unwrap();
    }
}
