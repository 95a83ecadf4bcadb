//! Input formats of `quorate pub`: arguments, lines, keys, whole files, and the output of `quorate read`.

#![allow(clippy::unwrap_used)]

use crate::support::{self, Cluster, User, data};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::Stdio;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

fn read(cluster: &Cluster, topic: &str) -> Vec<Value> {
    cluster.run(&["read", topic, "--exit", "-o", "json"]).ok().objects()
}

/// Returns the fields that a copy must preserve, ignoring the order of messages.
fn contents(messages: &[Value]) -> BTreeSet<String> {
    let fields = ["data", "data_base64", "ordering_key", "attributes", "priority", "deliver_at", "expire_at"];
    messages.iter().map(|message| json!(fields.map(|field| &message[field])).to_string()).collect()
}

#[test]
fn pub_parses_each_input_format_into_messages() {
    let cluster = Cluster::start(1);
    let publish = |topic: &str, flags: &[&str], input: &[u8]| {
        cluster.user().run_with_input(&[&["pub", topic, "-o", "json"], flags].concat(), input)
    };

    // The JSON that `read` prints can be published again, and keeps all fields of the messages.
    for topic in ["original", "copy"] {
        cluster.run(&["topic", "create", topic, "--partitions", "2"]).ok();
    }
    let image = cluster.user().home().join("image");
    fs::write(&image, b"\xff\xd8\xff\r\n\0\n").unwrap();
    let file = ["--format", "whole", "--file", image.to_str().unwrap(), "--delay", "1h", "--expire-after", "2h"];
    publish("original", &file, b"").ok();
    publish("original", &["tea", "-k", "cup", "-H", "kind=green", "-H", "hot=yes", "--priority", "3"], b"").ok();
    publish("original", &[""], b"").ok();
    let original = cluster.run(&["read", "original", "--exit", "-o", "json"]).ok();
    assert_eq!(original.objects().iter().map(data).filter(|data| *data == fs::read(&image).unwrap()).count(), 1);
    let summary = publish("copy", &["--format", "json"], &original.out).ok().object();
    assert_eq!(summary["published"], 3);
    assert_eq!(contents(&read(&cluster, "copy")), contents(&original.objects()));
    // Options override the fields in the input.
    publish("copy", &["--format", "json", "-k", "pot", "-H", "hot=no"], &original.out).ok();
    let again = read(&cluster, "copy");
    assert_eq!(again.iter().filter(|message| message["ordering_key"] == "pot").count(), 3);
    assert!(again.iter().any(|message| message["attributes"] == json!({ "kind": "green", "hot": "no" })), "{again:?}");

    lines_with_keys_are_parsed(&cluster);
    binary_data_is_never_converted_silently(&cluster);

    // Malformed input ends the command, and the error names the line.
    cluster.run(&["topic", "create", "tea", "--max-message-bytes", "20"]).ok();
    publish("tea", &["--key-separator", ":"], b"a:b\nno key\n").fails(1, &["standard input: line 2", "\":\""]);
    publish("tea", &["--format", "json"], b"{\"data\":\"c\"}\n{\"dat\":1}\n").fails(1, &["line 2", "`dat`"]);
    assert_eq!(read(&cluster, "tea").len(), 2, "the lines before");
    let empty = publish("tea", &["--skip-empty"], b"\nd\n\n").ok().object();
    assert_eq!(empty["published"], 1);

    // Even a few messages without a key are spread over the partitions.
    cluster.run(&["topic", "create", "shared", "--partitions", "3"]).ok();
    publish("shared", &["a", "b", "c"], b"").ok();
    let partitions: BTreeSet<_> = read(&cluster, "shared").iter().map(|it| it["partition"].as_u64()).collect();
    assert!(partitions.len() > 1, "{partitions:?}");

    // Errors are printed while the input is still open.
    let mut endless = cluster.user().command(&["pub", "tea"]).stdin(Stdio::piped()).spawn().unwrap();
    let mut input = endless.stdin.take().unwrap();
    let errors = BufReader::new(endless.stderr.take().unwrap());
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || errors.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
    input.write_all(b"short\na line that is longer than the topic allows\n").unwrap();
    let problem = receiver.recv_timeout(Duration::from_secs(30)).expect("told while the input is open");
    assert!(problem.contains("line 2") && problem.contains("MESSAGE_TOO_LARGE"), "{problem}");
    drop(input);
    assert_eq!(support::finish(endless, &["pub", "tea"]).code, Some(1));

    a_run_ends_when_its_topic_was_deleted_and_created_again(&cluster);
}

