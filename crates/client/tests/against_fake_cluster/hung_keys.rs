//! A handler that hangs in an ordered subscription. The clock is paused, so a sleep ends only when all tasks wait.
//!
//! An attempt lasts 16 s: `extend_for` is 10 s, and the ack deadline is 6 s. The fake cluster redelivers only on a new
//! stream, so the tests break the connection to get a redelivery.
#![allow(clippy::unwrap_used)]

use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_client::{DeadLetterPolicy, Delivery, HandlerSlot, Message, SubscriptionSpec};
use quorate_proto::v1::Credit;
use quorate_proto::v1::subscribe_request::Request;
use tokio::time::{Instant, sleep};

use crate::fake_cluster::{FakeCluster, TOPIC};

const SECOND: Duration = Duration::from_secs(1);
const HANG: Duration = Duration::from_secs(86_400);

/// The starts and ends of the handler's calls, as `+OFFSET` and `-OFFSET`.
#[derive(Clone, Default)]
struct Calls(Arc<Mutex<Vec<String>>>);

impl Calls {
    fn record(&self, sign: char, offset: u64) {
        self.0.lock().unwrap().push(format!("{sign}{offset}"));
    }

    fn text(&self) -> String {
        self.0.lock().unwrap().join(" ")
    }
}

/// Records the end of a call, whether it returns or is cancelled.
struct CallGuard {
    calls: Calls,
    offset: u64,
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.calls.record('-', self.offset);
    }
}

/// Starts a worker for two messages of one key. Its first call takes `first_call`, and all others end at once.
async fn start_worker(attempts: Option<u32>, first_call: Duration) -> (FakeCluster, Calls) {
    let cluster = FakeCluster::start(1, 1);
    cluster.order_deliveries();
    cluster.set_last_error("the database is away");
    let client = cluster.client(&[1]);
    let policy = |count| DeadLetterPolicy { topic: "dead".to_owned(), max_delivery_attempts: Some(count) };
    let spec = SubscriptionSpec {
        ack_deadline: Some(6 * SECOND),
        dead_letter_policy: attempts.map(policy),
        ..SubscriptionSpec::named("work", TOPIC)
    };
    client.subscriptions().create(spec).await.unwrap();
    let publisher = client.publisher(TOPIC).build().await.unwrap();
    for _ in 0..2 {
        publisher.publish(Message::new("job")).await.unwrap();
    }

    let calls = Calls::default();
    let recorded = calls.clone();
    let handler = move |job: Delivery| {
        let time = if recorded.text().is_empty() { first_call } else { Duration::ZERO };
        recorded.record('+', job.message.offset);
        let guard = CallGuard { calls: recorded.clone(), offset: job.message.offset };
        async move {
            sleep(time).await;
            drop(guard);
            Ok::<_, String>(())
        }
    };
    let builder = client.subscriber("work").extend_for(10 * SECOND).outstanding_messages(2);
    let mut subscriber = builder.build().await.unwrap();
    tokio::spawn(async move { subscriber.run(4, handler).await });
    (cluster, calls)
}

#[tokio::test(start_paused = true)]
async fn a_hung_handler_is_cancelled_at_the_end_of_the_last_attempt() {
    let (cluster, calls) = start_worker(Some(3), HANG).await;
    for attempt in [2, 3] {
        sleep(25 * SECOND).await;
        cluster.set_attempt(0, attempt);
        cluster.disconnect(1);
    }
    sleep(15 * SECOND).await;
    assert_eq!(calls.text(), "+0");
    assert_eq!(cluster.failures().len(), 1, "the second attempt has failed");

    sleep(10 * SECOND).await;
    assert_eq!(calls.text(), "+0 -0");
    assert_eq!(cluster.failures().len(), 2, "the third attempt has failed too");

    cluster.end_elsewhere(0);
    cluster.disconnect(1);
    sleep(10 * SECOND).await;
    assert_eq!(calls.text(), "+0 -0 +1 -1");
}

