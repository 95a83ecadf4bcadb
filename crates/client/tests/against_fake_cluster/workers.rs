//! Leases, crashes and redeliveries under `Subscriber::run`. The clock is paused, so a sleep ends only when all tasks
//! wait.
#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt as _;
use quorate_client::{DeadLetterPolicy, Delivery, HandlerError, Message, SubscriberBuilder, SubscriptionSpec};
use quorate_proto::v1::subscribe_request::Request;
use tokio::time::{sleep, timeout};

use crate::fake_cluster::{FakeCluster, TOPIC};

const SECOND: Duration = Duration::from_secs(1);

/// Publishes jobs that last these numbers of seconds. The ack deadline is 6 s, and a job has three attempts.
async fn queue(seconds: &[u32]) -> (FakeCluster, SubscriberBuilder) {
    queue_in_first_of(1, seconds).await
}

async fn queue_in_first_of(partitions: u32, seconds: &[u32]) -> (FakeCluster, SubscriberBuilder) {
    let cluster = FakeCluster::start(2, partitions);
    let client = cluster.client(&[1]);
    let spec = SubscriptionSpec {
        ack_deadline: Some(6 * SECOND),
        dead_letter_policy: Some(DeadLetterPolicy { topic: "dead".to_owned(), max_delivery_attempts: Some(3) }),
        ..SubscriptionSpec::named("work", TOPIC)
    };
    client.subscriptions().create(spec).await.unwrap();
    let publisher = client.publisher(TOPIC).build().await.unwrap();
    for job in seconds {
        publisher.publish(Message::new(job.to_string()).partition(0)).await.unwrap();
    }
    (cluster, client.subscriber("work"))
}

/// Runs jobs for 100 s. Returns their starts and ends, as `+OFFSET` and `-OFFSET`.
async fn work(builder: SubscriberBuilder, concurrency: usize) -> String {
    let events = Arc::new(Mutex::new(Vec::new()));
    let handler = |job: Delivery| {
        let events = Arc::clone(&events);
        async move {
            events.lock().unwrap().push(format!("+{}", job.message.offset));
            sleep(SECOND * str::from_utf8(&job.message.data).unwrap().parse().unwrap()).await;
            events.lock().unwrap().push(format!("-{}", job.message.offset));
            Ok::<_, String>(())
        }
    };
    let mut subscriber = builder.build().await.unwrap();
    timeout(100 * SECOND, subscriber.run(concurrency, handler)).await.unwrap_err();
    subscriber.close(SECOND).await.into_result().unwrap();
    events.lock().unwrap().join(" ")
}

fn extensions(cluster: &FakeCluster) -> usize {
    cluster.subscriber_requests().iter().filter(|request| matches!(request, Request::Extend(_))).count()
}

#[tokio::test(start_paused = true)]
async fn the_first_extension_comes_within_the_shortest_ack_deadline() {
    let (cluster, builder) = queue(&[1]).await;
    let mut subscriber = builder.build().await.unwrap();
    let _job = subscriber.next().await.unwrap().unwrap();
    sleep(SECOND / 2).await;
    assert_eq!(extensions(&cluster), 1);
}

#[tokio::test(start_paused = true)]
async fn the_time_that_a_message_is_only_prefetched_does_not_count_towards_extend_for() {
    let (cluster, builder) = queue(&[8, 8, 8, 8]).await;
    let worker = tokio::spawn(work(builder.extend_for(10 * SECOND), 1));
    sleep(25 * SECOND).await;
    let before_the_last_job = extensions(&cluster);
    assert_eq!(worker.await.unwrap(), "+0 -0 +1 -1 +2 -2 +3 -3");
    assert!(extensions(&cluster) > before_the_last_job);
}

#[tokio::test(start_paused = true)]
async fn an_application_that_takes_nothing_loses_its_prefetched_messages() {
    let (cluster, builder) = queue(&[1]).await;
    let mut subscriber = builder.extend_for(10 * SECOND).build().await.unwrap();
    sleep(20 * SECOND).await;
    let before = extensions(&cluster);
    sleep(20 * SECOND).await;
    assert_eq!(extensions(&cluster), before);
    assert!(timeout(SECOND, subscriber.next()).await.is_err(), "another worker may have it");
}

