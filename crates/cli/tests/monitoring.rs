//! The alerts and the dashboard, checked by Prometheus itself: with `promtool`, and against a real cluster.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::support::{Cluster, eventually, page};

const PROMETHEUS: &str = "cluster-configs/prometheus";

fn promtool(arguments: &[&str]) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(PROMETHEUS);
    let result =
        Command::new("promtool").args(arguments).current_dir(directory).output().expect("promtool is installed");
    assert!(
        result.status.success(),
        "{}{}",
        String::from_utf8_lossy(&result.stdout),
        String::from_utf8_lossy(&result.stderr)
    );
}

/// Reads a file of the directory with the alerts.
fn file(name: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(PROMETHEUS).join(name)).unwrap()
}

#[test]
fn each_alert_fires_only_under_its_condition() {
    promtool(&["check", "rules", "alerts.yml"]);
    promtool(&["test", "rules", "alerts_test.yml"]);
    let alerts = file("alerts.yml");
    let tests = file("alerts_test.yml");
    let manual = page("docs/operating/alerts.md");
    for alert in alerts.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(manual.contains(&format!("\n## {alert}\n")), "the manual has no section for {alert}");
        let runbook = format!("runbook: docs/operating/alerts.md#{}\n", alert.to_lowercase());
        assert!(alerts.contains(&runbook), "{alert} doesn't link to its section");
        for case in ["fires", "is silent"] {
            assert!(tests.contains(&format!("name: {alert} {case}")), "no test in which {alert} {case}");
        }
    }
}

#[test]
fn each_alert_keeps_the_label_of_its_cluster() {
    let alerts = file("alerts.yml");
    for line in alerts.lines().filter(|line| !line.trim_start().starts_with('#')) {
        for aggregation in ["sum(", "min(", "max(", "avg(", "count(", " without ("] {
            assert!(!line.contains(aggregation), "{line}");
        }
        for labels in line.split(" by (").skip(1).chain(line.split(" on (").skip(1)) {
            assert!(labels.starts_with("quorate_cluster"), "{line}");
        }
    }
}

/// Fills in the dashboard's variables, as Grafana does for all topics and subscriptions of a cluster.
fn with_variables(query: &str, interval: &str, cluster: &str) -> String {
    assert_eq!(query.matches('{').count(), query.matches("quorate_cluster=\"$cluster\"").count(), "{query}");
    assert_eq!(query.matches("quorate_subscription_").count(), query.matches("$subscription").count(), "{query}");
    let query = query.replace("$__rate_interval", interval).replace("$cluster", cluster);
    query.replace("$topic", ".*").replace("$subscription", ".*")
}

/// Whether a query reads a subscription's total. Such a total is replicated with its partition and exported only by the
/// leader, so its series moves from node to node.
fn reads_replicated_total(query: &str) -> bool {
    let mut names = query.split(|it: char| !it.is_ascii_alphanumeric() && it != '_');
    names.any(|name| name.starts_with("quorate_subscription_") && name.ends_with("_total"))
}

#[test]
fn alerts_on_counters_fire_across_a_change_of_leader_and_a_restart() {
    promtool(&["test", "rules", "failover_test.yml"]);

    let tests = file("failover_test.yml");
    for rule in file("alerts.yml").split("- alert: ").skip(1) {
        let alert = rule.lines().next().unwrap();
        let has_case = |event: &str| tests.contains(&format!("name: {alert} fires across {event}"));
        if reads_replicated_total(rule) {
            assert!(has_case("a change of leader"), "no test in which {alert} fires across a change of leader");
        }
        if reads_replicated_total(rule) || rule.contains("increase(") {
            assert!(has_case("a restart"), "no test in which {alert} fires across a restart");
        }
    }
}

