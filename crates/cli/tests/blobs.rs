//! Blobs on real nodes: uploads and downloads with the command line, HTTP and the SDK, failures, and access control.

#![allow(clippy::unwrap_used)]

mod cleanup;
mod sharing;

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::path::{Path, PathBuf};

use quorate_client::{Client, Reason};
use serde_json::Value;

use crate::http::curl;
use crate::support::{Cluster, CommandOutput, eventually, shell, typed};
use crate::teams::Teams;

/// A size that exceeds the limit of a message, and isn't a multiple of any chunk size.
const LARGE: usize = (17 << 20) + 5;

/// Writes a file of seeded random bytes to the user's home directory, and returns its path.
pub(crate) fn random_file(cluster: &Cluster, name: &str, bytes: usize) -> String {
    let mut content = vec![0; bytes];
    fastrand::Rng::with_seed(name.bytes().map(u64::from).sum()).fill(&mut content);
    let path = cluster.user().home().join(name);
    fs::write(&path, content).unwrap();
    path.display().to_string()
}

pub(crate) fn store(cluster: &Cluster) -> PathBuf {
    cluster.data_dir(1).parent().unwrap().with_file_name("blobs")
}

/// The files under a directory, at any depth.
pub(crate) fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

fn stored_bytes(cluster: &Cluster) -> usize {
    files(&store(cluster)).iter().filter_map(|file| usize::try_from(file.metadata().ok()?.len()).ok()).sum()
}

fn id_of(object: &Value) -> String {
    object["message_id"].as_str().unwrap_or_else(|| panic!("{object}")).to_owned()
}

fn publish(cluster: &Cluster, topic: &str, path: &str) -> Value {
    cluster.line(&format!("pub {topic} --blob {path} -o json")).ok().object()
}

#[track_caller]
fn assert_has_content(download: CommandOutput, path: &str) {
    assert!(download.ok().out == fs::read(path).unwrap(), "the download differs from {path}");
}

/// Sends the start of an HTTP upload, and waits until the store has a part of it.
fn begin_upload(cluster: &Cluster, node: u64, topic: &str) -> TcpStream {
    let before = stored_bytes(cluster);
    let mut connection = TcpStream::connect(&cluster.node(node).client).unwrap();
    write!(connection, "PUT /v1/topics/{topic}/blobs HTTP/1.1\r\nhost: localhost\r\ncontent-length: {LARGE}\r\n\r\n")
        .unwrap();
    connection.write_all(&vec![7; 5 << 20]).unwrap();
    eventually("a part is stored", || (stored_bytes(cluster) > before).then_some(()));
    connection
}

#[test]
fn blobs_are_uploaded_and_downloaded_and_invalid_requests_are_refused() {
    let cluster = Cluster::start(1);
    let home = cluster.user().home();
    let address = &cluster.node(1).client;
    let commands = r#"head -c 20000000 /dev/urandom > cat.mov
quorate topic create videos --partitions 1
quorate subscription create encoder --topic videos
quorate pub videos --blob cat.mov -H name=cat.mov
quorate pub videos --blob cat.mov "the same file, with a caption"
quorate sub encoder --exit
id=$(quorate read videos --exit --count 1 -o json | grep -o '"message_id":"[^"]*' | cut -d '"' -f 4)
quorate blob get "$id" --to copy.mov
cmp cat.mov copy.mov
curl -sf -T cat.mov "NODE/v1/topics/videos/blobs?ordering_key=cats&attributes.name=cat.mov"
curl -sf "NODE/v1/messages/$id/blob?subscription=encoder" | cmp - cat.mov"#;
    let printed = shell(&cluster, home, &commands.replace("NODE", address));
    assert!(printed.contains("(blob of 20000000 bytes, message ") && printed.contains("already had"), "{printed}");
    eventually("the content is stored once", || (stored_bytes(&cluster) == 20_000_000).then_some(()));

    let empty = random_file(&cluster, "empty", 0);
    let small = random_file(&cluster, "small", 10);
    assert_has_content(cluster.line(&format!("blob get {}", id_of(&publish(&cluster, "videos", &empty)))), &empty);
    let piped = cluster.user().run_with_input(&["pub", "videos", "--blob", "-", "-o", "json"], b"0123456789");
    let id = id_of(&piped.ok().object());
    for (range, expected) in [("--offset 2 --length 3", "234"), ("--offset -2", "89"), ("--offset 10", "")] {
        assert_eq!(cluster.line(&format!("blob get {id} {range}")).ok().text(), expected, "{range}");
    }
    let ranged = |range| shell(&cluster, home, &format!("curl -si -r {range} {address}/v1/messages/{id}/blob"));
    let [part, beyond, at_end] = ["7-99", "11-", "10-"].map(ranged);
    assert!(part.contains(" 206 ") && part.contains("bytes 7-9/10") && part.ends_with("789"), "{part}");
    assert!([&beyond, &at_end].iter().all(|it| it.contains(" 416 ") && it.contains("bytes */10")), "{beyond}{at_end}");

    invalid_requests_are_refused(&cluster, &id, &small);

    // An abandoned upload leaves nothing in the store.
    drop(begin_upload(&cluster, 1, "videos"));
    eventually("only the finished blobs remain", || (stored_bytes(&cluster) == 20_000_010).then_some(()));

    damaged_blob_is_refused_and_uploaded_again(&cluster);

    cluster.line("access quota set videos --storage 60MB").ok();
    let other = random_file(&cluster, "other", LARGE);
    eventually("blobs count as stored", || {
        let quota = cluster.line("access quota ls -o json").ok().text();
        quota.contains("5565").then_some(())
    });
    cluster.line(&format!("pub videos --blob {other} --timeout 1s")).fails(1, &["the blob has 17825797"]);
    eventually("no connection is open", || (cluster.metric("quorate_open_connections") == 0).then_some(()));
}

