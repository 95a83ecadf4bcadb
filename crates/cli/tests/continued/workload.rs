//! The workload, and the history of what it did. Every message has a unique value, which identifies it in the history.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::support::{Cluster, CommandOutput, Kafka, data, reaches};
use crate::teams::Teams;

/// The topics whose messages are compared with the history.
pub(super) const TOPICS: [&str; 7] =
    ["a.jobs", "a.orders", "a.invoices", "a.receipts", "a.accounts", "a.scans", "a.events"];

/// Each worker has a thread, and takes its steps in a random order.
const WORKERS: [&[Step]; 4] = [
    &[publish, publish, commit, append, upload],
    &[work, fail_and_redrive],
    &[produce, produce_in_transaction, consume],
    &[put, put, enqueue, rewrite],
];

/// The number of keys in the key-value store.
pub(super) const KEYS: usize = 3;

/// How often each kind of step must succeed before the next copy is taken.
const STEPS: usize = 3;

/// One action of a worker. It is given a unique value to write, and returns `None` if it has failed.
type Step = fn(&Site, &History, &str) -> Option<()>;

#[derive(Default)]
pub(super) struct History {
    events: Mutex<Events>,
    /// Held while a worker has received orders that it hasn't yet recorded in `handled`.
    working: Mutex<()>,
}

#[derive(Clone, Default)]
pub(super) struct Events {
    /// The values that were sent, with or without an acknowledgement. Readers may get only these.
    pub(super) sent: BTreeSet<String>,
    pub(super) acknowledged: BTreeSet<(&'static str, String)>,
    pub(super) handled: BTreeSet<String>,
    /// The value of each message id that a reader has seen.
    pub(super) ids: BTreeMap<String, String>,
    /// The offset of the Kafka consumer, which keeps running from one cluster to the next. `consumed` has the values
    /// that it has received on the current cluster.
    pub(super) position: u64,
    pub(super) consumed: BTreeSet<String>,
    /// The values that were put into the store, in order. The key of each is its position modulo [`KEYS`].
    pub(super) puts: Vec<String>,
    /// The number of successful steps, by the index of the worker and the index of the step in its list.
    steps: BTreeMap<(usize, usize), usize>,
}

impl History {
    pub(super) fn lock(&self) -> MutexGuard<'_, Events> {
        self.events.lock()
    }

    pub(super) fn handled(&self) -> BTreeSet<String> {
        let _idle = self.working.lock();
        self.lock().handled.clone()
    }

    /// Starts the history of a copy, with the writes and the handled orders that the copy must have.
    pub(super) fn continued(&self, acknowledged: BTreeSet<(&'static str, String)>, handled: BTreeSet<String>) -> Self {
        let events = Events { acknowledged, handled, consumed: BTreeSet::new(), ..self.lock().clone() };
        Self { events: Mutex::new(events), ..Self::default() }
    }

    pub(super) fn wait_for_steps(&self) {
        self.lock().steps.clear();
        let kinds: usize = WORKERS.iter().map(|steps| steps.len()).sum();
        reaches("steps", kinds * STEPS, || self.lock().steps.values().map(|count| STEPS.min(*count)).sum());
    }

    /// Runs `write`, and records the value as sent. If the write succeeds, records it as acknowledged in these topics.
    fn write(&self, topics: &[&'static str], value: &str, write: impl FnOnce() -> Option<()>) -> Option<()> {
        self.lock().sent.insert(value.to_owned());
        write()?;
        self.lock().acknowledged.extend(topics.iter().map(|topic| (*topic, value.to_owned())));
        Some(())
    }
}

/// A cluster that the workload runs on, and the API keys that are valid in it.
pub(super) struct Site<'a> {
    cluster: &'a Cluster,
    keys: &'a Teams,
    pub(super) kafka: Kafka,
}

impl<'a> Site<'a> {
    pub(super) fn new(cluster: &'a Cluster, keys: &'a Teams) -> Self {
        Self { cluster, keys, kafka: Kafka::new(cluster, Some(keys.key("a.lead"))) }
    }

    pub(super) fn run(&self, key: &str, line: &str, input: &str) -> CommandOutput {
        let line = format!("--key-file {} {line}", self.keys.file(key));
        self.cluster.user().run_with_input(&line.split(' ').collect::<Vec<_>>(), input.as_bytes())
    }

