//! Settings that a node doesn't know. `fake_cluster/reflection.rs` lists them.
#![allow(clippy::unwrap_used)]

use quorate_client::{Reason, Retention, TopicSpec};

use crate::fake_cluster::FakeCluster;

#[tokio::test(start_paused = true)]
async fn a_setting_that_the_node_would_ignore_fails_and_creates_nothing() {
    let cluster = FakeCluster::start(1, 1);
    let client = cluster.client(&[1]);
    let limited = Some(Retention { messages: Some(100), ..Retention::default() });
    for (topics, retention, field) in
        [(client.topics().with_queue(true), None, "queue"), (client.topics(), limited, "messages")]
    {
        let error = topics.create_if_missing(TopicSpec { retention, ..TopicSpec::named("jobs") }).await.unwrap_err();
        assert!(error.is(Reason::NotYetSupported) && error.metadata()["field"] == field, "{error}");
    }
    assert!(client.topics().get("jobs").await.unwrap_err().is(Reason::TopicNotFound));
}

#[tokio::test(start_paused = true)]
async fn an_older_node_creates_a_topic_whose_unknown_settings_only_ask_for_defaults() {
    let cluster = FakeCluster::start(1, 1);
    let topics = cluster.client(&[1]).topics().with_queue(false).with_default_limit("age");
    let labels = [("team".to_owned(), "billing".to_owned())].into();
    topics.create(TopicSpec { labels, ..TopicSpec::named("jobs") }).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_older_node_cannot_finish_an_upgrade() {
    let cluster = FakeCluster::start(1, 1);
    assert!(cluster.client(&[1]).cluster().finish_upgrade().await.unwrap_err().is(Reason::NotYetSupported));
}