#[tokio::test(start_paused = true)]
async fn a_hung_handler_is_cancelled_at_the_end_of_its_only_attempt() {
    let (cluster, calls) = start_worker(Some(1), HANG).await;
    sleep(15 * SECOND).await;
    assert_eq!(calls.text(), "+0");

    sleep(5 * SECOND).await;
    assert_eq!(calls.text(), "+0 -0");
    assert_eq!(cluster.failures().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn without_a_limit_on_attempts_a_hung_handler_is_cancelled_after_one_further_attempt() {
    let (cluster, calls) = start_worker(None, HANG).await;
    sleep(25 * SECOND).await;
    cluster.set_attempt(0, 2);
    cluster.disconnect(1);
    sleep(15 * SECOND).await;
    assert_eq!(calls.text(), "+0");

    sleep(10 * SECOND).await;
    assert_eq!(calls.text(), "+0 -0");
    assert!(cluster.failures().is_empty(), "the redelivery is released for a call of its own");

    cluster.disconnect(1);
    sleep(10 * SECOND).await;
    assert_eq!(calls.text(), "+0 -0 +0 -0 +1 -1");
}

#[tokio::test(start_paused = true)]
async fn a_hung_handler_whose_message_was_settled_elsewhere_is_cancelled_before_the_next_message_of_its_key() {
    let (cluster, calls) = start_worker(Some(3), HANG).await;
    sleep(100 * SECOND).await;
    assert_eq!(calls.text(), "+0");

    cluster.end_elsewhere(0);
    cluster.disconnect(1);
    sleep(10 * SECOND).await;
    assert_eq!(calls.text(), "+0 -0 +1 -1");
}

#[tokio::test(start_paused = true)]
async fn a_long_job_that_ends_between_two_attempts_is_acknowledged() {
    let (cluster, calls) = start_worker(Some(3), 60 * SECOND).await;
    sleep(25 * SECOND).await;
    cluster.set_attempt(0, 2);
    cluster.disconnect(1);
    sleep(40 * SECOND).await;
    assert_eq!(calls.text(), "+0 -0");
    assert_eq!(cluster.acknowledged(), 1);
}

#[tokio::test(start_paused = true)]
async fn messages_blocked_by_a_hung_handler_free_their_flow_control_credit_only_once() {
    let (cluster, _calls) = start_worker(Some(3), 60 * SECOND).await;
    let credit_of = |request: Request| if let Request::Credit(credit) = request { credit.messages } else { 0 };
    let granted = || cluster.subscriber_requests().into_iter().map(credit_of).sum::<u32>();
    sleep(25 * SECOND).await;
    assert_eq!(granted(), 2);

    sleep(40 * SECOND).await;
    assert_eq!(cluster.acknowledged(), 1);
    assert_eq!(granted(), 2);
}

/// This test uses the real clock, because the paused one has only one thread.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_handler_that_blocks_its_thread_delays_the_next_message_of_its_key() {
    let cluster = FakeCluster::start(2, 1);
    cluster.order_deliveries();
    let client = cluster.client(&[1]);
    let spec = SubscriptionSpec {
        ack_deadline: Some(SECOND),
        dead_letter_policy: Some(DeadLetterPolicy { topic: "dead".to_owned(), max_delivery_attempts: Some(1) }),
        ..SubscriptionSpec::named("work", TOPIC)
    };
    client.subscriptions().create(spec).await.unwrap();
    let publisher = client.publisher(TOPIC).build().await.unwrap();
    publisher.publish(Message::new("blocks")).await.unwrap();

    let (gate, blocked) = std::sync::mpsc::channel::<()>();
    let mut blocked = Some(blocked);
    let calls = Calls::default();
    let recorded = calls.clone();
    let handler = move |job: Delivery| {
        recorded.record('+', job.message.offset);
        let guard = CallGuard { calls: recorded.clone(), offset: job.message.offset };
        let blocked = blocked.take();
        async move {
            if let Some(blocked) = blocked {
                let _ = tokio::task::block_in_place(move || blocked.recv());
            }
            drop(guard);
            Ok::<_, String>(())
        }
    };
    let builder = client.subscriber("work").extend_for(SECOND).outstanding_messages(1);
    let mut subscriber = builder.build().await.unwrap();
    tokio::spawn(async move { subscriber.run(4, handler).await });

    // The check of the leases that frees the credit also cancels the handler.
    wait_for_credit(&cluster, |credit| credit.messages > 0).await;
    publisher.publish(Message::new("next")).await.unwrap();
    wait_for_credit(&cluster, |credit| credit.taken == 2).await;
    assert_eq!(calls.text(), "+0");

    drop(gate);
    wait_until(|| cluster.acknowledged() == 2).await;
    assert_eq!(calls.text(), "+0 -0 +1 -1");
}

#[tokio::test(start_paused = true)]
async fn work_that_holds_the_slot_keeps_its_key_beyond_the_time_limit() {
    let cluster = FakeCluster::start(1, 1);
    cluster.order_deliveries();
    let client = cluster.client(&[1]);
    client.subscriptions().create(SubscriptionSpec::named("work", TOPIC)).await.unwrap();
    let publisher = client.publisher(TOPIC).build().await.unwrap();
    for _ in 0..2 {
        publisher.publish(Message::new("job")).await.unwrap();
    }

    let calls = Calls::default();
    let recorded = calls.clone();
    let handler = move |job: Delivery| {
        let calls = recorded.clone();
        async move {
            let time = if calls.text().is_empty() { 20 * SECOND } else { Duration::ZERO };
            calls.record('+', job.message.offset);
            let slot = HandlerSlot::current();
            let work = async move {
                sleep(time).await;
                calls.record(if job.lease_lost() { '!' } else { '-' }, job.message.offset);
                drop(slot);
            };
            tokio::spawn(work).await
        }
    };
    let mut subscriber = client.subscriber("work").handler_timeout(SECOND).build().await.unwrap();
    tokio::spawn(async move { subscriber.run(4, handler).await });

    sleep(5 * SECOND).await;
    assert_eq!(cluster.failures().len(), 1);
    cluster.end_elsewhere(0);
    cluster.disconnect(1);
    sleep(10 * SECOND).await;
    assert_eq!(calls.text(), "+0");

    // The second message's lease has expired behind the hung work, so it needs a redelivery.
    sleep(10 * SECOND).await;
    cluster.disconnect(1);
    sleep(10 * SECOND).await;
    assert_eq!(calls.text(), "+0 !0 +1 -1");
}

async fn wait_for_credit(cluster: &FakeCluster, is_wanted: fn(&Credit) -> bool) {
    let is_found = |request: &Request| matches!(request, Request::Credit(credit) if is_wanted(credit));
    wait_until(|| cluster.subscriber_requests().iter().any(is_found)).await;
}

async fn wait_until(condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < 60 * SECOND, "the condition never became true");
        sleep(SECOND / 100).await;
    }
}
