//! The loads that [`compare`](crate::compare), [`instructions`](crate::instructions) and
//! [`training`](crate::training) share: one for each path of a message through a node.

use crate::cluster::Cluster;
use crate::failure::Failure;
use serde_json::{Value, json};
use std::io::{Seek as _, Write as _};
use std::process::{Command, Stdio};

/// The size of each load's messages.
pub const MESSAGE_BYTES: usize = 1024;
/// Messages in each call of Google's REST API.
const PUBSUB_BATCH: u32 = 100;
/// The most messages that a reading load stores, so that they stay in the page cache. It reads them repeatedly.
const STORED_MAX: u32 = 150_000;

/// A load on a topic of its own, which has the load's name.
#[derive(Debug)]
pub struct Load {
    /// The name by which `--only` selects it.
    pub name: &'static str,
    /// A description for tables.
    pub about: &'static str,
    partitions: u32,
    /// The messages that take about a second on two processors.
    per_second: u32,
    driver: Driver,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Driver {
    /// `quorate bench` with these arguments, and a number of messages to publish.
    Publish(&'static str),
    /// `quorate bench` with these arguments, and a duration.
    Timed(&'static str),
    /// `quorate bench sub` with these arguments, on a filled topic.
    Read(&'static str),
    KafkaProduce,
    KafkaFetch,
    Http,
    PubSub,
}

/// The result of one run of a load.
pub struct Outcome {
    /// The messages that it published or read.
    pub messages: f64,
    /// The report of `quorate bench`. Null for other clients.
    pub report: Value,
}

const fn load(name: &'static str, about: &'static str, per_second: u32, driver: Driver) -> Load {
    Load { name, about, partitions: 3, per_second, driver }
}

/// All loads.
pub const LOADS: [Load; 13] = [
    load("batched", "4 publishers × 256 in flight", 80_000, Driver::Publish("pub --publishers 4 --payload random")),
    load("json", "the same, with JSON", 100_000, Driver::Publish("pub --publishers 4 --payload json")),
    load("single", "one message in flight", 900, Driver::Publish("pub --unbatched --in-flight 1 --payload random")),
    load("calls", "256 single calls", 10_000, Driver::Timed("calls")),
    load("e2e", "500 messages/s to a reader", 500, Driver::Timed("e2e --rate 500 --payload random")),
    load("read", "2 readers", 150_000, Driver::Read("--readers 2")),
    load("subscribe", "4 subscribers", 60_000, Driver::Read("--subscribers 4")),
    Load {
        partitions: 500,
        ..load(
            "spread",
            "one in flight on each of 500 partitions",
            4_000,
            Driver::Publish("pub --unbatched --in-flight 500"),
        )
    },
    Load {
        partitions: 1_000,
        ..load(
            "keyed",
            "100,000 keys over 1,000 partitions",
            15_000,
            Driver::Publish("pub --publishers 4 --in-flight 4096 --keys 100000 --payload random"),
        )
    },
    load("kafka-produce", "kcat produces", 60_000, Driver::KafkaProduce),
    load("kafka-fetch", "kcat fetches from the page cache", 250_000, Driver::KafkaFetch),
    load("http", "curl sends single messages", 2_000, Driver::Http),
    load("pubsub", "curl publishes with Google's REST API", 30_000, Driver::PubSub),
];

/// The loads with these names, or all of them.
///
/// # Errors
/// If no load has one of the names.
pub fn selected(names: &[String]) -> Result<Vec<&'static Load>, Failure> {
    let known = || LOADS.each_ref().map(|load| load.name).join(", ");
    let find = |name: &String| {
        let unknown = || Failure::new(format!("no load is named {name:?}; the loads are {}", known()));
        LOADS.iter().find(|load| load.name == name).ok_or_else(unknown)
    };
    if names.is_empty() { Ok(LOADS.iter().collect()) } else { names.iter().map(find).collect() }
}

impl Load {
    /// Whether the load uses `quorate bench`. The other clients aren't set up for a closed cluster.
    #[must_use]
    pub fn uses_sdk(&self) -> bool {
        !self.arguments().is_empty()
    }

    /// Whether the load publishes large batches that aren't compressed, so that the disk may limit its rate.
    #[must_use]
    pub fn may_saturate_disk(&self) -> bool {
        self.name == "batched" || self.driver == Driver::KafkaProduce
    }

    /// The `quorate bench` command and its arguments.
    #[must_use]
    pub fn arguments(&self) -> Vec<&'static str> {
        match self.driver {
            Driver::Publish(arguments) | Driver::Timed(arguments) => arguments.split(' ').collect(),
            Driver::Read(arguments) => ["sub"].into_iter().chain(arguments.split(' ')).collect(),
            _ => Vec::new(),
        }
    }

    /// Creates the topic, and fills it or warms up, for a run of about so many `seconds`.
    ///
    /// # Errors
    /// If a client fails.
    pub fn prepare(&self, cluster: &Cluster, seconds: f64) -> Result<(), Failure> {
        let partitions = self.partitions.to_string();
        cluster.quorate(&["--timeout", "120s", "topic", "create", self.name, "--partitions", &partitions])?;
        cluster.wait_healthy()?;
        let stored = self.messages(seconds).min(STORED_MAX);
        match self.driver {
            Driver::Read(_) => {
                self.bench(cluster, &["pub", "--warm-up", "0s", "--messages", &stored.to_string()]).map(drop)
            }
            Driver::KafkaFetch => self.produce(cluster, stored),
            _ => self.run(cluster, seconds / 4.0).map(drop),
        }
    }

    /// Runs the load after [`Load::prepare`].
    ///
    /// # Errors
    /// If a client fails, or handles no message.
    pub fn run(&self, cluster: &Cluster, seconds: f64) -> Result<Outcome, Failure> {
        let messages = self.messages(seconds);
        let count = messages.to_string();
        let duration = format!("{:.0}ms", seconds * 1e3);
        let bench = |more: &[&str]| self.bench(cluster, &[&self.arguments(), more].concat());
        let stored = messages.min(STORED_MAX);
        let rounds = messages.div_ceil(STORED_MAX);
        let done = |messages: u32| Outcome { messages: messages.into(), report: Value::Null };
        let url = |path: String| format!("http://{}/v1/{path}", cluster.servers()[0]);
        match self.driver {
            Driver::Publish(_) => bench(&["--warm-up", "0s", "--messages", &count]),
            Driver::Timed(_) => bench(&["--warm-up", "0s", "--duration", &duration]),
            Driver::Read(_) => (0..rounds).try_fold(done(0), |earlier, _| {
                bench(&[]).map(|it| Outcome { messages: earlier.messages + it.messages, ..it })
            }),
            Driver::KafkaProduce => self.produce(cluster, messages).map(|()| done(messages)),
            Driver::KafkaFetch => {
                (0..rounds).try_for_each(|_| self.fetch(cluster, stored)).map(|()| done(rounds * stored))
            }
            Driver::Http => {
                post(&url(format!("topics/{}:send", self.name)), messages, &text()).map(|()| done(messages))
            }
            Driver::PubSub => {
                // Letters and digits are valid Base64.
                let body = json!({ "messages": Vec::from_iter((0..PUBSUB_BATCH).map(|_| json!({ "data": text() }))) });
                let calls = messages.div_ceil(PUBSUB_BATCH);
                let url = url(format!("projects/default/topics/{}:publish", self.name));
                post(&url, calls, &body.to_string()).map(|()| done(calls * PUBSUB_BATCH))
            }
        }
    }

    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is positive, and saturates")]
    fn messages(&self, seconds: f64) -> u32 {
        (f64::from(self.per_second) * seconds).ceil() as u32
    }

    fn bench(&self, cluster: &Cluster, arguments: &[&str]) -> Result<Outcome, Failure> {
        let mut rows = cluster.quorate(&[&["bench"], arguments, &["--topic", self.name, "-o", "json"]].concat())?;
        let report = rows.pop().unwrap_or_default();
        let messages = report["seconds"].as_f64().zip(report["messages_per_second"].as_f64());
        let messages = messages.map(|(seconds, rate)| seconds * rate).filter(|messages| *messages > 0.0);
        let messages = messages.ok_or_else(|| Failure::new(format!("{} handled no message: {report}", self.name)))?;
        Ok(Outcome { messages, report })
    }

    fn kcat(&self, cluster: &Cluster) -> Command {
        let mut kcat = Command::new("kcat");
        kcat.args(["-q", "-b", &cluster.servers().join(","), "-t", self.name]);
        kcat
    }

    fn produce(&self, cluster: &Cluster, messages: u32) -> Result<(), Failure> {
        let lines = format!("{}\n", text()).repeat(messages as usize);
        let options = ["-P", "-X", "acks=all", "-X", "batch.size=262144", "-X", "enable.idempotence=true"];
        output(self.kcat(cluster).args(options), &lines).map(drop)
    }

    fn fetch(&self, cluster: &Cluster, messages: u32) -> Result<(), Failure> {
        let options = ["-C", "-e", "-o", "beginning", "-f", ".", "-X", "fetch.wait.max.ms=10"];
        let queue = ["-X", "queued.max.messages.kbytes=1000000", "-X", "queued.min.messages=1000000"];
        match output(self.kcat(cluster).args(options).args(queue), "")?.len() {
            fetched if fetched == messages as usize => Ok(()),
            fetched => Err(Failure::new(format!("kcat has fetched {fetched} of {messages} records"))),
        }
    }
}

fn text() -> String {
    std::iter::repeat_with(fastrand::alphanumeric).take(MESSAGE_BYTES).collect()
}

/// Posts a body so many times, on 16 connections.
fn post(url: &str, times: u32, body: &str) -> Result<(), Failure> {
    let mut curl = Command::new("curl");
    curl.args(["--no-progress-meter", "--fail", "--fail-early", "--noproxy", "*", "--data-binary", "@-"]);
    // A node that runs under Valgrind may stall long enough for an election.
    curl.args(["--retry", "5"]);
    // curl repeats the call for each number, and doesn't send the fragment.
    curl.args(["--parallel", "--parallel-immediate", "--parallel-max", "16", &format!("{url}#[1-{times}]")]);
    output(&mut curl, body).map(drop)
}

fn output(command: &mut Command, input: &str) -> Result<Vec<u8>, Failure> {
    let mut file = tempfile::tempfile()?;
    file.write_all(input.as_bytes())?;
    file.rewind()?;
    let name = command.get_program().display().to_string();
    let output = command.stdin(file).stderr(Stdio::piped()).output();
    let output = output.map_err(|error| Failure::new(format!("{name} can't be started: {error}")))?;
    match output.status.success() {
        true => Ok(output.stdout),
        false => Err(Failure::new(format!("{name}: {}", String::from_utf8_lossy(&output.stderr).trim()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_load_is_refused_with_the_names_of_all() {
        let names = |names: &[&str]| selected(&Vec::from_iter(names.iter().map(ToString::to_string)));
        assert!(names(&["read", "single"]).is_ok_and(|it| it[0].arguments() == ["sub", "--readers", "2"]));
        assert!(names(&["pub"]).is_err_and(|it| it.to_string().contains("\"pub\"; the loads are batched, json")));
    }
}
