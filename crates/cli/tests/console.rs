//! The console in a real browser, on a screen 400 pixels wide and with the keyboard alone.

#![allow(clippy::unwrap_used)]

use std::fs;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::support::{Cluster, Running, User, eventually};
use browser::{Browser, ENTER, TAB};

mod backlogs;
mod browser;
mod forms;
mod groups;
mod last_runs;
mod message_states;
mod messages;
mod payloads;
mod remedies;
mod schedules;
mod schemas;
mod sign_in;
mod stores;
mod subscriptions;
mod topics;

const HOSTILE: &str = "<img src=x onerror=\"document.title='broken'\">";

const ONE_BANNER: &str = "[...document.querySelectorAll('.notice')].filter((it) => it.offsetHeight).length === 1";

fn post(cluster: &Cluster, path: &str, body: &Value) -> Value {
    crate::http::post(&cluster.node(1).client, path, body)
}

/// A topic or a schema, as the HTTP API returns it.
fn get(cluster: &Cluster, kind: &str, name: &str) -> Value {
    crate::http::curl(&cluster.node(1).client, &format!("{kind}s/{name}"), &[])[kind].take()
}

/// Creates the key `name` with a role on a pattern, and opens a page as that caller.
fn open_as(cluster: &Cluster, name: &str, role: &str, pattern: &str, page: &str) -> Browser {
    let file = cluster.user().home().join(format!("{name}.key"));
    cluster
        .run(&["access", "key", "create", name, "--role", role, "--on", pattern, "--file", file.to_str().unwrap()])
        .ok();
    let browser = Browser::open(&cluster.node(1).client, page);
    browser.fill(&[("secret", fs::read_to_string(file).unwrap().trim())]);
    browser.press("Sign in");
    browser
}

#[test]
fn a_dead_node_is_shown_as_one_finding_however_many_partitions_it_has() {
    let cluster = Cluster::start(3);
    let browser = Browser::open(&cluster.node(1).client, "");
    browser.wait_for("All 3 nodes are up");
    browser.wait_until("document.querySelectorAll('.chart canvas').length === 3");

    // The first Tab on a page reaches its actions, and a dialog focuses its first field.
    browser.visit("topics");
    browser.wait_for("There are no topics yet");
    browser.type_keys(&format!("{TAB}{ENTER}"));
    browser.wait_until("document.activeElement.name === 'name'");
    browser.type_keys(&format!("books{TAB}{TAB}12{ENTER}"));
    browser.wait_for("12 partitions · 3 replicas");
    cluster.wait_healthy();

    cluster.line("dev kill 3").ok();
    browser.visit("");
    browser.wait_for(&format!("Node 3 at {} doesn't answer", cluster.node(3).client));
    browser.wait_until("document.querySelector('.findings').textContent.match(/Node 3 at|books/g).length === 1");
    browser.wait_for("The charts lack the partitions that node 3 led");
    browser.visit("topics/books/partitions");
    browser.wait_for("3 out of sync");
    browser.visit("nodes");
    browser.wait_for("books/11");
    browser.press("node 1");
    browser.fill(&[("q", "cluster.name")]);
    browser.wait_for_column(2, &["dev"]);

    // Without a quorum, the last node still serves the overview. Findings of the same kind are collapsed into one line.
    cluster.line("dev kill 2").ok();
    browser.visit("");
    browser.wait_for("No leader for the metadata, books/0");
    browser.wait_for("1 more of this kindNode 3 at");

    // When the node that served the page dies, the page links to the consoles of the other nodes.
    cluster.line("dev kill 1").ok();
    browser.wait_for("Every node serves the console: node 2 node 3");
    browser.visit("transactions");
    browser.wait_until("document.querySelectorAll('[role=alert]').length === 2");
    browser.wait_until(ONE_BANNER);
    browser.assert_intact();
}

#[test]
fn a_closed_cluster_shows_each_caller_what_it_may_see() {
    let cluster = Cluster::start_with(1, &["--secure"]);
    cluster.line("topic create shop.orders").ok();
    cluster.line("topic create bank.transfers").ok();
    cluster.line("subscription create shop.workers --topic shop.orders").ok();
    cluster.line("pub shop.orders one two").ok();
    let admin = cluster.admin_key_file();

    // A bookmark leads to its page after signing in.
    let browser = Browser::open(&cluster.node(1).client, "access/keys");
    browser.fill(&[("secret", "qk_wrong")]);
    browser.press("Sign in");
    browser.wait_for("quorate explain UNAUTHENTICATED");
    browser.wait_for("Sign in with the whole key or token");
    browser.fill(&[("secret", fs::read_to_string(admin).unwrap().trim())]);
    browser.press("Sign in");
    browser.wait_for("Signed in as key:admin");

    let secret = set_up_the_shop_key(&browser);

    browser.press("Menu");
    browser.press("Sign out");
    browser.fill(&[("secret", secret.as_str().unwrap())]);
    browser.press("Sign in");
    browser.wait_for("needs the role auditor");
    let pages = [
        ("", "1 topic · 1 subscription"),
        ("topics", "shop.orders"),
        ("topics/shop.orders", "Read 2 of 2 messages"),
        ("subscriptions/shop.workers", "2 messages wait"),
        ("flow", "backlog 2"),
        ("transactions", "No transaction is pending"),
        ("access", "shop.*"),
    ];
    for (page, text) in pages {
        browser.visit(page);
        browser.wait_for(text);
        let leaks = "[/bank|Nodes|Audit log/.test(document.body.textContent), document.querySelector('[role=alert]')]";
        assert_eq!(browser.evaluate(leaks), json!([false, null]), "{page}");
    }

    browser.visit("topics/shop.orders");
    browser.wait_until("(document.querySelector('td a').click(), true)");
    browser.wait_for("Publisherkey:admin");

    cluster.line("access key revoke shop").ok();
    browser.wait_for("Sign in to Quorate");
    browser.assert_intact();
}

