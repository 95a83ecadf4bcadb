//! In a closed cluster, a careless team `a` uses resources up to their limits, and a quiet team `b` must not notice.

#![allow(clippy::unwrap_used)]

mod recovery;

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

use quorate_model::batch::kafka::KafkaRecord;
use serde_json::{Value, json};

use crate::http::curl;
use crate::support::{Cluster, Kafka, eventually};
use crate::teams::Teams;

impl Teams {
    /// Calls `/v1/PATH` at the first node as a team's lead.
    fn call(&self, team: &str, method: &str, path: &str, body: &Value) -> Value {
        let key = self.key(&format!("{team}.lead"));
        let file = self.0.user().home().join(format!("{team}.json"));
        fs::write(&file, body.to_string()).unwrap();
        let header = format!("Authorization: Bearer {key}");
        let data = format!("@{}", file.display());
        let mut arguments = vec!["-X", method, "-H", &header, "-H", "Content-Type: application/json"];
        arguments.extend((!body.is_null()).then_some(["--data-binary", &data]).into_iter().flatten());
        curl(&self.0.node(1).client, path, &arguments)
    }

    /// Opens an HTTP stream as team `a`, and reads up to the line that contains `wanted`. Returns `None` if the stream
    /// is refused.
    fn open_stream(&self, node: u64, path: &str, wanted: &str) -> Option<TcpStream> {
        let address = &self.0.node(node).client;
        let key = self.key("a.lead");
        let mut stream = TcpStream::connect(address).unwrap();
        write!(stream, "GET /v1/{path} HTTP/1.1\r\nHost: {address}\r\nAuthorization: Bearer {key}\r\n\r\n").unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let mut lines = BufReader::with_capacity(16, &stream).lines().map(Result::unwrap);
        let line = lines.find(|line| [wanted, "HTTP/1.1 429", "OVERLOADED"].iter().any(|it| line.contains(it)));
        line.unwrap().contains(wanted).then_some(stream)
    }

    fn put_schema(&self, team: &str, name: &str, bytes: usize) -> Value {
        let definition = json!({"type": "object", "description": "x".repeat(bytes)}).to_string();
        let body = json!({"type": "SCHEMA_TYPE_JSON_SCHEMA", "definition": definition});
        self.call(team, "POST", &format!("schemas/{team}.{name}"), &body)
    }

    /// Checks that team `b` can publish, read and consume through every protocol, and create a topic and a schema.
    fn quiet_team_works(&self, round: &str) {
        self.by("b.lead", &format!("pub b.orders {round}")).ok();
        let kafka = Kafka::new(&self.0, Some(self.key("b.lead")));
        let offset = kafka.produce("b.orders", round, None).unwrap();
        assert_eq!(kafka.read("b.orders", offset), [(offset, round.to_owned())]);
        let twice = format!("{round}\n{round}\n");
        assert!(self.by("b.lead", "read b.orders --from earliest --exit -o raw").ok().text().ends_with(&twice));
        assert_eq!(self.by("b.lead", "sub b.billing --count 2 -o raw").ok().text(), twice, "nothing is repeated");
        let key = format!("Authorization: Bearer {}", self.key("b.lead"));
        for node in &self.0.nodes {
            let url = format!("http://{}/v1/topics/b.orders:read?stop_at_end=true", node.client);
            let read = std::process::Command::new("curl").args(["-s", "-m", "60", "-H", &key, &url]).output().unwrap();
            assert!(String::from_utf8_lossy(&read.stdout).contains(r#"{"end":"#), "{round}: {read:?}");
        }
        self.by("b.lead", &format!("topic create b.{round} --partitions 1")).ok();
        assert_eq!(self.put_schema("b", round, 10_000)["changed"], true);
    }

    fn resident_mib(&self, node: u64) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.0.pid(node).unwrap())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.split_whitespace().next().unwrap().parse::<u64>().unwrap() >> 10
    }
}

