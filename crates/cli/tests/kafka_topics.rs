//! Topics with Kafka's names, settings and partitioner: on the command line, and in backups and mirrors.

#![allow(clippy::unwrap_used)]

use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::{Value, json};

use crate::support::{Cluster, eventually, shell};

/// Sets one setting of a topic with a hand-encoded `IncrementalAlterConfigs` request of version 0.
pub(crate) fn set(cluster: &Cluster, topic: &str, name: &str, value: &str) {
    let text = |text: &str| [&u16::try_from(text.len()).unwrap().to_be_bytes(), text.as_bytes()].concat();
    let header = [0, 44, 0, 0, 0, 0, 0, 1, 0, 0];
    let one = 1_u32.to_be_bytes();
    let request = [&header[..], &one, &[2], &text(topic), &one, &text(name), &[0], &text(value), &[0]].concat();
    let mut stream = TcpStream::connect(&cluster.node(1).client).unwrap();
    stream.write_all(&[&u32::try_from(request.len()).unwrap().to_be_bytes(), &request[..]].concat()).unwrap();
    // The length, correlation id, throttle time and count precede the error code.
    let mut response = [0; 18];
    stream.read_exact(&mut response).unwrap();
    assert_eq!(response[16..], [0, 0], "{name}={value}");
}

/// A topic's partitioner, Kafka settings and retention; `None` if it doesn't exist.
fn settings(cluster: &Cluster, topic: &str) -> Option<Value> {
    let topic = cluster.line(&format!("topic get {topic} -o json")).objects().pop()?;
    Some(json!([topic["partitioner"], topic["kafka_settings"], topic["retention"]]))
}

#[test]
fn names_settings_and_the_partitioner_survive_a_restore_and_a_mirror() {
    let first = Cluster::start(1);
    let second = Cluster::start(1);
    let directory = first.user().home();
    first.line("topic create 9lives --partitioner crc32").fails(2, &["xxh3 or murmur2"]);
    first.line("topic create 9lives --partitions 10 --partitioner murmur2").ok();
    first.line("topic update 9lives --partitions 11").fails(1, &["murmur2 keeps the 10"]);
    first.line("pub 9lives one --key foobar").ok();
    assert_eq!(first.line("read 9lives --from earliest --exit -o json").ok().object()["partition"], 6);
    first.line("topic create _schemas").ok();
    set(&first, "_schemas", "cleanup.policy", "compact");
    first.line("pub _schemas two").fails(1, &["needs an ordering key"]);
    first.line("pub _schemas two --key k").ok();
    assert!(first.line("topic get _schemas").ok().text().contains("kafka        cleanup.policy=compact"));

    let murmur2 = json!(["murmur2", null, {}]);
    let compact = json!([null, {"cleanup.policy": "compact"}, {}]);
    shell(&first, directory, "quorate backup create b; quorate restore b --topic 9lives --as 2nd");
    shell(&first, directory, "quorate restore b --topic _schemas --as _copy");
    assert_eq!([settings(&first, "2nd"), settings(&first, "_copy")], [Some(murmur2.clone()), Some(compact.clone())]);
    assert_eq!(first.line("read _copy --from earliest --exit -o raw").ok().text().trim(), "two");

    let _mirror = second.background(&format!("mirror run --sync-every 1s --from {}", first.servers().join(",")), "log");
    let is_mirrored = |topic, expected: &Value| (settings(&second, topic).as_ref() == Some(expected)).then_some(());
    eventually("the partitioner is mirrored", || is_mirrored("9lives", &murmur2));
    eventually("the settings are mirrored", || is_mirrored("_schemas", &compact));
    set(&first, "_schemas", "cleanup.policy", "delete");
    let deleting = json!([null, {"cleanup.policy": "delete"}, {}]);
    eventually("the change is mirrored", || is_mirrored("_schemas", &deleting));

    let file = "[[topic]]\nname = \"9lives\"\n";
    let apply = |file: &str| first.user().run_with_input(&["apply", "-f", "-", "--prune", "*"], file.as_bytes());
    apply(&format!("{file}partitioner = \"xxh3\"")).fails(1, &["partitioner can't change from murmur2 to xxh3"]);
    apply(file).ok();
    assert!(settings(&first, "2nd").is_none() && settings(&first, "_schemas").is_some());
}