/// `id` is a message with a blob of ten bytes, and `small` is the path of a file to upload.
fn invalid_requests_are_refused(cluster: &Cluster, id: &str, small: &str) {
    let home = cluster.user().home();
    let address = &cluster.node(1).client;

    cluster.line("pub videos text").ok();
    let plain = id_of(&cluster.line("read videos --last 1 --exit -o json").ok().object());
    cluster.line(&format!("blob get {plain}")).fails(1, &["has no blob"]);
    cluster.line(&format!("blob get {id} --offset 11")).fails(1, &["which has 10 bytes"]);
    cluster.line("pub videos --blob missing.mov").fails(1, &["missing.mov", "No such file"]);
    cluster.line(&format!("pub videos --blob {}", home.display())).fails(1, &["Is a directory"]);
    cluster.line(&format!("pub nowhere --blob {small}")).fails(1, &["TOPIC_NOT_FOUND"]);
    cluster.line(&format!("pub videos --partition 9 --blob {small}")).fails(1, &["PARTITION_NOT_FOUND"]);
    cluster.line(&format!("pub videos a b --blob {small}")).fails(2, &["one message"]);
    let put = |query: &str, more: &[&str]| {
        let answer = curl(address, &format!("topics/videos/blobs{query}"), &[&["-T", small], more].concat());
        answer["error"]["message"].as_str().unwrap_or_else(|| panic!("{answer}")).to_owned()
    };
    assert!(put(&format!("?sha256={}", "0".repeat(64)), &[]).contains("that of the blob"));
    assert!(put("?sha256=7", &[]).contains("64 hexadecimal digits"));
    assert!(put("", &["-H", "content-encoding: gzip"]).contains("isn't compressed"));
    assert!(put("", &["-H", "content-length: 99999999999999"]).contains("blobs.max_bytes"));
}

/// Changes a byte in the store. Downloads of the blob then fail, and publishing the file again stores a new copy.
fn damaged_blob_is_refused_and_uploaded_again(cluster: &Cluster) {
    let home = cluster.user().home();
    let address = &cluster.node(1).client;

    let large = random_file(cluster, "large", LARGE);
    let id = id_of(&publish(cluster, "videos", &large));
    let is_last_part = |file: &PathBuf| file.metadata().unwrap().len() == (1 << 20) + 5;
    let part = files(&store(cluster)).into_iter().find(is_last_part).unwrap();
    let mut content = fs::read(&part).unwrap();
    content[99] ^= 1;
    fs::write(&part, content).unwrap();
    cluster.line(&format!("blob get {id} --to {}", home.join("damaged").display())).fails(1, &["BLOB_DAMAGED"]);
    assert!(!files(home).iter().any(|file| file.ends_with("damaged") || file.to_string_lossy().contains(".quorate-")));
    typed(cluster, home, &format!("curl -sSf {address}/v1/messages/{id}/blob > /dev/null || exit 9")).fails(9, &[]);
    let again = publish(cluster, "videos", &large);
    assert_eq!(again["uploaded"], true);
    assert_has_content(cluster.line(&format!("blob get {}", id_of(&again))), &large);
}