#[test]
fn a_careless_team_uses_up_its_part_of_each_limit_and_another_team_sees_no_error() {
    let cluster = Cluster::start(3);
    for node in 1..=3 {
        let settings = [
            ("limits", "readers", Some("60")),
            ("limits", "requests", Some("160")),
            ("limits", "partitions_per_node", Some("60")),
            // Detect failures slowly. Otherwise an election on a busy machine would end the quiet team's lease.
            ("detection", "suspect_after_ms", Some("5s")),
        ];
        cluster.reconfigure(node, &settings);
    }
    cluster.wait_healthy();
    let teams = Teams::close(cluster);
    teams.by("b.lead", "topic create b.orders --partitions 1").ok();
    teams.by("b.lead", "subscription create b.billing --topic b.orders --ack-deadline 10m").ok();
    teams.by("b.lead", "pub b.orders held").ok();
    let pulled = teams.call("b", "POST", "subscriptions/b.billing:pull", &json!({"max_messages": 1, "wait": "20s"}));

    teams.by("a.lead", "kv create a.store").ok();
    let create = |number| teams.by("a.lead", &format!("topic create a.t{number} --partitions 4"));
    let (topics, refused) = (0..).map(|number| (number, create(number))).find(|it| it.1.code != Some(0)).unwrap();
    refused.fails(1, &["TOO_MANY_PARTITIONS", "key:a.lead", "share"]);
    teams.by("a.lead", "topic update a.t0 --partitions 8").fails(1, &["TOO_MANY_PARTITIONS", "key:a.lead", "share"]);
    teams.quiet_team_works("partitions");
    (1..topics).for_each(|number| _ = teams.by("a.lead", &format!("topic delete a.t{number}")).ok());

    let mut answers = (0..).map(|number| teams.put_schema("a", &format!("s{number}"), 290_000));
    assert_eq!(answers.find(|it| it["changed"] != true).unwrap()["error"]["reason"], "CATALOG_FULL");
    teams.quiet_team_works("schemas");

    let watches = ("watches", "stores/a.store/values:watch", r#""caught_up":true"#);
    for (round, path, wanted) in [watches, ("streams", "cluster:watch", "cluster_id")] {
        let streams = Vec::from_iter(std::iter::from_fn(|| teams.open_stream(1, path, wanted)).take(200));
        assert!((30..100).contains(&streams.len()), "{} {round}", streams.len());
        teams.quiet_team_works(round);
    }

    let ack = json!({"ack_ids": [pulled["deliveries"][0]["ack_id"]]});
    let settled = teams.call("b", "POST", "subscriptions/b.billing:acknowledge", &ack);
    assert_eq!(settled["settlements"][0]["outcome"], "OUTCOME_DONE", "{settled}");
    let diagnosis = |key| teams.by(key, "diagnose --watch 1s").err;
    let found = diagnosis("admin");
    for limit in
        ["limits.partitions_per_node", "the bytes of schemas", "limits.readers", "the streams of limits.requests"]
    {
        assert!(found.contains(&format!("key:a.lead has reached its share of {limit}")), "{limit}: {found}");
    }
    assert!(!diagnosis("b.lead").contains("key:a.lead"));
}

#[test]
fn a_team_may_use_all_of_a_configured_limit_if_share_configured_is_false() {
    let cluster = Cluster::start(1);
    let settings = [
        ("limits", "readers", Some("40")),
        ("limits", "partitions_per_node", Some("40")),
        ("limits", "share_configured", Some("false")),
    ];
    cluster.reconfigure(1, &settings);
    cluster.wait_healthy();
    let teams = Teams::close(cluster);
    teams.by("a.lead", "kv create a.store --partitions 1").ok();
    teams.by("a.lead", "topic create a.large --partitions 36").ok();
    let watch = || teams.open_stream(1, "stores/a.store/values:watch", r#""caught_up":true"#);
    let watches = Vec::from_iter(std::iter::from_fn(watch).take(50)).len();
    assert!((36..=40).contains(&watches), "{watches} watches; a share would be 30");
}

#[test]
fn slow_readers_stay_within_the_memory_budget_and_stop_no_other_team() {
    const READERS: usize = 60;
    let teams = Teams::start(3);
    teams.by("b.lead", "topic create b.orders --partitions 1").ok();
    teams.by("b.lead", "subscription create b.billing --topic b.orders").ok();
    teams.by("a.lead", "kv create a.store --partitions 1").ok();
    let kafka = Kafka::new(&teams.0, Some(teams.key("a.lead")));
    teams.by("a.lead", "topic create a.log --partitions 1").ok();
    for _ in 0..10 {
        kafka.produce_all("a.log", vec![KafkaRecord::of("x".repeat(100_000)); 9], None).unwrap();
    }
    let lines = String::from_iter((0..100).map(|number| format!("k{number}={}\n", "x".repeat(100_000))));
    let publish = ["--key-file", &teams.file("a.lead"), "pub", "a.store", "--key-separator", "="];
    teams.0.user().run_with_input(&publish, lines.as_bytes()).ok();

    let before = [1, 2, 3].map(|node| teams.resident_mib(node));
    let paths = ["stores/a.store/values:watch", "topics/a.log:read"].into_iter().cycle().take(READERS);
    let streams =
        Vec::from_iter(paths.flat_map(|path| [1, 2].map(|node| teams.open_stream(node, path, "200 OK").unwrap())));
    let mut sent = None;
    eventually("the nodes have filled the readers' connections", || {
        let now = teams.0.metric(r#"quorate_topic_bytes_out_total{topic="a.log"}"#);
        (sent.replace(now) == Some(now)).then_some(())
    });
    teams.quiet_team_works("readers");
    let grown = Vec::from_iter((1..).zip(before).map(|(node, mib)| teams.resident_mib(node).saturating_sub(mib)));
    assert!(grown.iter().all(|mib| *mib < 250), "{} slow readers take {grown:?} MiB", streams.len());
    let own = teams.by("a.lead", "read a.log --from earliest --exit -o raw").ok().text();
    assert_eq!(own.len(), 90 * 100_001, "the team's other readers are only slowed");
}
