//! Runs the example programs of docs/guides/patterns.md and docs/guides/transactions.md, while their processes and the
//! partitions' leaders are killed.

#![allow(clippy::unwrap_used)]

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use crate::support::{Cluster, Running, eventually, reaches};
use serde_json::Value;

/// An example and its cluster. All its processes print to one file.
struct Example {
    cluster: Cluster,
    name: &'static str,
}

impl Example {
    fn new(name: &'static str) -> Self {
        Self { cluster: Cluster::start(3), name }
    }

    fn start(&self, arguments: &str) -> Running {
        let home = self.cluster.user().home();
        let mut command =
            Command::new(Path::new(env!("CARGO_BIN_EXE_quorate")).with_file_name("examples").join(self.name));
        command
            .args(arguments.split_whitespace())
            .env("QUORATE_SERVER", self.cluster.servers().join(","))
            .current_dir(home);
        command.stdout(File::options().create(true).append(true).open(home.join("output")).unwrap());
        Running(command.spawn().expect("it is built: `cargo build --workspace --examples`"))
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.cluster.user().home().join(file)).unwrap_or_default()
    }

    /// Kills two busy workers, and the leader of `topic` while the second runs. Returns a third worker.
    fn work_with_kills(&self, arguments: &str, topic: &str, sign_of_work: &str) -> Running {
        let signs = || self.read("output").matches(sign_of_work).count();
        let first = self.start(arguments);
        eventually("the first worker is at work", || (signs() > 0).then_some(()));
        drop(first);
        let leader = self.cluster.pid(self.cluster.leader(topic, 0)).unwrap();
        let before = signs();
        let _second = self.start(arguments);
        eventually("the second worker is at work", || (signs() > before).then_some(()));
        let third = self.start(arguments);
        nix::sys::signal::kill(leader, nix::sys::signal::Signal::SIGKILL).unwrap();
        third
    }
}

fn succeeds(mut process: Running) -> bool {
    eventually("the process ends", || process.0.try_wait().unwrap()).success()
}

#[test]
fn the_order_example_ships_or_compensates_every_order() {
    let example = Example::new("order_saga");
    let worker = example.work_with_kills("100", "shop.sagas", ": reserved");
    reaches("orders that are shipped or released", 100, || {
        let output = example.read("output");
        output.matches(": shipped").chain(output.matches(": released")).count()
    });
    assert!(succeeds(worker));
    let output = example.read("output");
    for number in 1..=100 {
        let name = format!("order-{number}: ");
        let mut steps: Vec<_> =
            output.lines().filter_map(|line| line.strip_prefix(&name)?.split([' ', ',']).next()).collect();
        steps.dedup();
        let expected =
            if number % 5 == 0 { "reserved refunded released undone" } else { "reserved charged shipped completed" };
        assert_eq!(steps.join(" "), expected, "{name}");
    }
}

#[test]
fn the_registration_example_sends_a_mail_to_every_user() {
    let example = Example::new("registration");
    let names: Vec<String> = (0..100).map(|number| format!("user{number}")).collect();
    assert!(succeeds(example.start(&format!("{} user0", names.join(" ")))));
    let _services = example.work_with_kills("", "site.tasks", "mail to");
    reaches("users who have a mail", names.len(), || {
        let output = example.read("output");
        names.iter().filter(|name| output.contains(&format!("mail to {name}@"))).count()
    });
    assert!(example.read("output").contains("the name user0 is taken"));
}

#[test]
fn the_change_feed_example_applies_every_change_once_to_both_stores() {
    let example = Example::new("change_feed");
    let count = |file: &str| {
        serde_json::from_str::<Value>(&example.read(&format!("stores/{file}"))).ok()?["stock"]["count"].as_u64()
    };
    for round in 0..2 {
        let sync = example.start("sync stores");
        let writers = [(); 2].map(|()| example.start(&format!("change {}", "tea=3 tea=-1 rice=1 ".repeat(25))));
        eventually("the store follows", || (count("shop/tea")? > 100 * round + 10).then_some(()));
        if round == 1 {
            example.cluster.run(&["dev", "kill", &example.cluster.leader("stock", 0).to_string()]).ok();
        }
        drop(sync);
        assert!(writers.into_iter().all(succeeds));
    }
    assert!(!succeeds(example.start("change tea=-201")));
    let _sync = example.start("sync stores");
    let counts = || ["shop/tea", "search/tea", "shop/rice", "search/rice"].map(count);
    eventually("both stores have everything", || (counts() == [200, 200, 100, 100].map(Some)).then_some(()));
}

#[test]
fn the_copy_once_example_writes_exactly_one_output_per_input() {
    const COUNT: usize = 2_000;
    let example = Example::new("copy_once");
    let cluster = &example.cluster;
    for line in ["topic create numbers", "topic create doubles", "subscription create double --topic numbers"] {
        cluster.line(line).ok();
    }
    let numbers: String = (1..=COUNT).map(|number| format!("{number}\n")).collect();
    cluster.user().run_with_input(&["pub", "numbers"], numbers.as_bytes()).ok();
    let mut worker = example.work_with_kills("", "numbers", "doubled");
    reaches("numbers that are doubled", COUNT, || {
        assert_eq!(worker.0.try_wait().unwrap(), None, "the worker has ended");
        // Poll the end offset. Reading the whole topic at each poll would take the processors from the worker.
        let topic = cluster.line("topic get doubles -o json").ok().object();
        topic["partition_status"][0]["end_offset"].as_u64().unwrap_or_default().try_into().unwrap()
    });
    let read = cluster.line("read doubles --exit -o raw").ok().text();
    let mut doubles: Vec<usize> = read.lines().map(|line| line.parse().unwrap()).collect();
    doubles.sort_unstable();
    assert_eq!(doubles, Vec::from_iter((1..=COUNT).map(|number| 2 * number)));
}