/// As the administrator, creates the key `shop` with a grant and a quota. Returns the key's secret.
fn set_up_the_shop_key(browser: &Browser) -> Value {
    browser.submit("Create key", &[("name", "shop")], "Create");
    browser.wait_for("Copy the secret now");
    let secret = browser.evaluate("document.querySelector('.secret').textContent");
    browser.press("Close");
    browser.wait_for_column(1, &["admin", "shop"]);
    browser.visit("access/grants");
    browser.submit("Grant a role", &[("caller", "key:shop"), ("role", "owner"), ("pattern", "shop.*")], "Grant");
    browser.wait_for_column(2, &["admin", "owner"]);
    browser.visit("access/quotas");
    browser.submit("Set a quota", &[("scope", "shop.*"), ("topics", "5")], "Save");
    browser.wait_for("1 of 5");
    browser.visit("access/refusals");
    browser.wait_for("unknown key");
    browser.visit("audit?q=key:shop");
    browser.wait_for("access.grant");
    secret
}

#[test]
fn the_demo_has_traffic_dead_letters_and_a_stuck_saga_that_can_be_skipped() {
    let user = User::new();
    let mut demo = Running(user.command(&["dev", "--nodes", "1", "--ephemeral", "--demo"]).spawn().unwrap());
    let saga = || user.run(&["saga", "get", "demo", "checkout-1", "-o", "json"]);
    let address = eventually("the cluster runs", || {
        let nodes = user.run(&["dev", "status", "-o", "json"]).objects();
        Some(nodes.first()?["client"].as_str()?.to_owned())
    });
    eventually("the demo runs", || {
        (user.run(&["--server", &address, "topic", "get", "hello"]).code == Some(0)).then_some(())
    });
    let browser = Browser::open(&address, "");
    browser.wait_until(r#"document.querySelector('.finding a[href$="/dead-letters/demo.orders.dead"]')"#);
    browser.wait_until("/^[1-9]/.test(document.querySelector('.series b').textContent)");
    // The node keeps the history of the charts, so a reloaded page has it from its first request.
    browser.reload();
    browser.wait_until("/^[1-9]/.test(document.querySelector('.series b').textContent)");
    browser.wait_until("performance.getEntriesByType('resource').some((it) => it.name.endsWith('period=3600s'))");
    browser.wait_until("/p99 \\d/.test(document.querySelector('.charts').textContent)");
    browser.visit("schemas");
    browser.wait_for_column(3, &["demo.stock"]);
    browser.press("demo.stock");
    browser.wait_for_column(1, &["espresso beans", "filter paper", "green tea", "grinder", "teapot"]);
    browser.visit("schedules");
    browser.wait_for_column(4, &["30 2 * * * in Europe/Berlin", "every 30s"]);
    browser.visit("flow?q=reviews");
    browser.wait_for("route · backlog");
    browser.wait_until("document.querySelector('.edge.active') && document.querySelector('.edge.dead')");

    browser.visit("");
    browser.wait_until(r#"(document.querySelector('.finding a[href$="status=stuck"]').click(), true)"#);
    browser.wait_for_column(1, &["checkout-1"]);
    browser.press("checkout-1");
    browser.wait_for("undo:refund fails: the bank rejected the refund");
    let before = saga().ok().object();
    browser.submit("Retry", &[("reason", HOSTILE)], "Retry");
    browser.wait_for(&format!("retried undo:refund: {HOSTILE}"));
    browser.submit("Skip", &[("reason", "refunded by hand")], "Skip");
    browser.wait_for("compensation skipped");
    browser.assert_intact();

    // A worker continues from the skipped step. The saga's 64-bit order id is unchanged.
    let after = eventually("the saga ends", || Some(saga().ok().object()).filter(|it| it["status"] == "compensated"));
    assert!(before["input"]["order_id"].as_u64().unwrap() > 1 << 53);
    assert_eq!(after["input"], before["input"]);
    assert_eq!(after["interventions"][1]["reason"], "refunded by hand");

    kill(Pid::from_raw(i32::try_from(demo.0.id()).unwrap()), Signal::SIGINT).unwrap();
    assert!(eventually("the demo stops", || demo.0.try_wait().unwrap()).success());
}
