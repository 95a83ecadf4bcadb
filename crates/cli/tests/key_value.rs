//! Key-value stores on the command line and over HTTP.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt};
use quorate_client::{ListOptions, Version};
use serde_json::json;

use crate::http::curl;
use crate::support::{Cluster, Running, eventually};

#[test]
fn values_are_put_compared_listed_and_deleted_at_any_node() {
    let cluster = Cluster::start(3);
    cluster.line("kv create s --partitions 3").ok();
    let first = cluster.line("kv put s app/colour red --expect none").ok().text().trim().to_owned();
    for node in cluster.servers() {
        let line = format!("--server {node} kv put s app/colour green --expect none");
        cluster.line(&line).fails(1, &[&format!("key \"app/colour\" of store s has the revision {first}, not none")]);
    }
    cluster.line(&format!("kv put s app/colour green --expect {first}")).ok();
    cluster.line(&format!("kv delete s app/colour --expect {first}")).fails(1, &["VERSION_MISMATCH"]);
    cluster.user().run_with_input(&["kv", "put", "s", "app/binary"], &[0xff, 0, b'\n']).ok();
    cluster.run(&["kv", "put", "s", "empty", ""]).ok();
    cluster.run(&["kv", "put", "s", "escape", "\u{1b}[2J"]).ok();
    assert!(!cluster.line("kv ls s").ok().text().contains('\u{1b}'));
    cluster.line("kv delete s escape").ok();
    cluster.line("kv delete s never").ok();

    cluster.line("topic compact s --wait").ok();
    cluster.line("dev kill 1").ok();
    assert_eq!(cluster.line("kv get s app/binary -o raw").ok().out, [0xff, 0, b'\n']);
    assert_eq!(cluster.line("kv get s empty -o json").ok().object()["value"], "");
    cluster.line("kv get s escape").fails(1, &["has no value"]);
    cluster.line("kv put s escape again --expect none").ok();
    let listed = cluster.line("kv ls s --prefix app/ --keys-only").ok().text();
    assert_eq!(std::collections::BTreeSet::from_iter(listed.lines()), ["app/binary", "app/colour"].into());

    let http = |path: &str, options: &[&str]| curl(&cluster.node(2).client, &format!("stores/s/values{path}"), options);
    assert_eq!(http("/app%2Fcolour", &[])["entry"]["value"], "green");
    assert!(http("/caf%E9", &[]).to_string().contains("percent escapes are UTF-8"));
    let next = |token: &str| http(&format!("?page_size=1&page_token={token}"), &[])["next_page_token"].clone();
    let mut tokens = std::iter::successors(Some(next("")), |token| Some(next(token.as_str()?))).take(4);
    let within_partition = tokens.find(|it| it.to_string().contains('~')).unwrap();
    let truncated = within_partition.as_str().unwrap().trim_end_matches(|it| it != '~').to_owned() + "0";
    assert!(http(&format!("?page_token={truncated}"), &[]).to_string().contains("the `next_page_token` of this store"));
    let revision = http("/web", &["-d", r#"{"value":"hi","expectedRevision":"none"}"#])["revision"].clone();
    assert_eq!(http("?prefix=we", &[])["entries"][0]["revision"], revision);
    assert_eq!(http("/web", &["-X", "DELETE"]), json!({}));
    cluster.line("kv get s web").fails(1, &["has no value"]);
}

#[test]
fn wrong_kv_input_is_refused_and_no_deletion_can_bring_back_a_keys_older_value() {
    let cluster = Cluster::start(1);
    cluster.line("topic create plain").ok();
    cluster.line("topic create accounts --keyed").ok();
    for topic in ["plain", "accounts"] {
        cluster.line(&format!("kv put {topic} a 1")).fails(1, &["isn't a key-value store"]);
    }
    cluster.line("kv create accounts --if-missing").fails(1, &["isn't a key-value store"]);
    cluster.line("kv create s --max-value-bytes 1KiB").ok();
    cluster.run(&["kv", "put", "s", "", "1"]).fails(1, &["key"]);
    cluster.run(&["kv", "put", "s", &"k".repeat(1_025), "1"]).fails(1, &["key: has 1025 bytes; expected 1 to 1024"]);
    cluster.run(&["kv", "get", "s", &"k".repeat(1_025)]).fails(1, &["1024"]);
    cluster.run(&["kv", "put", "s", "a", &"v".repeat(2_000)]).fails(1, &["MESSAGE_TOO_LARGE"]);
    cluster.line("kv put s a 1 --expect 7").fails(2, &["is no version"]);
    cluster.line("kv put s a 1").ok();
    let revision = cluster.line("kv put s a 2").ok().text();
    cluster.line(&format!("message delete {}", revision.trim())).fails(1, &["store"]);
    cluster.line("stream delete s a").fails(1, &["store"]);
    cluster.line("topic update s --compact=false").fails(1, &["store"]);
    assert_eq!(cluster.line("kv get s a").ok().text(), "2\n");
}

#[test]
fn changing_the_retention_of_a_store_reports_no_kafka_setting() {
    let cluster = Cluster::start(1);
    cluster.line("kv create cache").ok();
    let report = cluster.line("topic update cache --retention 1h --yes").ok().text();
    assert_eq!(Vec::from_iter(report.lines().skip(1)), ["  retention: forever -> 1h"]);
    let report = cluster.line("topic update cache --kafka-setting segment.bytes=33554432").ok().text();
    assert!(report.contains("kafka_settings: "), "{report}");
}

#[test]
fn a_watch_follows_a_failover_without_a_loss_or_a_repetition() {
    let cluster = Cluster::start(3);
    cluster.line("kv create s").ok();
    cluster.line("kv put s stored 1").ok();
    let log = std::fs::File::create(cluster.user().home().join("watch.log")).unwrap();
    let _watch = Running(cluster.user().command(&["kv", "watch", "s", "-o", "json"]).stdout(log).spawn().unwrap());
    let printed = |count: usize| {
        let log = std::fs::read_to_string(cluster.user().home().join("watch.log")).unwrap();
        let changes = log.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        let changes: Vec<_> =
            changes.map(|it| json!([it["key"], it["value"], it["deleted"], it["caught_up"]])).collect();
        (changes.len() >= count).then_some(changes)
    };
    eventually("the watch has caught up", || printed(2));
    for node in ["1", "2", "3"] {
        cluster.run(&["dev", "kill", node]).ok();
        cluster.run(&["kv", "put", "s", "new", node]).ok();
        cluster.run(&["dev", "restart", node]).ok();
    }
    cluster.line("kv delete s stored").ok();
    let put = |key: &str, value: &str| json!([key, value, null, null]);
    let caught_up = json!([null, null, null, true]);
    let deleted = json!(["stored", null, true, null]);
    let expected = [put("stored", "1"), caught_up, put("new", "1"), put("new", "2"), put("new", "3"), deleted];
    assert_eq!(eventually("all changes are printed", || printed(6)), expected);
}

#[test]
fn a_listing_of_many_pages_has_each_key_once() {
    let cluster = Cluster::start(1);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    cluster.line("kv create s --partitions 2").ok();
    let lines: String = (0..15_000).map(|number| format!("k{}:{number}\n", number % 5_000)).collect();
    cluster.user().run_with_input(&["pub", "s", "--key-separator", ":"], lines.as_bytes()).ok();
    for _ in 0..2 {
        let entries: Vec<_> =
            runtime.block_on(async { cluster.client().store("s").list("").try_collect().await.unwrap() });
        assert!(entries.iter().all(|it| it.revision != Version::NONE));
        let mut values: Vec<u32> =
            entries.iter().map(|it| str::from_utf8(&it.value).unwrap().parse().unwrap()).collect();
        values.sort_unstable();
        assert!(values.into_iter().eq(10_000..15_000));
        cluster.line("topic compact s --wait").ok();
    }
}

/// Publishes the keys and values to the store `s`, in batches.
fn load<'a>(cluster: &Cluster, entries: impl IntoIterator<Item = (&'a String, &'a String)>) {
    let lines: String = entries.into_iter().map(|(key, value)| format!("{key}:{value}\n")).collect();
    cluster.user().run_with_input(&["pub", "s", "--key-separator", ":"], lines.as_bytes()).ok();
}

#[test]
fn a_listing_has_the_current_values_in_the_order_of_their_keys() {
    let cluster = Cluster::start(1);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    cluster.line("kv create s").ok();
    let store = runtime.block_on(async { cluster.client().store("s") });
    let mut random = fastrand::Rng::with_seed(1);
    let mut expected = BTreeMap::new();
    for round in 0..4 {
        // Small values are read from the stream index, and large ones from their batches.
        let mut put = |_| (format!("k{}", random.u32(..1_500)), round.to_string().repeat(random.usize(1..3_000)));
        let puts = Vec::from_iter((0..600).map(&mut put));
        load(&cluster, puts.iter().map(|(key, value)| (key, value)));
        expected.extend(puts);
        let deleted = expected.keys().nth(round).unwrap().clone();
        runtime.block_on(store.delete(&deleted)).unwrap();
        expected.remove(&deleted);
        if round == 2 {
            cluster.line("topic compact s --wait").ok();
        }

        for (prefix, page_size, keys_only) in [("", 1_000, false), ("k1", 50, false), ("k10", 7, true), ("l", 1, false)]
        {
            let mut options = ListOptions::default();
            options.keys_only = keys_only;
            options.page_size = Some(page_size);
            let entries = store.list_with(prefix, options).map_ok(|entry| (entry.key, entry.value.to_vec()));
            let listed: Vec<_> = runtime.block_on(entries.try_collect()).unwrap();
            let wanted = expected.iter().filter(|(key, _)| key.starts_with(prefix));
            let wanted =
                wanted.map(|(key, value)| (key.clone(), if keys_only { Vec::new() } else { value.clone().into() }));
            assert!(listed.into_iter().eq(wanted), "round {round}, prefix {prefix:?}");
        }
    }
}

#[test]
fn a_listing_has_each_key_once_if_the_keys_outgrow_the_memory_meanwhile() {
    let cluster = Cluster::start(1);
    cluster.reconfigure(1, &[("limits", "read_ahead_bytes", Some("1MiB"))]);
    cluster.wait_healthy();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    cluster.line("kv create s").ok();
    let keys = Vec::from_iter((0..1_200).map(|number| format!("{number:04}{}", "k".repeat(1_020))));
    load(&cluster, keys[..600].iter().map(|key| (key, key)));

    let mut options = ListOptions::default();
    options.page_size = Some(100);
    let store = runtime.block_on(async { cluster.client().store("s") });
    let mut entries = store.list_with("", options).map_ok(|entry| entry.key).boxed();
    let first: Vec<_> = runtime.block_on(entries.by_ref().take(100).try_collect()).unwrap();
    assert!(first == keys[..100]);
    load(&cluster, keys.iter().map(|key| (key, key)));
    let mut rest: Vec<_> = runtime.block_on(entries.try_collect()).unwrap();
    assert!(!rest.is_sorted(), "the keys still fit in memory");
    rest.sort_unstable();
    assert!(rest == keys[100..]);
}

#[test]
fn a_listing_by_revision_keeps_its_order_across_pages_at_every_node() {
    let cluster = Cluster::start(3);
    cluster.line("kv create s").ok();
    let lines: String = (0..3_000).map(|number| format!("k{}:v\n", number % 2_500)).collect();
    cluster.user().run_with_input(&["pub", "s", "--key-separator", ":"], lines.as_bytes()).ok();

    let oldest_first = Vec::from_iter((500..3_000).map(|number| format!("k{}", number % 2_500)));
    for server in cluster.servers() {
        let listed = cluster.line(&format!("kv ls s --by-revision --keys-only --server {server}")).ok().text();
        assert_eq!(Vec::from_iter(listed.lines()), oldest_first);
        cluster.line("topic compact s --wait").ok();
    }
}

#[tokio::test]
async fn concurrent_operations_share_calls_but_have_their_own_outcomes() {
    let cluster = Cluster::start(1);
    cluster.line("kv create s --partitions 2").ok();
    let store = cluster.client().store("s");
    let use_key = async |key: String| {
        let revision = store.put_if(&key, key.clone(), Version::NONE).await.unwrap();
        let entry = store.get(&key).await.unwrap().unwrap();
        assert_eq!((&entry.value[..], entry.revision), (key.as_bytes(), revision));
        let mismatch = store.put_if(&key, "", Version::NONE).await.unwrap_err();
        assert_eq!(mismatch.current_version(), Some(revision));
        store.delete_if(&key, revision).await.unwrap();
        assert_eq!(store.get(&key).await.unwrap(), None);
    };
    let batches = || cluster.metric("quorate_rpcs_total{code=\"OK\",rpc=\"BatchValues\"}");
    use_key("alone".to_owned()).await;
    assert_eq!(batches(), 0);
    futures::future::join_all((0..150).map(|key| use_key(key.to_string()))).await;
    eventually("the batches have ended", || (batches() >= 2).then_some(()));
}