#[test]
fn transfers_continue_at_another_node_when_the_node_serving_a_blob_is_killed() {
    let cluster = Cluster::start(3);
    cluster.line("topic create videos").ok();
    let path = random_file(&cluster, "video", 48 << 20);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    // The quota keeps the upload running until its node is killed.
    cluster.line("access quota set videos --in 3MiB").ok();
    let serving = |rpc: &str| {
        let serves = |node: &&crate::support::Node| {
            let page = shell(&cluster, cluster.user().home(), &format!("curl -s {}/metrics || true", node.metrics));
            page.contains(&format!("quorate_open_streams{{rpc=\"{rpc}\"}} 1"))
        };
        eventually(rpc, || cluster.nodes.iter().find(serves).map(|node| node.id))
    };
    let blobs = cluster.client().blobs();
    let source = path.clone();
    let upload = runtime.spawn(async move { blobs.publish_file("videos", Default::default(), source).await });
    let node = serving("PublishBlob");
    cluster.line(&format!("dev kill {node}")).ok();
    cluster.line("access quota rm videos").ok();
    let id = runtime.block_on(upload).unwrap().unwrap().published.message_id;
    cluster.line(&format!("dev restart {node}")).ok();
    cluster.wait_healthy();
    assert_eq!(cluster.line("read videos --exit -o json").ok().objects().len(), 1);

    let mut reader = cluster.client().blobs().read(id);
    let mut content = runtime.block_on(reader.next_chunk()).unwrap().unwrap().to_vec();
    assert!(cluster.metric("quorate_open_connections") > 0);
    cluster.line(&format!("dev kill {}", serving("ReadBlob"))).ok();
    runtime.block_on(reader.write_to(&mut content)).unwrap();
    assert!(content == fs::read(&path).unwrap());

    // The SDK checks the content against the hash in the message's attributes.
    let forged = runtime.block_on(read_with_another_hash(&cluster.client(), id.to_string()));
    assert!(forged.is(Reason::BlobDamaged), "{forged}");
}

async fn read_with_another_hash(client: &Client, id: String) -> quorate_client::ClientError {
    let mut message = client.messages().get(id).await.unwrap();
    message.attributes.retain(|(name, _)| name != "quorate.blob.sha256");
    let message = message.to_message().attribute("quorate.blob.sha256", "0".repeat(64));
    let copy = client.publisher("videos").build().await.unwrap().publish(message).await.unwrap();
    client.blobs().read(copy.message_id).write_to(&mut tokio::io::sink()).await.unwrap_err()
}

#[test]
fn a_consumer_reads_only_the_blobs_that_its_subscription_delivers() {
    let teams = Teams::start(1);
    let file = random_file(&teams.0, "scan", 1_000);
    let publish = |topic: &str, kind: &str| {
        id_of(&teams.by("admin", &format!("pub {topic} --blob {file} -H kind={kind} -o json")).ok().object())
    };
    for topic in ["a.scans", "a.other", "b.own"] {
        teams.by("admin", &format!("topic create {topic} --partitions 1")).ok();
    }
    let early = publish("a.scans", "public");
    teams.by("a.lead", "subscription create a.public --topic a.scans --filter attributes.kind=='public'").ok();
    teams.by("a.lead", "access grant key:b.lead subscriber --on a.public").ok();
    let get = |id: &str| teams.by("b.lead", &format!("blob get {id} --subscription a.public"));
    let delivered = publish("a.scans", "public");
    assert_has_content(get(&delivered), &file);
    for hidden in [&early, &publish("a.scans", "secret"), &publish("a.other", "public")] {
        get(hidden).fails(1, &["subscription a.public has no message"]);
    }
    teams.by("a.lead", "subscription seek a.public --to earliest").ok();
    assert_has_content(get(&early), &file);
    teams.by("b.lead", &format!("blob get {delivered}")).fails(1, &["PERMISSION_DENIED"]);
    teams.by("b.lead", &format!("pub a.scans --blob {file}")).fails(1, &["PERMISSION_DENIED"]);

    // A caller who knows a blob's hash, size and topic still can't refer to it, because its id has a part that can't be
    // guessed.
    let message = teams.by("admin", &format!("message get {delivered} -o json")).ok().object();
    let attribute = |name: &str| message["attributes"][format!("quorate.blob.{name}")].as_str().unwrap().to_owned();
    let guessed = format!("{}-{}", attribute("id").rsplit_once('-').unwrap().0, "0".repeat(32));
    let claims = format!("-H quorate.blob.id={guessed} -H quorate.blob.sha256={}", attribute("sha256"));
    teams.by("b.lead", &format!("pub b.own x {claims} -H quorate.blob.size=1000")).ok();
    let own = id_of(&teams.by("b.lead", "read b.own --exit -o json").ok().object());
    teams.by("b.lead", &format!("blob get {own}")).fails(1, &["BLOB_NOT_FOUND"]);
}
