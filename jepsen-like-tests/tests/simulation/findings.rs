//! Provokes rules on simulated nodes, follows their remedies, and sees the findings go.

use futures::future::try_join_all;
use quorate_client::{
    CircuitBreaker, DeadLetterPolicy, Delivery, GroupPosition, Hold, Message, Quota, Retention, Start, Subscriber,
    SubscriptionSpec, SubscriptionUpdate, TopicSpec, TopicUpdate,
};
use quorate_jepsen::world::{Order, World};
use quorate_model::diagnosis::Rule;
use tokio::time::sleep;

use super::scenario::{SECOND, Scenario, jobs, simulate};

impl Scenario {
    /// Waits until a rule has a finding with these texts in its cause and remedy; without a remedy, until it has none.
    async fn wait_for(&self, rule: Rule, about: &str, remedy: Option<&str>) {
        for _ in 0..50 {
            let found = self.findings(about).await.into_iter().find(|it| it.kind == rule.info().kind);
            match (found, remedy) {
                (Some(found), Some(remedy)) => return assert!(found.remedy.contains(remedy), "{found:?}"),
                (None, None) => return,
                _ => sleep(2 * SECOND).await,
            }
        }
        panic!("{rule:?} about {about}, {remedy:?}: {:#?}", self.findings("").await);
    }

    async fn sees(&self, rule: Rule, about: &str, remedy: &str) {
        self.wait_for(rule, about, Some(remedy)).await;
    }

    async fn gone(&self, rule: Rule, about: &str) {
        self.wait_for(rule, about, None).await;
    }

    async fn filled(&self, name: &str, count: usize) {
        self.queue(name, Retention::default()).await;
        self.publish(name, jobs(count)).await;
    }

    /// Consumes the rest of a queue. Each of its messages must have been acknowledged once, and the finding must go.
    async fn finish(&self, rule: Rule, name: &str) {
        let numbers = async || self.client.subscriptions().get(name).await.unwrap().numbers();
        let offsets = self.consume(name, numbers().await.backlog_messages as usize).await;
        assert!(offsets.is_sorted_by(|one, next| one < next), "{name} has repeated messages");
        let published = self.client.topics().get(name).await.unwrap().partition_status[0].end_offset;
        let numbers = numbers().await;
        assert_eq!((numbers.acknowledged_total, numbers.backlog_messages, numbers.lost_total), (published, 0, 0));
        self.gone(rule, name).await;
    }

    async fn take(&self, name: &str, count: usize) -> (Subscriber, Vec<Delivery>) {
        let subscriber = self.client.subscriber(name).outstanding_messages(count as u32).build();
        let mut subscriber = subscriber.await.unwrap();
        let mut taken = Vec::new();
        while taken.len() < count {
            taken.extend(subscriber.fetch(count - taken.len(), SECOND).await.unwrap());
        }
        (subscriber, taken)
    }

    /// Fails so many messages, and stays connected.
    async fn fail(&self, name: &str, count: usize) -> Subscriber {
        let (subscriber, taken) = self.take(name, count).await;
        try_join_all(taken.into_iter().map(|it| it.nack_after(30 * SECOND, "down"))).await.unwrap();
        subscriber
    }

    /// Adds subscriptions, which take their shares of the partition's limits. Up to ten lend nothing.
    async fn crowd(&self, topic: &str, count: u32) {
        let add = async |number| {
            let name = format!("idle-{number}");
            self.client.subscriptions().create(SubscriptionSpec::named(&name, topic)).await?;
            self.client.subscriptions().seek(name, Start::Latest).await
        };
        try_join_all((0..count).map(add)).await.unwrap();
    }

    async fn send_dead_letters(&self, name: &str, replicas: u32) {
        let spec = TopicSpec { replication_factor: Some(replicas), ..TopicSpec::named("dead") };
        self.client.topics().create(spec).await.unwrap();
        let policy = DeadLetterPolicy { topic: "dead".to_owned(), max_delivery_attempts: Some(1) };
        let update = SubscriptionUpdate { dead_letter_policy: Some(Some(policy)), ..Default::default() };
        self.client.subscriptions().update(name, update).await.unwrap();
    }

    async fn keep_forever(&self, topic: &str) {
        let update = TopicUpdate { retention: Some(Retention::default()), ..TopicUpdate::default() };
        self.client.topics().update(topic, update).await.unwrap();
    }
}