/// Publishes files with a key on each line, in various encodings and with various line endings.
fn lines_with_keys_are_parsed(cluster: &Cluster) {
    let publish = |topic: &str, flags: &[&str], input: &[u8]| {
        cluster.user().run_with_input(&[&["pub", topic, "-o", "json"], flags].concat(), input)
    };

    cluster.run(&["topic", "create", "keyed"]).ok();
    let text = "table-7\ttea\ntable-8\tgrüner Tee\n";
    let windows = text.replace('\n', "\r\n");
    let utf16 = |bytes: fn(u16) -> [u8; 2]| format!("\u{feff}{windows}").encode_utf16().flat_map(bytes).collect();
    let files: [Vec<u8>; 6] = [
        text.into(),
        text.trim_end().into(),
        windows.clone().into(),
        format!("\u{feff}{windows}\r\n").into(),
        utf16(u16::to_le_bytes),
        utf16(u16::to_be_bytes),
    ];
    for file in &files {
        publish("keyed", &["--key-separator", r"\t"], file).ok();
    }
    let keyed = read(cluster, "keyed");
    let keyed: Vec<_> =
        keyed.iter().map(|it| (it["ordering_key"].as_str().unwrap(), it["data"].as_str().unwrap())).collect();
    assert_eq!(keyed, [("table-7", "tea"), ("table-8", "grüner Tee")].repeat(files.len()));
}

fn binary_data_is_never_converted_silently(cluster: &Cluster) {
    let publish =
        |flags: &[&str], input: &[u8]| cluster.user().run_with_input(&[&["pub", "binary"], flags].concat(), input);
    cluster.run(&["topic", "create", "binary", "--partitions", "1"]).ok();

    publish(&[], b"A\0B\0").ok();
    publish(&["--format", "whole"], b"\xff\xfeC\0").ok();
    let converted = publish(&[], b"\xff\xfeD\0").ok();
    assert!(converted.err.contains("UTF-16") && converted.err.contains("--format whole"), "{}", converted.err);
    publish(&[], b"\xff\xfe\xfd").fails(1, &["line 1", "isn't valid UTF-16"]);

    let stored: Vec<_> = read(cluster, "binary").iter().map(data).collect();
    assert_eq!(stored, [&b"A\0B\0"[..], b"\xff\xfeC\0", b"D"]);
}

fn a_run_ends_when_its_topic_was_deleted_and_created_again(cluster: &Cluster) {
    cluster.run(&["topic", "create", "short-lived"]).ok();
    let arguments = ["pub", "short-lived"];
    let mut endless = cluster.user().command(&arguments).stdin(Stdio::piped()).spawn().unwrap();
    let mut input = endless.stdin.take().unwrap();
    input.write_all(b"to the first\n").unwrap();
    support::eventually("it is published", || (read(cluster, "short-lived").len() == 1).then_some(()));
    cluster.run(&["topic", "delete", "short-lived"]).ok();
    cluster.run(&["topic", "create", "short-lived"]).ok();
    support::eventually("the command ends, although its input doesn't", || {
        // The write fails once the command has exited.
        _ = input.write_all(b"to the second\n");
        endless.try_wait().unwrap()
    });
    support::finish(endless, &arguments).fails(1, &["topic short-lived was deleted", "start the command again"]);
    assert_eq!(read(cluster, "short-lived"), [] as [Value; 0], "what was meant for the first isn't in the second");
}

#[test]
fn invalid_input_is_rejected_before_anything_is_published() {
    let user = User::new();
    // This address never responds, so the errors must come before connecting.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let server = silent.local_addr().unwrap().to_string();
    let publish = |flags: &[&str]| user.run(&[&["--server", &server, "--timeout", "1s", "pub", "a"], flags].concat());
    publish(&["b", "--format", "xml"]).fails(2, &["--format", "lines", "json", "whole"]);
    publish(&["--key-separator", ""]).fails(2, &["--key-separator"]);
    publish(&["--key-separator", ":", "-k", "c"]).fails(2, &["--key-separator", "--key"]);
    publish(&["--key-separator", ":", "--format", "json"]).fails(2, &["--key-separator", "--format"]);
    publish(&["k:v", "no key", "--key-separator", ":"]).fails(2, &["no key", "\":\""]);
    publish(&["{}", "--format", "json"]).fails(2, &["`data`"]);
    let huge = "18446744073709551615s 1000ms";
    publish(&["b", "--delay", huge]).fails(2, &["--delay", huge, "584 million years"]);
    publish(&["--file", "/no/such/file"]).fails(1, &["/no/such/file", "No such file"]);
}
