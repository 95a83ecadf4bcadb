//! `quorate kafka import` and `compare`. `jepsen-like-tests/clients` runs them against a real Kafka.

#![allow(clippy::unwrap_used)]

use crate::support::{Cluster, CommandOutput, shell};

const DESCRIBED: &str = "\
Topic: events\tTopicId: AAAAAAAAAAAAAAAAAAAAAQ\tPartitionCount: 2\tReplicationFactor: 2\tConfigs: segment.ms=5
\tTopic: events\tPartition: 0\tLeader: 1\tReplicas: 1,2\tIsr: 1,2
Topic:state\tPartitionCount:3\tReplicationFactor:1\tConfigs:cleanup.policy=compact
All configs for topic events are:
  cleanup.policy=delete sensitive=false synonyms={}
  max.message.bytes=1048588 sensitive=false synonyms={}
  message.timestamp.type=LogAppendTime sensitive=false synonyms={}
  retention.bytes=-1 sensitive=false synonyms={}
  retention.ms=-1 sensitive=false synonyms={}
All configs for topic state are:
  cleanup.policy=compact sensitive=false synonyms={}
  max.message.bytes=2000000 sensitive=false synonyms={}
  retention.bytes=-1 sensitive=false synonyms={}
  retention.ms=604800000 sensitive=false synonyms={}
";

fn kafka(cluster: &Cluster, command: &str, file: impl AsRef<[u8]>) -> CommandOutput {
    let line = format!("kafka {command} - -o json");
    cluster.user().run_with_input(&Vec::from_iter(line.split(' ')), file.as_ref())
}

fn differences(cluster: &Cluster, file: &str) -> Vec<String> {
    let rows = kafka(cluster, "compare", file).fails(3, &["difference"]).objects();
    rows.iter()
        .map(|it| ["topic", "setting", "kafka", "quorate"].map(|key| it[key].as_str().unwrap()).join(" "))
        .collect()
}

#[test]
fn kafka_import_creates_topics_with_their_effective_settings_and_compare_lists_each_difference() {
    let cluster = Cluster::start(1);
    assert_eq!(kafka(&cluster, "import --dry-run", DESCRIBED).ok().objects().len(), 2);
    assert_eq!(differences(&cluster, DESCRIBED), ["events topic exists missing", "state topic exists missing"]);
    kafka(&cluster, "import", DESCRIBED).ok();
    assert_eq!(
        differences(&cluster, DESCRIBED),
        [
            "events max.message.bytes 1048588 16777216",
            "events message.timestamp.type LogAppendTime CreateTime",
            "state max.message.bytes 2000000 16777216"
        ]
    );
    kafka(&cluster, "import --finish", DESCRIBED).ok();
    let windows = format!("\u{feff}{}", DESCRIBED.replace('\n', "\r\n"));
    kafka(&cluster, "compare", Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes))).ok();

    cluster.line("topic update events --retention 7d").ok();
    let changed = DESCRIBED.replace("Count:3", "Count:4").replace("policy=compact", "policy=delete");
    let expected = [
        "events retention.ms forever 7d",
        "state partitions 4 3",
        "state retention.ms 7d forever",
        "state cleanup.policy delete compact",
    ];
    assert_eq!(differences(&cluster, &changed), expected);
}

#[test]
fn kafka_import_creates_nothing_from_an_incomplete_file() {
    let cluster = Cluster::start(1);
    for (file, cause) in [
        (DESCRIBED.replace("All configs", "Dynamic configs"), "--all"),
        (DESCRIBED.replace("retention.ms=604800000", "other=1"), "topic state: its retention.ms is unknown"),
        (DESCRIBED.replace("PartitionCount:3", "PartitionCount:"), "line 3"),
    ] {
        kafka(&cluster, "import", file).fails(1, &[cause]);
    }
    assert_eq!(cluster.line("topic ls -o json").ok().text(), "");
}

#[test]
fn a_kafka_setting_without_effect_is_flagged_by_topic_get_and_diagnose() {
    let cluster = Cluster::start(1);
    cluster.line("topic create t --kafka-setting message.timestamp.after.max.ms=5").ok();
    let shown = || {
        ["topic get t", "diagnose"].map(|line| {
            shell(&cluster, cluster.user().home(), &format!("quorate {line} 2>&1 | cat")).contains("has no effect")
        })
    };
    assert_eq!(shown(), [true; 2]);
    cluster.line("topic update t --kafka-setting record.limits=kafka").ok();
    assert_eq!(shown(), [false; 2]);
}

#[test]
fn kafka_import_creates_every_topic_while_a_node_is_down() {
    let cluster = Cluster::start(3);
    cluster.line("dev kill 1").ok();
    kafka(&cluster, "import", DESCRIBED).ok();
    kafka(&cluster, "import --finish", DESCRIBED).ok();
    cluster.line("dev restart 1").ok();
    cluster.line("dev kill 2").ok();
    kafka(&cluster, "compare", DESCRIBED).ok();
}