#[test]
fn backlogs_are_explained_and_their_remedies_work() {
    simulate(10, |it| async move {
        let subscriptions = || it.client.subscriptions();
        it.filled("unattended", 20).await;
        it.sees(Rule::NoSubscriber, "unattended", "start one").await;
        it.finish(Rule::NoSubscriber, "unattended").await;

        it.filled("halted", 20).await;
        subscriptions().pause("halted").await.unwrap();
        it.sees(Rule::Paused, "halted", "subscription resume halted").await;
        subscriptions().resume("halted").await.unwrap();
        it.finish(Rule::Paused, "halted").await;

        it.filled("hanging", 20).await;
        let (subscriber, taken) = it.take("hanging", 5).await;
        it.sees(Rule::SlowSubscribers, "hanging", "handler that hangs").await;
        Delivery::ack_all(taken).await.unwrap();
        subscriber.close(SECOND).await;
        it.finish(Rule::SlowSubscribers, "hanging").await;

        it.filled("failing", 20).await;
        let subscriber = it.fail("failing", 20).await;
        it.sees(Rule::Retrying, "failing", "shows the error").await;
        subscriber.close(SECOND).await;
        it.finish(Rule::Retrying, "failing").await;

        it.filled("guarded", 30).await;
        let guarded = subscriptions().with_circuit_breaker(Some(CircuitBreaker::default()));
        guarded.update("guarded", Default::default()).await.unwrap();
        it.fail("guarded", 30).await.close(SECOND).await;
        it.sees(Rule::BreakerOpen, "guarded", "repair").await;
        it.finish(Rule::BreakerOpen, "guarded").await;

        it.filled("paced", 500).await;
        subscriptions().with_max_deliveries_per_second(Some(1)).update("paced", Default::default()).await.unwrap();
        tokio::join!(it.finish(Rule::RateLimited, "paced"), async {
            it.sees(Rule::RateLimited, "paced", "raise --max-deliveries-per-second").await;
            subscriptions().with_max_deliveries_per_second(None).update("paced", Default::default()).await.unwrap();
        });

        it.queue("metered", Retention::default()).await;
        it.publish("metered", vec![Message::new(vec![0; 10_000]); 100]).await;
        let limit = async |bytes| {
            let mut quota = Quota::default();
            quota.out_bytes_per_second = Some(bytes);
            it.client.access().set_quota("metered", quota).await.unwrap();
        };
        limit(10_000).await;
        tokio::join!(it.finish(Rule::QuotaLimit, "metered"), async {
            it.sees(Rule::QuotaLimit, "metered", "quota ls").await;
            limit(0).await;
        });
    });
}

#[test]
fn the_limit_of_unsettled_messages_is_named() {
    simulate(10, |it| async move {
        it.filled("tasks", 4_400).await;
        it.crowd("tasks", 10).await;
        let subscriber = it.fail("tasks", 3_636).await;
        it.sees(Rule::UnsettledLimit, "limit of 3636 messages", "fix the failing messages").await;
        subscriber.close(SECOND).await;
        it.finish(Rule::UnsettledLimit, "tasks").await;
    });
}

#[test]
fn the_limit_of_gaps_is_named() {
    simulate(10, |it| async move {
        it.client.topics().create(TopicSpec::named("tasks")).await.unwrap();
        let spec = SubscriptionSpec { ordered: true, ..SubscriptionSpec::named("tasks", "tasks") };
        it.client.subscriptions().create(spec).await.unwrap();
        let pair = || [Message::new("").ordering_key("stuck"), Message::new("")];
        it.publish("tasks", (0..6_000).flat_map(|_| pair()).collect()).await;
        it.crowd("tasks", 10).await;
        it.fail("tasks", 1).await.close(SECOND).await;
        tokio::join!(it.finish(Rule::GapLimit, "tasks"), it.sees(Rule::GapLimit, "limit of 5454", "fix the failing"));
    });
}

#[test]
fn dead_letters_and_their_limit_are_named_and_no_advice_touches_the_redrive() {
    simulate(10, |it| async move {
        it.filled("tasks", 12).await;
        it.crowd("tasks", 99).await;
        it.send_dead_letters("tasks", 1).await;
        let node = it.leader("dead").await;
        it.world(move |world| world.kill(node)).await;
        it.sees(Rule::NoLeader, "dead/0", "bring back").await;
        let mut transaction = it.client.transaction();
        transaction.publish("tasks", Message::new("held"));
        let held = transaction.hold(Hold::default()).await.unwrap();
        let subscriber = it.fail("tasks", 12).await;
        it.sees(Rule::DeadLetterLimit, "limit of 10 dead letters", "a leader").await;
        subscriber.close(SECOND).await;
        it.sees(Rule::NodeDown, "doesn't answer", "start it").await;
        it.world(move |world| world.start(node)).await;
        for rule in [Rule::NodeDown, Rule::NoLeader, Rule::DeadLetterLimit] {
            it.gone(rule, "").await;
        }
        it.sees(Rule::Undecided, "tasks", "transaction publish").await;
        held.publish().await.unwrap();
        it.gone(Rule::Undecided, "").await;

        it.sees(Rule::DeadLetters, "10 dead letters in dead", "subscription redrive").await;
        it.client.subscriptions().redrive("tasks").step(4).await.unwrap();
        it.sees(Rule::DeadLetters, "6 dead letters in dead", "subscription redrive").await;
        assert_eq!(it.findings("quorate.redrive").await, []);
        assert_eq!(it.client.subscriptions().redrive("tasks").run().await.unwrap().redriven, 6);
        it.gone(Rule::DeadLetters, "").await;
        it.finish(Rule::DeadLetterLimit, "tasks").await;
    });
}