    #[track_caller]
    pub(super) fn admin(&self, line: &str) -> CommandOutput {
        self.run("admin", line, "").ok()
    }

    /// Runs a command as team a. Returns `None` if it fails, as all commands do once the cluster is killed.
    fn attempt(&self, line: &str, input: &str) -> Option<()> {
        (self.run("a.lead", &format!("--timeout 5s {line}"), input).code == Some(0)).then_some(())
    }

    /// The messages of a topic, each as its id, offset and value. For a message with a blob, the value is the blob's
    /// content.
    pub(super) fn read(&self, topic: &str) -> Vec<(String, u64, String)> {
        let messages = self.admin(&format!("read {topic} --from earliest --exit -o json")).objects();
        let parts = messages.iter().map(|message| {
            let id = message["message_id"].as_str().unwrap();
            let value = if topic == "a.scans" { self.admin(&format!("blob get {id}")).out } else { data(message) };
            (id.to_owned(), message["offset"].as_u64().unwrap(), String::from_utf8(value).unwrap())
        });
        parts.collect()
    }

    pub(super) fn note_ids(&self, history: &History) {
        for (id, _, value) in TOPICS.into_iter().flat_map(|topic| self.read(topic)) {
            let earlier = history.lock().ids.insert(id.clone(), value.clone());
            assert!(earlier.as_ref().is_none_or(|it| *it == value), "{value} has the id {id} of {earlier:?}");
        }
    }

