//! Schedules after downtime and with a wrong clock, and the states of messages through restarts.

use std::time::Duration;

use quorate_client::{
    Client, DeadLetterPolicy, Message, MessageState, MessageStatus, Missed, Reason, ScheduleSpec, SubscriptionSpec,
    Timing, TopicSpec,
};
use tokio::time::{Instant, sleep};

use crate::scenario::{SECOND, Scenario, simulate};

impl Scenario {
    async fn schedule(&self, name: &str, missed: Missed) {
        let spec = ScheduleSpec::new(name, "ticks", Timing::Every(10 * SECOND)).missed(missed);
        self.client.schedules().put(&spec).await.unwrap();
    }

    /// The seconds between the planned times of a schedule's messages.
    async fn gaps(&self, name: &str) -> Vec<u64> {
        let messages = self.read("ticks").await;
        let own = messages.iter().filter(|it| it.attribute("quorate.schedule") == Some(name));
        let times =
            own.map(|it| it.attribute("quorate.planned_time").unwrap().parse::<prost_types::Timestamp>().unwrap());
        Vec::from_iter(times).windows(2).map(|pair| u64::try_from(pair[1].seconds - pair[0].seconds).unwrap()).collect()
    }
}

#[test]
fn after_downtime_each_policy_publishes_its_occurrences_and_counts_the_others() {
    simulate(5, |scenario| async move {
        scenario.client.topics().create(TopicSpec::named("ticks")).await.unwrap();
        let policies = [("latest", Missed::Latest), ("five", Missed::All(5)), ("all", Missed::All(100))];
        for (name, missed) in policies {
            scenario.schedule(name, missed).await;
        }
        sleep(15 * SECOND).await;
        scenario.world(|world| (1..=3).for_each(|node| world.kill(node))).await;
        sleep(200 * SECOND).await;
        scenario.world(|world| (1..=3).for_each(|node| world.start(node))).await;
        sleep(30 * SECOND).await;
        let mut missed = Vec::new();
        for (name, _) in policies {
            let status = scenario.client.schedules().pause(name).await.unwrap().status.unwrap();
            let gaps = scenario.gaps(name).await;
            assert_eq!(status.published, gaps.len() as u64 + 1, "{name}");
            assert_eq!(status.missed, gaps.iter().map(|gap| gap / 10 - 1).sum::<u64>(), "{name}");
            missed.push(status.missed);
        }
        assert!(missed[0] >= 19 && missed[1..] == [missed[0] - 4, 0], "{missed:?}");
    });
}

#[test]
fn a_leader_whose_clock_is_days_ahead_or_behind_keeps_to_the_schedule() {
    simulate(5, |scenario| async move {
        scenario.client.topics().create(TopicSpec::named("ticks")).await.unwrap();
        scenario.schedule("tick", Missed::Latest).await;
        for off_s in [864_000, -864_000, 0] {
            let leader = scenario.leader("ticks").await;
            scenario
                .world(move |world| (1..=3).for_each(|it| world.set_clock(it, off_s * i64::from(it == leader))))
                .await;
            sleep(29 * SECOND).await;
        }
        let gaps = scenario.gaps("tick").await;
        assert!((7..=9).contains(&gaps.len()) && gaps.iter().all(|gap| *gap == 10), "{gaps:?}");
    });
}

#[test]
fn a_schedule_is_a_finding_after_all_clocks_were_days_ahead() {
    simulate(5, |scenario| async move {
        scenario.client.topics().create(TopicSpec::named("ticks")).await.unwrap();
        scenario.schedule("tick", Missed::Latest).await;
        for off_s in [864_000, 0] {
            scenario.world(move |world| (1..=3).for_each(|node| world.set_clock(node, off_s))).await;
            sleep(60 * SECOND).await;
        }
        assert_eq!(scenario.findings("a clock was wrong").await.len(), 1);
    });
}

#[test]
fn a_schedule_that_is_created_again_starts_anew() {
    simulate(5, |scenario| async move {
        scenario.client.topics().create(TopicSpec::named("ticks")).await.unwrap();
        for _ in 0..2 {
            scenario.schedule("tick", Missed::All(100)).await;
            sleep(20 * SECOND + SECOND / 2).await;
            let status = scenario.client.schedules().get("tick").await.unwrap().status.unwrap();
            assert!((2..=3).contains(&status.published) && status.missed == 0, "{status:?}");
            scenario.client.schedules().delete("tick").await.unwrap();
            sleep(25 * SECOND).await;
        }
        assert_eq!(scenario.gaps("tick").await.iter().filter(|gap| **gap != 10).count(), 1);
    });
}

/// Creates the topic `jobs` with the subscription `work`, whose dead letters go to the topic `dead`.
async fn create_jobs_with_dead_letters(client: &Client) {
    for topic in ["jobs", "dead"] {
        client.topics().create(TopicSpec::named(topic)).await.unwrap();
    }
    let dead_letter_policy = Some(DeadLetterPolicy { topic: "dead".to_owned(), max_delivery_attempts: Some(5) });
    let spec = SubscriptionSpec { dead_letter_policy, ..SubscriptionSpec::named("work", "jobs") };
    client.subscriptions().create(spec).await.unwrap();
}