#[test]
fn a_longer_retention_prevents_an_expected_loss_and_ends_a_present_one() {
    simulate(10, |it| async move {
        it.queue("saved", Retention { age: Some(90 * SECOND), ..Retention::default() }).await;
        it.publish("saved", jobs(50)).await;
        it.sees(Rule::LossExpected, "saved", "topic update saved").await;
        it.keep_forever("saved").await;
        it.gone(Rule::LossExpected, "saved").await;

        it.queue("short", Retention { age: Some(5 * SECOND), ..Retention::default() }).await;
        it.publish("short", jobs(50)).await;
        it.sees(Rule::MessagesLost, "short has lost 50 messages", "topic update short").await;
        let leader = it.leader("short").await;
        it.world(move |world| world.kill(leader)).await;
        sleep(40 * SECOND).await;
        it.sees(Rule::MessagesLost, "short has lost 50 messages", "topic update short").await;
        it.keep_forever("short").await;
        it.gone(Rule::MessagesLost, "short").await;
        it.finish(Rule::LossExpected, "saved").await;
    });
}

#[test]
fn a_group_is_reported_until_it_has_caught_up() {
    simulate(10, |it| async move {
        it.filled("orders", 100).await;
        let commit = async |offset| {
            let position = GroupPosition::topic("orders", Start::Offset(offset));
            it.client.consumer_groups().seek("a; b", &[position]).await.unwrap();
        };
        commit(0).await;
        it.sees(Rule::GroupWithoutMembers, "a lag of 100 in orders", "`quorate group delete NAME`").await;
        commit(60).await;
        it.sees(Rule::GroupWithoutMembers, "a lag of 40 in orders", "start its consumers").await;
        commit(100).await;
        assert_eq!(it.findings("consumer group").await, []);
    });
}

#[test]
fn faults_of_nodes_and_topics_are_reported_until_they_are_mended() {
    simulate(10, |it| async move {
        let topics = it.client.topics();
        topics.create(TopicSpec { replication_factor: Some(2), ..TopicSpec::named("pair") }).await.unwrap();
        it.sees(Rule::TwoReplicas, "pair", "--replication-factor 3").await;
        topics.update("pair", TopicUpdate { replication_factor: Some(3), ..TopicUpdate::default() }).await.unwrap();
        it.gone(Rule::TwoReplicas, "").await;

        it.world(|world| world.set_clock(2, 60)).await;
        it.sees(Rule::ClockOffset, "node 2", "time synchronisation").await;
        it.world(|world| world.set_clock(2, 0)).await;
        it.gone(Rule::ClockOffset, "").await;

        it.filled("jobs", 1).await;
        let follower = it.leader("jobs").await % 3 + 1;
        it.world(move |world| assert!(world.execute(&Order::HangDisk(follower)).unwrap())).await;
        it.publish("jobs", jobs(10)).await;
        it.sees(Rule::DiskStalled, &format!("node {follower}"), "check that disk").await;
        it.world(move |world| assert!(world.execute(&Order::HealDisk(follower)).unwrap())).await;
        it.gone(Rule::DiskStalled, "").await;

        it.world(|world| (1..=3).for_each(|node| world.slow_syncs(node, 600))).await;
        for _ in 0..5 {
            it.publish("jobs", jobs(1)).await;
        }
        it.sees(Rule::SlowQuorum, "", "disk").await;
        it.world(|world| (1..=3).for_each(|node| world.slow_syncs(node, 0))).await;
        it.gone(Rule::SlowQuorum, "").await;
        it.finish(Rule::NoSubscriber, "jobs").await;

        topics.create(TopicSpec { partitions: Some(4), ..TopicSpec::named("skewed") }).await.unwrap();
        sleep(65 * SECOND).await;
        it.publish("skewed", vec![Message::new("").ordering_key("one"); 1_000]).await;
        it.sees(Rule::HotPartition, "skewed", "more distinct values").await;
        it.publish("skewed", (0..1_000).map(|key| Message::new("").ordering_key(key.to_string())).collect()).await;
        it.gone(Rule::HotPartition, "").await;
    });
}

#[test]
fn omitted_series_are_reported_and_a_backlog_keeps_its_own() {
    simulate(10, |it| async move {
        let topics = it.client.topics();
        let subscriptions = it.client.subscriptions();
        topics.create(TopicSpec { partitions: Some(48), ..TopicSpec::named("wide") }).await.unwrap();
        let specs = (0..160).map(|number| SubscriptionSpec::named(format!("unused-{number}"), "wide"));
        try_join_all(specs.map(|spec| subscriptions.create(spec))).await.unwrap();
        it.filled("newest", 7).await;
        sleep(11 * SECOND).await;
        let leader = it.leader("newest").await;
        it.sees(Rule::SeriesOmitted, &format!("node {leader}"), "delete unused").await;
        let metrics = it.client.cluster().metrics(quorate_client::NodeId::new(leader)).await.unwrap().text;
        assert!(metrics.contains(r#"backlog_messages{partition="0",subscription="newest",topic="newest"} 7"#));
        topics.delete("wide").await.unwrap();
        it.gone(Rule::SeriesOmitted, "").await;
    });
}