    /// Creates the resources, and the state that the steps don't change.
    pub(super) fn set_up(&self, history: &History) {
        let by = |key: &str, lines: &str| lines.lines().for_each(|line| drop(self.run(key, line.trim(), "").ok()));
        for topic in ["invoices", "receipts", "scans", "events", "dead", "checks", "log"] {
            by("a.lead", &format!("topic create a.{topic} --partitions 1"));
        }
        by(
            "a.lead",
            "topic create a.orders --partitions 2
            topic create a.accounts --keyed --partitions 1
            topic create a.jobs --queue --retention-acknowledged 0s
            subscription create a.waiting --topic a.jobs
            kv create a.settings
            kv put a.settings deleted 1
            kv delete a.settings deleted
            subscription create a.billing --topic a.orders --dead-letter-topic a.dead --ack-deadline 2s --max-attempts 100
            route create a.invoicing --from a.orders --to a.invoices
            topic create a.ticks --partitions 1
            schedule create a.tick --topic a.ticks --every 2s --missed all
            pub a.log removed removed deleted kept
            access grant key:b.lead reader --on a.orders",
        );

        by(
            "b.lead",
            "topic create b.copy\ntopic create b.open --partitions 1\nroute create b.tap --from a.orders --to b.copy",
        );
        by("a.lead", "access revoke key:b.lead reader --on a.orders");

        self.run("a.lead", "schema put a.total - --type json", r#"{"type":"integer"}"#).ok();
        by("a.lead", "topic create a.totals --partitions 1\nschema attach a.total a.totals");

        self.kafka.delete_records("a.log", 2).unwrap();
        by("a.lead", &format!("message delete {}", self.read("a.log")[0].0));

        history.lock().sent.insert("held".to_owned());
        let held = r#"{"topic":"a.receipts","data":"held"}"#;
        self.run("a.lead", "transaction hold --check-topic a.checks --check-after 1h", held).ok();
        let team_b = Kafka::new(self.cluster, Some(self.keys.key("b.lead")));
        team_b.produce("b.open", "open", team_b.begin("b.app", Duration::from_secs(900)).as_ref()).unwrap();
    }

    /// Runs the workers for as long as `action` does.
    pub(super) fn while_running<T>(&self, history: &History, seed: u64, action: impl FnOnce() -> T) -> T {
        /// Also stops the workers if the action panics.
        struct Stop<'a>(&'a AtomicBool);
        impl Drop for Stop<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let is_stopped = &AtomicBool::new(false);
        let mut seeds = fastrand::Rng::with_seed(seed);
        std::thread::scope(|scope| {
            for (worker, steps) in WORKERS.into_iter().enumerate() {
                let mut random = seeds.fork();
                scope.spawn(move || {
                    for number in (0..).take_while(|_| !is_stopped.load(Ordering::Relaxed)) {
                        let kind = random.usize(..steps.len());
                        let is_done = steps[kind](self, history, &format!("{seed}-{worker}-{number}")).is_some();
                        *history.lock().steps.entry((worker, kind)).or_default() += usize::from(is_done);
                    }
                });
            }
            let _stop = Stop(is_stopped);
            action()
        })
    }
}

fn publish(site: &Site, history: &History, value: &str) -> Option<()> {
    let options = ["", " --priority 9", " --delay 100ms", " -k ada"][value.bytes().map(usize::from).sum::<usize>() % 4];
    history.write(&["a.orders"], value, || site.attempt(&format!("pub a.orders {value}{options}"), ""))
}

fn commit(site: &Site, history: &History, value: &str) -> Option<()> {
    let topics = ["a.orders", "a.receipts"];
    let input = topics.map(|topic| format!(r#"{{"topic":"{topic}","data":"{value}"}}"#)).join("\n");
    history.write(&topics, value, || site.attempt("transaction commit", &input))
}

fn append(site: &Site, history: &History, value: &str) -> Option<()> {
    history.write(&["a.accounts"], value, || {
        let version = site.run("a.lead", "--timeout 5s stream version a.accounts ada", "").text();
        site.attempt(&format!("stream append a.accounts ada {value} --expect {}", version.trim()), "")
    })
}

fn put(site: &Site, history: &History, value: &str) -> Option<()> {
    let mut events = history.lock();
    let key = events.puts.len() % KEYS;
    events.puts.push(value.to_owned());
    drop(events);
    history.write(&["a.settings"], value, || site.attempt(&format!("kv put a.settings {key} {value}"), ""))
}

fn enqueue(site: &Site, history: &History, value: &str) -> Option<()> {
    history.write(&["a.jobs"], value, || site.attempt(&format!("pub a.jobs {value}"), ""))
}

/// Compacts the store, and rewrites the logs with deleted and aborted records.
fn rewrite(site: &Site, _: &History, _: &str) -> Option<()> {
    site.attempt("topic compact a.settings --wait --wait-timeout 20s", "")?;
    (site.run("admin", "--timeout 5s cluster erase", "").code == Some(0)).then_some(())
}

fn upload(site: &Site, history: &History, value: &str) -> Option<()> {
    history.write(&["a.scans"], value, || site.attempt("pub a.scans --blob -", value))
}

pub(super) fn work(site: &Site, history: &History, _: &str) -> Option<()> {
    let _working = history.working.lock();
    let output = site.run("a.lead", "--timeout 5s sub a.billing --exit --count 5 -o raw", "");
    history.lock().handled.extend(output.text().lines().map(str::to_owned));
    (output.code == Some(0)).then_some(())
}

fn fail_and_redrive(site: &Site, _: &History, _: &str) -> Option<()> {
    site.attempt("sub a.billing --exit --count 3 --nack down --dead-letter", "")?;
    site.attempt("subscription redrive a.billing --count 2", "")
}

fn produce(site: &Site, history: &History, value: &str) -> Option<()> {
    history.write(&["a.events"], value, || site.kafka.produce("a.events", value, None).map(drop))
}

/// Aborts one transaction, and commits another.
fn produce_in_transaction(site: &Site, history: &History, value: &str) -> Option<()> {
    let topics = ["a.events", "a.receipts"];
    let transact = |value: &str, commits: bool| {
        let transaction = site.kafka.begin("a.app", Duration::from_secs(60))?;
        topics.iter().try_for_each(|topic| site.kafka.produce(topic, value, Some(&transaction)).map(drop))?;
        site.kafka.end(transaction, commits)
    };
    transact("aborted", false)?;
    history.write(&topics, value, || transact(value, true))
}

pub(super) fn consume(site: &Site, history: &History, _: &str) -> Option<()> {
    let position = history.lock().position;
    let fetched = site.kafka.fetch("a.events", position)?;
    assert_eq!(fetched.error, quorate_kafka_wire::ErrorCode::NONE, "the consumer at offset {position}");
    history.lock().position = fetched.next;
    history.lock().consumed.extend(fetched.records.into_iter().map(|(_, value)| value));
    site.kafka.commit("a.reports", "a.events", fetched.next)
}
