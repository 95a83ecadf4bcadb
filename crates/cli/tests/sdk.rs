//! The SDK's subscriber against real nodes.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

use crate::support::{self, Cluster};
use futures::StreamExt;
use quorate_client::{
    Client, Compression, Delivery, Message, PublisherBuilder, RetryPolicy, Settled, Subscriber, SubscriptionSpec,
    TopicSpec,
};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Longest wait for something that must happen.
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn an_sdk_subscriber_receives_and_settles_messages_on_a_real_cluster() {
    let cluster = Cluster::start(1);
    let client = Client::builder().servers(cluster.servers()).build().unwrap();
    handler_results_ack_or_nack_their_messages(&client).await;
    many_are_acknowledged_at_once(&client).await;
    ranges_of_deliveries_keep_every_field(&client).await;
    a_paused_subscriber_leaves_messages_to_others(&client).await;
    a_lease_is_extended_for_one_message(&client).await;
    messages_of_a_key_are_handled_in_order(&client).await;
    a_few_messages_reach_several_partitions(&cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn json_is_stored_compressed_unless_the_publisher_turns_that_off() {
    let cluster = Cluster::start(1);
    let client = Client::builder().servers(cluster.servers()).build().unwrap();
    let orders = (0..200).map(|number| format!(r#"{{"order":{number},"currency":"EUR","status":"paid"}}"#));
    let json: String = orders.collect();
    let stored_bytes = async |topic: &str, publisher: PublisherBuilder| {
        client.topics().create(TopicSpec { partitions: Some(1), ..TopicSpec::named(topic) }).await.unwrap();
        publisher.build().await.unwrap().publish(Message::new(json.clone())).await.unwrap();
        client.topics().get(topic).await.unwrap().partition_status[0].bytes
    };
    let plain = stored_bytes("plain", client.publisher("plain").compression(Compression::None)).await;
    let default = stored_bytes("default", client.publisher("default")).await;
    assert!(plain > json.len() as u64, "{plain} bytes for {}", json.len());
    assert!((1..plain / 3).contains(&default), "{default} bytes instead of {plain}");
}

/// Creates a topic and an unordered subscription of the same name, with immediate retries.
async fn queue(client: &Client, name: &str, ack_deadline: Duration) {
    let topic = TopicSpec { partitions: Some(4), ..TopicSpec::named(name) };
    let spec = SubscriptionSpec {
        ack_deadline: Some(ack_deadline),
        retry_policy: Some(RetryPolicy::Immediate),
        ordered: false,
        ..SubscriptionSpec::named(name, name)
    };
    // `create_if_missing` can be repeated.
    for _ in 0..2 {
        client.topics().create_if_missing(topic.clone()).await.unwrap();
        client.subscriptions().create_if_missing(spec.clone()).await.unwrap();
    }
}

async fn publish(client: &Client, topic: &str, numbers: std::ops::Range<u32>) {
    let publisher = client.publisher(topic).build().await.unwrap();
    let messages = numbers.map(|number| Message::new(number.to_string()));
    let outcomes = publisher.publish_all(messages).await;
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
}

fn number(job: &Delivery) -> u32 {
    std::str::from_utf8(&job.message.data).unwrap().parse().unwrap()
}

async fn next(subscriber: &mut Subscriber) -> Delivery {
    timeout(TIMEOUT, subscriber.next()).await.expect("a delivery").unwrap().unwrap()
}

async fn backlog(client: &Client, name: &str) -> u64 {
    client.subscriptions().get(name).await.unwrap().numbers().backlog_messages
}

async fn ranges_of_deliveries_keep_every_field(client: &Client) {
    queue(client, "varied", Duration::from_secs(600)).await;
    let tomorrow = SystemTime::now() + Duration::from_secs(86_400);
    let varied = |number: u8| {
        let message = Message::new(vec![number; number.into()]).partition(1).priority(number / 30);
        let message =
            (0..number % 3).fold(message, |message, name| message.attribute(name.to_string(), number.to_string()));
        let message = message.ordering_key("k".repeat(usize::from(number % 4)));
        if number % 10 > 5 { message.expire_at(tomorrow) } else { message }
    };
    let outcomes = client.publisher("varied").build().await.unwrap().publish_all((0..40).map(varied)).await;
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");

    let mut subscriber = client.subscriber("varied").build().await.unwrap();
    let mut deliveries = Vec::new();
    for _ in 0..40 {
        let delivery = next(&mut subscriber).await;
        assert_eq!(delivery.message, client.messages().get(delivery.message.message_id).await.unwrap());
        deliveries.push(delivery);
    }
    assert_eq!(Delivery::ack_all(deliveries).await.unwrap(), [Settled::Done; 40]);
}

async fn handler_results_ack_or_nack_their_messages(client: &Client) {
    queue(client, "handled", Duration::from_secs(30)).await;
    publish(client, "handled", 0..40).await;
    let mut subscriber = client.subscriber("handled").build().await.unwrap();
    assert_eq!(subscriber.run(0, |_| async { Ok::<_, String>(()) }).await.unwrap_err().reason(), "INVALID_SETTING");

    let (sender, mut receiver) = mpsc::unbounded_channel();
    let at_work = Arc::new(AtomicUsize::new(0));
    let most = Arc::new(AtomicUsize::new(0));
    let most_seen = Arc::clone(&most);
    let handler = move |job: Delivery| {
        let sender = sender.clone();
        let at_work = Arc::clone(&at_work);
        let most = Arc::clone(&most);
        async move {
            most.fetch_max(at_work.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            tokio::time::sleep(Duration::from_millis(5)).await;
            at_work.fetch_sub(1, Ordering::SeqCst);
            let number = number(&job);
            sender.send((number, job.attempt, job.last_error.clone())).unwrap();
            match (number, job.attempt) {
                (7, 1) => Err("not today".to_owned()),
                (8, 1) => panic!("planted: a handler that panics"),
                (9, 1) => job.nack("said by itself").await.map(drop).map_err(|error| error.to_string()),
                _ => Ok(()),
            }
        }
    };
    let mut handled = BTreeMap::new();
    let watch = async {
        while handled.len() < 43 {
            let (number, attempt, last_error) = receiver.recv().await.unwrap();
            handled.insert((number, attempt), last_error);
        }
    };
    tokio::select! {
        ended = subscriber.run(3, handler) => panic!("{ended:?}"),
        watched = timeout(TIMEOUT, watch) => watched.expect("every message is handled, three of them twice"),
    }
    assert_eq!(most_seen.load(Ordering::SeqCst), 3);
    assert_eq!(handled[&(7, 2)], "not today");
    assert_eq!(handled[&(8, 2)], "the handler panicked");
    assert_eq!(handled[&(9, 2)], "said by itself");
    subscriber.close(TIMEOUT).await;
    assert_eq!(backlog(client, "handled").await, 0);
}

async fn many_are_acknowledged_at_once(client: &Client) {
    queue(client, "batched", Duration::from_secs(30)).await;
    publish(client, "batched", 0..300).await;
    let mut subscriber = client.subscriber("batched").build().await.unwrap();
    let mut jobs = Vec::new();
    while jobs.len() < 300 {
        jobs.push(next(&mut subscriber).await);
    }
    let settled = Delivery::ack_all(jobs).await.unwrap();
    assert_eq!(settled, vec![Settled::Done; 300]);
    assert_eq!(backlog(client, "batched").await, 0);
}

async fn a_paused_subscriber_leaves_messages_to_others(client: &Client) {
    queue(client, "shared", Duration::from_secs(30)).await;
    publish(client, "shared", 0..50).await;
    let mut first = client.subscriber("shared").build().await.unwrap();
    let kept = next(&mut first).await;
    let kept_number = number(&kept);
    first.pause();
    publish(client, "shared", 50..60).await;

    // The second subscriber gets all but the message that the first has taken, each as a first attempt.
    let mut second = client.subscriber("shared").build().await.unwrap();
    let mut numbers = BTreeSet::from([kept_number]);
    while numbers.len() < 60 {
        let job = next(&mut second).await;
        assert_eq!(job.attempt, 1);
        assert!(numbers.insert(number(&job)), "delivered twice");
        assert_eq!(job.ack().await.unwrap(), Settled::Done);
    }
    assert!(timeout(Duration::from_millis(50), first.next()).await.is_err(), "a paused subscriber delivers");
    assert_eq!(kept.ack().await.unwrap(), Settled::Done);
    second.close(TIMEOUT).await;

    first.control().resume();
    publish(client, "shared", 60..70).await;
    for _ in 60..70 {
        assert_eq!(next(&mut first).await.ack().await.unwrap(), Settled::Done);
    }
    assert_eq!(backlog(client, "shared").await, 0);
}

async fn a_lease_is_extended_for_one_message(client: &Client) {
    queue(client, "leased", Duration::from_secs(1)).await;
    publish(client, "leased", 0..2).await;
    // The SDK must not extend any lease in the background.
    let mut subscriber = client.subscriber("leased").extend_for(Duration::ZERO).build().await.unwrap();
    let kept = next(&mut subscriber).await;
    let lost = next(&mut subscriber).await;
    let refused = kept.extend(Duration::from_millis(10)).await.unwrap_err();
    assert!(refused.message().contains("time is 10ms; it must be 1s to 43200s"), "{refused}");
    assert_eq!(kept.extend(Duration::from_secs(600)).await.unwrap(), Settled::Done);

    let again = next(&mut subscriber).await;
    assert_eq!((again.message.offset, again.message.partition), (lost.message.offset, lost.message.partition));
    assert_eq!(lost.extend(Duration::from_secs(600)).await.unwrap(), Settled::LeaseLost);
    assert_eq!(again.ack().await.unwrap(), Settled::Done);
    assert_eq!(kept.ack().await.unwrap(), Settled::Done);
}

/// Handlers get one message of a key at a time. After a nack, later messages of the key are redelivered behind it.
async fn messages_of_a_key_are_handled_in_order(client: &Client) {
    client.topics().create(TopicSpec { partitions: Some(2), ..TopicSpec::named("lines") }).await.unwrap();
    let retry_policy = Some(RetryPolicy::Immediate);
    let spec = SubscriptionSpec { ordered: true, retry_policy, ..SubscriptionSpec::named("lines", "lines") };
    client.subscriptions().create(spec).await.unwrap();
    let publisher = client.publisher("lines").build().await.unwrap();
    let keys = ["a", "b", "c", "d"];
    let messages = (0..120).map(|number| Message::new(number.to_string()).ordering_key(keys[number % 4]));
    assert!(publisher.publish_all(messages).await.iter().all(Result::is_ok));

    let (sender, mut receiver) = mpsc::unbounded_channel();
    let handler = move |job: Delivery| {
        let sender = sender.clone();
        async move {
            let key = job.message.ordering_key.clone();
            let number = number(&job);
            sender.send((key.clone(), number, "begun")).unwrap();
            tokio::time::sleep(Duration::from_millis(2)).await;
            let fails = number % 10 == 5 && job.attempt == 1;
            sender.send((key, number, if fails { "failed" } else { "done" })).unwrap();
            if fails { Err("not today") } else { Ok(()) }
        }
    };
    let mut subscriber = client.subscriber("lines").build().await.unwrap();
    let mut by_key = BTreeMap::<_, Vec<_>>::new();
    let watch = async {
        let mut done = 0;
        while done < 120 {
            let (key, number, what) = receiver.recv().await.unwrap();
            done += usize::from(what == "done");
            by_key.entry(key).or_default().push((number, what));
        }
    };
    tokio::select! {
        ended = subscriber.run(3, handler) => panic!("{ended:?}"),
        watched = timeout(TIMEOUT, watch) => watched.expect("every message is handled"),
    }

    for (at, key) in keys.into_iter().enumerate() {
        let numbers = (0..30).map(|nth| u32::try_from(4 * nth + at).unwrap());
        let expected = numbers.flat_map(|number| {
            let failed = [(number, "begun"), (number, "failed")].into_iter().filter(move |_| number % 10 == 5);
            failed.chain([(number, "begun"), (number, "done")])
        });
        assert_eq!(by_key[key.as_bytes()], expected.collect::<Vec<_>>(), "key {key}");
    }

    // Close the subscriber first, so that the next one gets both new messages together.
    subscriber.close(TIMEOUT).await;
    a_nack_takes_back_later_messages_of_its_key(client, &publisher).await;
}

async fn a_nack_takes_back_later_messages_of_its_key(client: &Client, publisher: &quorate_client::Publisher) {
    let messages = ["1", "2"].map(|data| Message::new(data).ordering_key("a"));
    assert!(publisher.publish_all(messages).await.iter().all(Result::is_ok));
    let mut subscriber = client.subscriber("lines").build().await.unwrap();
    let first = next(&mut subscriber).await;
    let second = next(&mut subscriber).await;
    assert_eq!((number(&first), number(&second)), (1, 2));
    assert_eq!(first.nack("not today").await.unwrap(), Settled::Done);
    assert_eq!(second.ack().await.unwrap(), Settled::LeaseLost, "it is delivered again behind the first one");
    for (expected, attempt) in [(1, 2), (2, 1)] {
        let again = next(&mut subscriber).await;
        assert_eq!((number(&again), again.attempt), (expected, attempt));
        assert_eq!(again.ack().await.unwrap(), Settled::Done);
    }
}

/// Checks that even a short-lived publisher spreads its messages over the partitions.
fn a_few_messages_reach_several_partitions(cluster: &Cluster) {
    cluster.run(&["topic", "create", "few", "--partitions", "6"]).ok();
    cluster.run(&["pub", "few", "a", "b", "c", "d"]).ok();
    let read = cluster.run(&["read", "few", "--from", "earliest", "--exit", "-o", "json"]).ok().objects();
    let partitions: BTreeSet<u64> = read.iter().map(|message| message["partition"].as_u64().unwrap()).collect();
    assert_eq!((read.len(), partitions.len()), (4, 4), "{read:?}");
}

/// The time limit is generous, because processes start slowly on a busy machine. The SDK's own tests check the exact
/// limit.
#[test]
fn an_unreachable_cluster_is_reported_quickly() {
    // A bound port without a listener refuses connections, and no other process can take it.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let server = socket.local_addr().unwrap().to_string();
    let began = Instant::now();
    support::User::new().run(&["--server", &server, "topic", "ls"]).fails(1, &["UNREACHABLE", &server]);
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn prefetched_messages_do_not_count_as_attempts_after_a_seek() {
    let cluster = Cluster::start(1);
    cluster.run(&["topic", "create", "jobs"]).ok();
    cluster.run(&["subscription", "create", "work", "--topic", "jobs", "--ack-deadline", "1s"]).ok();
    cluster.run(&["pub", "jobs", "0", "1", "2"]).ok();
    let client = cluster.client();
    let mut idle = client.subscriber("work").extend_for(Duration::ZERO).outstanding_messages(3).build().await.unwrap();
    for _ in 0..3 {
        idle.next().await.unwrap().unwrap().ack().await.unwrap();
    }
    client.subscriptions().seek("work", quorate_client::Start::Earliest).await.unwrap();
    // The subscriber has prefetched all three again. It takes the first, and lets the other leases expire.
    let _taken = idle.next().await.unwrap().unwrap();
    let mut other = client.subscriber("work").build().await.unwrap();
    loop {
        let job = other.next().await.unwrap().unwrap();
        if job.message.data == "2" {
            return assert_eq!(job.attempt, 1);
        }
        job.ack_later();
    }
}