/// The status of each of these messages in the subscription `work`.
async fn statuses(client: &Client, ids: &[String]) -> Vec<MessageStatus> {
    let messages = client.messages();
    let mut all = Vec::new();
    for id in ids {
        all.push(messages.status("work", id).await.unwrap());
    }
    all
}

/// Deletes the subscription `work` during a wait for the message `id`, and checks that the wait soon fails.
async fn assert_that_deletion_ends_a_wait(client: &Client, id: &str) {
    let messages = client.messages();
    let began = Instant::now();
    let (ended, ()) = tokio::join!(messages.wait("work", id, 3_600 * SECOND), async {
        sleep(SECOND).await;
        client.subscriptions().delete("work").await.unwrap();
    });
    assert!(ended.unwrap_err().is(Reason::SubscriptionNotFound) && began.elapsed() < 5 * SECOND);
}

#[test]
fn each_state_of_a_message_outlasts_a_restart_of_all_nodes() {
    use MessageState::{Cancelled, Dead, Done, Expired, Retrying, Running, Scheduled, Waiting};
    simulate(5, |scenario| async move {
        let client = &scenario.client;
        let hour = Duration::from_secs(3_600);
        create_jobs_with_dead_letters(client).await;
        let publisher = client.publisher("jobs").build().await.unwrap();
        let messages = client.messages();
        let publish = async |message: Message| publisher.publish(message).await.unwrap().message_id.to_string();
        let mut ids = Vec::new();
        for message in [Message::new("a").expire_after(SECOND), Message::new("b").deliver_after(hour)] {
            ids.push(publish(message).await);
        }
        for data in ["cancelled", "done", "dead", "retrying"] {
            ids.push(publish(Message::new(data)).await);
        }
        assert!(messages.cancel("work", &ids[2]).await.unwrap().cancelled);
        sleep(2 * SECOND).await;

        let mut subscriber = client.subscriber("work").build().await.unwrap();
        let [done, dead, retrying] = <[_; 3]>::try_from(subscriber.fetch(3, 5 * SECOND).await.unwrap()).unwrap();
        let late = messages.cancel("work", &ids[3]).await.unwrap();
        assert_eq!((late.cancelled, late.status.state, late.status.attempts), (false, Running, 1));
        let began = Instant::now();
        let (ended, _) = tokio::join!(messages.wait("work", &ids[3], hour), async {
            sleep(SECOND).await;
            done.ack().await.unwrap()
        });
        assert!(ended.unwrap().state == Done && began.elapsed() < 2 * SECOND);
        dead.dead_letter("malformed").await.unwrap();
        retrying.nack_after(hour, "down").await.unwrap();
        subscriber.close(5 * SECOND).await;
        ids.push(publish(Message::new("waiting")).await);

        let expected = [Expired, Scheduled, Cancelled, Done, Dead, Retrying, Waiting];
        for _ in 0..2 {
            let all = statuses(client, &ids).await;
            assert_eq!(Vec::from_iter(all.iter().map(|it| it.state)), expected);
            assert_eq!([&all[4].last_error, &all[5].last_error], ["malformed", "down"]);
            assert!(all[1].next_time.is_some() && all[5].next_time.is_some());
            scenario.restart_all().await;
        }
        for index in [1, 5, 6] {
            assert!(messages.cancel("work", &ids[index]).await.unwrap().cancelled, "{:?}", expected[index]);
        }
        sleep(2 * SECOND).await;
        let numbers = client.subscriptions().get("work").await.unwrap().numbers();
        assert_eq!((numbers.backlog_messages, numbers.acknowledged_total), (0, 1), "{numbers:?}");

        let id = publish(Message::new("last")).await;
        assert_that_deletion_ends_a_wait(client, &id).await;
    });
}

#[test]
fn many_waits_leave_room_for_other_calls_and_learn_of_an_end_within_a_second() {
    simulate(5, |scenario| async move {
        let client = &scenario.client;
        let hour = Duration::from_secs(3_600);
        client.topics().create(TopicSpec::named("jobs")).await.unwrap();
        client.subscriptions().create(SubscriptionSpec::named("work", "jobs")).await.unwrap();
        let publisher = client.publisher("jobs").build().await.unwrap();
        let mut ids = Vec::new();
        for message in [Message::new("due"), Message::new("delayed").deliver_after(hour)] {
            ids.push(publisher.publish(message).await.unwrap().message_id.to_string());
        }

        // A connection allows only 1,024 calls.
        let messages = client.messages();
        let waits = (0..1_200).map(|index| messages.wait("work", &ids[index % 2], hour));
        let (ends, cancelled_at) = tokio::join!(futures::future::join_all(waits), async {
            let timed_out = messages.wait("work", &ids[0], 10 * SECOND).await.unwrap();
            assert_eq!(timed_out.state, MessageState::Waiting);
            for id in &ids {
                assert!(messages.cancel("work", id).await.unwrap().cancelled);
            }
            Instant::now()
        });

        assert!(cancelled_at.elapsed() < SECOND, "{:?}", cancelled_at.elapsed());
        assert!(ends.into_iter().all(|end| end.unwrap().state == MessageState::Cancelled));
    });
}