#[test]
fn the_dashboard_shows_the_rate_of_a_replicated_total_across_changes_of_leader() {
    let dashboard: Value = serde_json::from_str(&file("../grafana/quorate.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    let queries = targets.map(|target| target["expr"].as_str().unwrap());

    // The total rises by one each second. The leadership moves from b1 to b2, and back.
    let mut tests = Vec::new();
    for query in queries.filter(|query| reads_replicated_total(query)) {
        let metric = query.split(['(', '{']).find(|part| part.ends_with("_total")).unwrap();
        let series = |node: &str| format!("{metric}{{job='quorate',instance='{node}',subscription='s',partition='0'}}");
        let rounded = format!("round({}, 0.01)", with_variables(query, "2m", ""));
        tests.push(json!({
            "interval": "15s",
            "input_series": [
                { "series": series("b1"), "values": "0+15x13 stale _x3 270+15x5" },
                { "series": series("b2"), "values": "_x14 210+15x3 stale" },
            ],
            "promql_expr_test": [
                { "expr": rounded, "eval_time": "5m", "exp_samples": [{ "labels": "{subscription='s'}", "value": 1 }] },
            ],
        }));
    }
    assert!(tests.len() >= 3, "{tests:?}");

    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("test.yml");
    fs::write(&path, json!({ "tests": tests }).to_string()).unwrap();
    promtool(&["test", "rules", path.to_str().unwrap()]);
}

/// A Prometheus server, killed on drop.
struct Prometheus {
    process: Child,
    address: String,
}

impl Prometheus {
    fn start(directory: &Path) -> Prometheus {
        // Prometheus doesn't accept port 0. If another process takes this port first, the test fails with Prometheus's
        // log.
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        let log = fs::File::create(directory.join("log")).unwrap();
        let process = Command::new("prometheus")
            .current_dir(directory)
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
            .arg(format!("--web.listen-address={address}"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("prometheus is installed");
        Prometheus { process, address }
    }

    /// Asks the server's HTTP interface; `None` while it starts.
    fn ask(&self, path: &str, query: &str) -> Option<Value> {
        let url = format!("http://{}/api/v1/{path}", self.address);
        let result =
            Command::new("curl").args(["-sG", &url, "--data-urlencode", &format!("query={query}")]).output().unwrap();
        let answer: Value = serde_json::from_slice(&result.stdout).ok()?;
        assert_eq!(answer["status"], "success", "{query}: {answer}");
        Some(answer["data"].clone())
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts a stand-in for Alertmanager that collects the bodies of requests, and returns its address.
fn receive_alerts(runtime: &tokio::runtime::Runtime, received: Arc<Mutex<String>>) -> String {
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let app = axum::Router::new().fallback(|body: String| async move { received.lock().push_str(&body) });
    runtime.spawn(async { axum::serve(listener, app).await });
    address
}

#[test]
fn prometheus_fills_every_dashboard_panel_and_alerts_on_a_dead_node() {
    let cluster = Cluster::start_with(3, &["--secure"]);
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    run("topic create orders --partitions 3").ok();
    run("subscription create billing --topic orders").ok();
    run("topic create shop.sagas --keyed").ok();
    run("group seek reports --topic orders --to earliest").ok();

    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("ca.pem"), run("access ca").ok().out).unwrap();
    let key = run("access key create metrics --role viewer --on *").ok().out;
    fs::write(directory.path().join("metrics.key"), key).unwrap();
    let targets = cluster.nodes.iter().map(|node| format!("\"{}\"", node.metrics.trim_start_matches("http://")));
    let targets = targets.collect::<Vec<_>>().join(", ");
    let settings = run("generate prometheus").ok().text().replace("15s", "1s");
    let settings = settings.replace("\"broker-1:9090\", \"broker-2:9090\", \"broker-3:9090\"", &targets);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let received = Arc::new(Mutex::new(String::new()));
    let settings = settings.replace("alertmanager:9093", &receive_alerts(&runtime, Arc::clone(&received)));
    fs::write(directory.path().join("prometheus.yml"), settings).unwrap();
    // Make alerts fire at once.
    let alerts = run("generate alerts").ok().text().replace("for: 2m", "for: 0s");
    fs::write(directory.path().join("alerts.yml"), alerts).unwrap();
    let prometheus = Prometheus::start(directory.path());

    wait_until_every_panel_has_data(&cluster, &prometheus, &directory);

    let firing = || {
        let alerts = prometheus.ask("alerts", "").unwrap()["alerts"].as_array().unwrap().clone();
        let names = alerts
            .iter()
            .filter(|alert| alert["state"] == "firing")
            .map(|alert| alert["labels"]["alertname"].to_string());
        names.collect::<BTreeSet<_>>()
    };
    assert_eq!(firing(), BTreeSet::new());
    run("dev kill 3").ok();
    eventually("the dead node is reported", || firing().contains("\"QuorateNodeDown\"").then_some(()));
    eventually("the alert is sent on", || received.lock().contains("QuorateNodeDown").then_some(()));
}

/// Makes traffic until each query of the dashboard has a result. `directory` has the log of Prometheus.
fn wait_until_every_panel_has_data(cluster: &Cluster, prometheus: &Prometheus, directory: &tempfile::TempDir) {
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());

    let dashboard: Value = serde_json::from_slice(&run("generate dashboard").ok().out).unwrap();
    let targets = dashboard["panels"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(|panel| panel["targets"].as_array().into_iter().flatten());
    let queries = targets.map(|target| {
        let query = target["expr"].as_str().unwrap();
        with_variables(query, "10s", "production").replace(":15s]", ":1s]")
    });
    let mut empty: BTreeSet<String> = queries.collect();
    assert!(empty.len() > 30, "{empty:?}");
    let mut number = 0;
    eventually("each panel has data", || {
        number += 1;
        run(&format!("pub orders {number}")).ok();
        run("sub billing --exit").ok();
        empty.retain(|query| {
            let found = prometheus.ask("query", query).map(|data| data["result"].as_array().unwrap().len());
            found.unwrap_or_default() == 0
        });
        if number > 40 {
            panic!("no data for {empty:#?}\n{}", fs::read_to_string(directory.path().join("log")).unwrap());
        }
        empty.is_empty().then_some(())
    });
}
