//! Deleting an event stream removes its events and snapshots, and keeps its version.

#![allow(clippy::unwrap_used)]

use quorate_client::{Aggregate, Expected, Message, Version};
use serde::{Deserialize, Serialize};

use crate::http::curl;
use crate::support::Cluster;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Count(u64);

impl Aggregate for Count {
    const SCHEMA: &'static str = "count/1";
    type Event = u64;

    fn apply(&mut self, _: u64) {
        self.0 += 1;
    }
}

#[test]
fn a_deleted_stream_loses_its_events_and_snapshots_and_keeps_its_version() {
    let cluster = Cluster::start(3);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    cluster.line("topic create accounts --keyed --partitions 1").ok();
    // The events of two streams alternate. So each stream has more separate ranges of offsets than one Raft command
    // deletes.
    let lines = "a:1\nb:2\n".repeat(1_200);
    cluster.user().run_with_input(&["pub", "accounts", "--key-separator", ":"], lines.as_bytes()).ok();
    let accounts = cluster.client().streams("accounts");
    let (state, version) = runtime.block_on(accounts.load::<Count>("a")).unwrap();
    runtime.block_on(accounts.snapshot("a", version, &state)).unwrap();

    cluster.line("stream delete accounts a --expect none").fails(1, &[&format!("at version {version}, not none")]);
    assert_eq!(runtime.block_on(accounts.load::<Count>("a")).unwrap(), (Count(1_200), version));
    runtime.block_on(accounts.snapshot("a", version, &state)).unwrap();
    let deleted = cluster.line(&format!("stream delete accounts a --expect {version} -o json")).ok().object();
    assert_eq!(deleted, serde_json::json!({ "deleted": 1_200, "version": version.to_string() }));

    let leader = cluster.leader("accounts", 0);
    cluster.line(&format!("dev kill {leader}")).ok();
    assert_eq!(runtime.block_on(accounts.load::<Count>("a")).unwrap(), (Count(0), version));
    assert_eq!(cluster.line("read accounts --exit -o raw").ok().text(), "2\n".repeat(1_200));
    assert_eq!(runtime.block_on(accounts.delete("a", version)).unwrap(), (0, version));
    assert_eq!(runtime.block_on(accounts.delete("unknown", Expected::Any)).unwrap(), (0, Version::NONE));
    cluster.line("stream append accounts a 3 --expect none").fails(1, &["VERSION_MISMATCH"]);
    let next = runtime.block_on(accounts.append("a", version, [Message::new("3"), Message::new("4")])).unwrap();
    assert_eq!(runtime.block_on(accounts.load::<Count>("a")).unwrap(), (Count(2), next));

    runtime.block_on(accounts.snapshot("a", next, &Count(2))).unwrap();
    let answer = curl(&cluster.node(leader % 3 + 1).client, "topics/accounts/streams/a", &["-X", "DELETE"]);
    assert_eq!(answer, serde_json::json!({ "deleted": 2, "version": next.to_string() }));
    assert_eq!(runtime.block_on(accounts.load::<Count>("a")).unwrap(), (Count(0), next));
    cluster.line("stream delete accounts a --expect 7").fails(2, &["is no version"]);
}