#[tokio::test(start_paused = true)]
async fn a_running_handler_is_not_called_again_for_the_redelivery_after_a_leader_change() {
    for concurrency in [1, 4] {
        let (cluster, builder) = queue(&[20]).await;
        let worker = tokio::spawn(work(builder, concurrency));
        sleep(5 * SECOND).await;
        cluster.kill(1);
        assert_eq!(worker.await.unwrap(), "+0 -0");
        assert!(cluster.subscriber_requests().iter().any(|request| matches!(request, Request::Ack(_))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_outlasts_extend_for_frees_its_slot_and_finishes() {
    let (cluster, builder) = queue(&[60, 1]).await;
    assert_eq!(work(builder.extend_for(10 * SECOND), 1).await, "+0 +1 -1 -0");
    assert_eq!((cluster.acknowledged(), cluster.failures()), (2, vec![]));
}

#[tokio::test(start_paused = true)]
async fn no_other_handler_runs_beside_that_of_a_message_that_may_have_crashed_a_worker() {
    let (cluster, builder) = queue(&[2, 2, 2, 3]).await;
    cluster.set_attempt(1, 2);
    assert_eq!(work(builder, 4).await, "+0 -0 +1 -1 +2 +3 -2 -3");
}

#[tokio::test(start_paused = true)]
async fn last_retries_after_an_error_run_alone_only_with_an_explicit_isolation_timeout() {
    for (isolation_timeout, expected) in [(None, "+0 +1 -0 -1"), (Some(30 * SECOND), "+0 -0 +1 -1")] {
        let (cluster, builder) = queue(&[2, 3]).await;
        (0..2).for_each(|offset| cluster.set_attempt(offset, 3));
        cluster.set_last_error("the database is away");
        let builder = isolation_timeout.into_iter().fold(builder, SubscriberBuilder::isolation_timeout);
        assert_eq!(work(builder, 2).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_crash_each_handler_starts_only_once_the_node_knows_its_delivery_is_taken() {
    let (cluster, builder) = queue(&[0; 4]).await;
    cluster.set_attempt(0, 2);
    let mut known = Vec::new();
    let handler = |_| {
        let taken = |request| if let Request::Credit(credit) = request { credit.taken } else { 0 };
        known.push((cluster.acknowledged(), cluster.subscriber_requests().into_iter().map(taken).max().unwrap()));
        async { Ok::<_, String>(()) }
    };
    timeout(SECOND, builder.build().await.unwrap().run(1, handler)).await.unwrap_err();
    assert_eq!(known, [(0, 1), (1, 2), (2, 3), (3, 4)]);
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_sends_its_consumer_name_to_the_node() {
    let (cluster, builder) = queue(&[]).await;
    work(builder.consumer_name("billing-1"), 1).await;
    assert!(matches!(&cluster.subscriber_requests()[0], Request::Open(open) if open.consumer_name == "billing-1"));
}

#[tokio::test(start_paused = true)]
async fn isolation_ends_at_its_timeout_and_can_be_turned_off() {
    for (seconds, expected) in [(5, "+0 +1 -1 -0"), (0, "+0 +1 -1 -0"), (30, "+0 -0 +1 -1")] {
        for suspect in [0, 1] {
            let (cluster, builder) = queue(&[20, 1]).await;
            cluster.set_attempt(suspect, 3);
            assert_eq!(work(builder.isolation_timeout(seconds * SECOND), 2).await, expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn closing_a_subscriber_costs_no_attempt_of_a_message_that_waits_to_run_alone() {
    let (cluster, builder) = queue(&[100, 1, 1]).await;
    cluster.set_attempt(1, 2);
    assert_eq!(work(builder.isolation_timeout(Duration::MAX), 2).await, "+0 -0");
    assert_eq!(cluster.failures(), []);
}

#[tokio::test(start_paused = true)]
async fn a_handler_timeout_fails_the_attempt() {
    let (cluster, builder) = queue(&[4, 2]).await;
    assert_eq!(work(builder.handler_timeout(3 * SECOND), 1).await, "+0 +1 -1");
    assert_eq!(cluster.failures()[0].error, "the handler was cancelled after 3s");
}

#[tokio::test(start_paused = true)]
async fn a_redelivery_is_released_for_a_second_call_if_its_handler_never_ends() {
    let (cluster, builder) = queue(&[0]).await;
    let mut subscriber = builder.extend_for(10 * SECOND).build().await.unwrap();
    let calls = Arc::new(AtomicU32::new(0));
    let handler = |_: Delivery| {
        let is_first = calls.fetch_add(1, Ordering::Relaxed) == 0;
        async move {
            if is_first {
                std::future::pending::<()>().await;
            }
            Ok::<_, String>(())
        }
    };
    let redelivery = async {
        sleep(20 * SECOND).await;
        cluster.kill(1);
    };
    let (ran, ()) = tokio::join!(timeout(200 * SECOND, subscriber.run(1, handler)), redelivery);
    ran.unwrap_err();
    assert_eq!((calls.load(Ordering::Relaxed), cluster.failures()), (1, vec![]));
    // The fake cluster doesn't deliver a released message again, so the test checks for the release, which is a nack.
    assert!(cluster.subscriber_requests().iter().any(|request| matches!(request, Request::Nack(_))));
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_manages_its_lease_is_not_cancelled() {
    for (extend_for, extension) in [(0, 1), (1, 60)] {
        let (cluster, builder) = queue(&[0]).await;
        let mut subscriber = builder.extend_for(extend_for * SECOND).build().await.unwrap();
        let handler = |job: Delivery| async move {
            job.extend(extension * SECOND).await?;
            sleep(50 * SECOND).await;
            job.ack().await.map(drop)
        };
        timeout(100 * SECOND, subscriber.run(1, handler)).await.unwrap_err();
        assert_eq!((cluster.acknowledged(), cluster.failures()), (1, vec![]));
    }
}

#[tokio::test(start_paused = true)]
async fn fetch_returns_what_is_ready_or_nothing_at_its_timeout() {
    let mut subscriber = queue(&[0; 5]).await.1.build().await.unwrap();
    assert_eq!(subscriber.fetch(0, SECOND).await.unwrap_err().reason(), "INVALID_SETTING");
    for (timeout, expected) in [(Duration::MAX, 3), (Duration::ZERO, 2), (SECOND, 0)] {
        assert_eq!(Delivery::ack_all(subscriber.fetch(3, timeout).await.unwrap()).await.unwrap().len(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn subscribers_and_repliers_wait_out_outages_at_their_start_and_later() {
    let (cluster, builder) = queue(&[]).await;
    let outage = async || {
        for node in [1, 2] {
            cluster.hide(node);
            cluster.disconnect(node);
        }
        sleep(200 * SECOND).await;
        cluster.show(1);
        sleep(10 * SECOND).await;
    };
    let replier = cluster.client(&[1]).replier("echo");
    tokio::spawn(async move { replier.run(|_| async { Ok::<_, String>("") }).await });
    tokio::spawn(async { builder.build().await?.run(1, |_| async { Ok::<_, String>(()) }).await });
    for round in 1..=2 {
        outage().await;
        cluster.client(&[1]).publisher(TOPIC).build().await.unwrap().publish(Message::new("0")).await.unwrap();
        sleep(SECOND).await;
        assert_eq!((cluster.acknowledged(), cluster.replies()), (round, round));
    }
}

#[tokio::test(start_paused = true)]
async fn later_messages_of_a_key_wait_for_its_running_handler_after_a_leader_change() {
    let (cluster, builder) = queue(&[20, 1, 1]).await;
    cluster.order_deliveries();
    let worker = tokio::spawn(work(builder, 4));
    sleep(5 * SECOND).await;
    cluster.kill(1);
    assert_eq!(worker.await.unwrap(), "+0 -0 +1 -1 +2 -2");
}

#[tokio::test(start_paused = true)]
async fn a_failed_handler_nacks_the_redelivery_of_its_message_only_if_that_has_the_same_attempt_number() {
    for (attempt, failures) in [(1, 1), (2, 0)] {
        let (cluster, builder) = queue(&[20]).await;
        let worker = tokio::spawn(work(builder.handler_timeout(10 * SECOND), 1));
        sleep(5 * SECOND).await;
        cluster.set_attempt(0, attempt);
        cluster.kill(1);
        assert_eq!((&*worker.await.unwrap(), cluster.failures().len()), ("+0", failures));
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_chooses_its_retry_and_sees_the_attempts_left() {
    let (cluster, builder) = queue(&[0, 0]).await;
    let handler = |job: Delivery| async move {
        let text = format!("{:?} left", job.attempts_left);
        Err::<(), _>(match job.message.offset {
            0 => HandlerError::retry_after(90 * SECOND, text),
            _ => HandlerError::permanent(text),
        })
    };
    timeout(SECOND, builder.build().await.unwrap().run(1, handler)).await.unwrap_err();
    let failures = cluster.failures();
    let choices = failures.iter().map(|nack| (nack.pause.map(|pause| pause.seconds), nack.dead_letter, &*nack.error));
    assert_eq!(Vec::from_iter(choices), [(Some(90), false, "Some(2) left"), (None, true, "Some(2) left")]);
}

fn granted(cluster: &FakeCluster) -> u32 {
    let credit = |request| match request {
        Request::Open(open) => open.credit.unwrap().messages,
        Request::Credit(credit) => credit.messages,
        _ => 0,
    };
    cluster.subscriber_requests().into_iter().map(credit).sum()
}

#[tokio::test(start_paused = true)]
async fn a_slow_worker_prefetches_four_times_its_concurrency() {
    let (cluster, builder) = queue(&[50; 3]).await;
    tokio::spawn(work(builder, 2));
    sleep(10 * SECOND).await;
    assert_eq!(granted(&cluster), 8);
}

#[tokio::test(start_paused = true)]
async fn messages_that_an_iterating_application_holds_do_not_use_up_its_window() {
    let (cluster, builder) = queue(&[0; 4]).await;
    let mut subscriber = builder.build().await.unwrap();
    let _held: Vec<_> = subscriber.by_ref().take(4).collect().await;
    sleep(SECOND).await;
    assert_eq!(granted(&cluster), 8);
}

#[tokio::test(start_paused = true)]
async fn revoked_messages_do_not_shrink_the_window_of_an_iterating_application() {
    let (cluster, builder) = queue(&[0; 4]).await;
    cluster.order_deliveries();
    let mut subscriber = builder.build().await.unwrap();
    let _held = subscriber.next().await;
    subscriber.next().await.unwrap().unwrap().release();
    assert!(timeout(SECOND, subscriber.next()).await.is_err(), "the key's later messages are revoked");
    let returned = 3;
    assert_eq!(granted(&cluster) - returned, 1 + 4);
}

#[tokio::test(start_paused = true)]
async fn messages_that_wait_for_a_busy_key_leave_their_stream_credit_for_the_idle_handlers() {
    // The long job and the seven behind it use up their stream's half of the window.
    let (cluster, builder) = queue_in_first_of(2, &[50; 8]).await;
    cluster.order_deliveries();
    tokio::spawn(work(builder, 4));
    sleep(SECOND).await;
    assert_eq!(granted(&cluster) / 2, 8 + 3);
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_slows_down_returns_what_it_has_prefetched_beyond_its_window() {
    let jobs = [[0; 40], [50; 40]].concat();
    let (cluster, builder) = queue(&jobs).await;
    tokio::spawn(work(builder, 1));
    sleep(5 * SECOND).await;
    let returned = |request| if let Request::Nack(nack) = request { nack.ack_ids.len() } else { 0 };
    assert_eq!(cluster.subscriber_requests().into_iter().map(returned).sum::<usize>(), 39);
    assert_eq!(cluster.failures(), []);
}

#[tokio::test(start_paused = true)]
async fn after_a_freeze_no_message_starts_whose_lease_has_run_out() {
    for is_ordered in [false, true] {
        let (cluster, builder) = queue(&[1, 1, 1]).await;
        if is_ordered {
            cluster.order_deliveries();
        }
        let worker = tokio::spawn(work(builder, 1));
        sleep(SECOND / 2).await;
        // No task runs while the clock jumps.
        tokio::time::advance(7 * SECOND).await;
        assert_eq!(worker.await.unwrap(), "+0 -0");
        assert_eq!(cluster.failures(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn subscribers_and_repliers_leave_a_frozen_node_before_its_keepalive_fails() {
    let (cluster, builder) = queue(&[]).await;
    let publisher = cluster.client(&[2]).publisher(TOPIC).build().await.unwrap();
    let replier = cluster.client(&[1]).replier("echo");
    tokio::spawn(async move { replier.run(|_| async { Ok::<_, String>("") }).await });
    tokio::spawn(work(builder, 1));
    sleep(SECOND).await;

    cluster.freeze(1);
    publisher.publish(Message::new("0")).await.unwrap();
    sleep(SECOND * 3 / 4).await;
    assert_eq!((cluster.acknowledged(), cluster.replies()), (1, 2));
}
