//! Subscriptions while subscribers fail, stall and die, and leaders are killed. Each message is acknowledged or
//! dead-lettered once per subscription, and none is redelivered after a confirmed acknowledgement.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::support::{Cluster, eventually};
use futures::StreamExt;
use futures::future::{BoxFuture, FutureExt, join_all};
use futures::stream::FuturesUnordered;
use quorate_client::{
    Client, ClientError, DeadLetterPolicy, Delivery, Message, RetryPolicy, Settled, Start, SubscriptionSpec, TopicSpec,
};
use tokio::runtime::Runtime;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

const MESSAGES: u64 = 100_000;
const PARTITIONS: u32 = 6;

/// The subscriptions, each with its number of subscribers.
const SUBSCRIPTIONS: [(&str, u64); 2] = [("billing", 3), ("audit", 2)];

/// Size and minimum duration of a publish burst, so that publishing lasts across several leader kills.
const BURST: u64 = 500;
const BURST_TIME: Duration = Duration::from_millis(150);

/// The pause between two kills of a leader.
const KILL_PAUSE: Duration = Duration::from_secs(4);

/// Every subscriber always nacks one message in this many, so that it becomes a dead letter.
const POISON: u64 = 1_000;
const ATTEMPTS: u32 = 5;

const ACK_DEADLINE: Duration = Duration::from_secs(3);

/// The longest time that a delivery takes from a leader to a subscriber. Within this time, a former leader's delivery
/// may still arrive after another subscriber has acknowledged the same message at the next leader.
const TRANSIT_TIME: Duration = Duration::from_secs(3);

/// The longest wait for a delivery, for an answer, or for the next message to be settled.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Observations of all subscribers of one subscription, by message number.
#[derive(Default)]
struct DeliveryRecord {
    /// Messages with a confirmed acknowledgement, and how many of their acks returned `Settled::Done`.
    confirmed: BTreeMap<u64, u32>,
    /// When the acknowledgement of each message in `confirmed` was first confirmed.
    confirmed_at: BTreeMap<u64, Instant>,
    /// Messages that arrived long after a confirmed acknowledgement.
    again: Vec<u64>,
    /// Messages whose subscriber died before its acknowledgement was answered.
    unconfirmed: BTreeSet<u64>,
    returned: u64,
    forgotten: u64,
    /// The number of deliveries whose attempt was above 1.
    redelivered: u64,
}

type Shared = Arc<Mutex<DeliveryRecord>>;

#[test]
fn a_subscriber_survives_leader_changes_that_span_more_than_its_timeout() {
    let cluster = Cluster::start(3);
    cluster.run(&["topic", "create", "orders"]).ok();
    cluster.run(&["subscription", "create", "billing", "--topic", "orders"]).ok();
    let time_limit = Duration::from_secs(3);
    Runtime::new().unwrap().block_on(async {
        let client = Client::builder().servers(cluster.servers()).build().unwrap();
        let mut subscriber = client.subscriber("billing").patience(time_limit).build().await.unwrap();
        for _ in 0..5 {
            cluster.run(&["pub", "orders", "a"]).ok();
            let delivery = timeout(TIMEOUT, subscriber.next()).await.expect("it is delivered").unwrap();
            delivery.expect("the subscriber goes on").ack().await.unwrap();
            // Wait long enough for the SDK to count the stream as healthy before its leader changes.
            sleep(Duration::from_millis(2_100)).await;
            cluster.run(&["partition", "transfer-leader", "orders", "0"]).ok();
        }
    });
}

#[test]
fn acknowledged_messages_are_not_redelivered_while_leaders_and_subscribers_die() {
    let cluster = Cluster::start(3);
    let runtime = Runtime::new().unwrap();
    let seen = SUBSCRIPTIONS.map(|(subscription, _)| (subscription, Shared::default()));
    let client = || Client::builder().servers(cluster.servers()).build().unwrap();
    let own = runtime.block_on(async { client() });
    runtime.block_on(prepare(&own));

    let stop = CancellationToken::new();
    for ((subscription, subscribers), (_, seen)) in SUBSCRIPTIONS.into_iter().zip(&seen) {
        for seed in 0..subscribers {
            // The first subscriber dies early, without closing.
            let dies_after = (seed == 0).then_some(5_000);
            let seen = Arc::clone(seen);
            let stop = stop.clone();
            let subscribing = Subscribing { subscription, seed, seen, stop, dies_after };
            let client = runtime.block_on(async { client() });
            runtime.spawn(subscribing.run(client));
        }
    }

    let publishing = runtime.spawn(publish(own.clone()));
    let begun = Instant::now();
    let mut kills = 0;
    while !publishing.is_finished() {
        std::thread::sleep(KILL_PAUSE);
        let leader = cluster.leader("orders", kills % PARTITIONS as usize).to_string();
        cluster.run(&["dev", "kill", &leader]).ok();
        cluster.run(&["dev", "restart", &leader]).ok();
        kills += 1;
    }
    let ids = runtime.block_on(publishing).unwrap();
    assert_eq!(ids.len() as u64, MESSAGES);
    assert!(kills > 3, "all was published before the {kills}th leader was killed");

    let published = Instant::now();
    let left = || {
        let dead = runtime.block_on(read_dead_letters(&own)).unwrap_or_default();
        seen.iter().flat_map(|(subscription, seen)| unsettled(&seen.lock(), &dead.of(subscription))).collect()
    };
    let numbers =
        || SUBSCRIPTIONS.map(|(name, _)| runtime.block_on(own.subscriptions().get(name)).map(|of| of.numbers()));
    wait_until_settled(TIMEOUT, left, numbers);
    eprintln!(
        "published in {:?} with {kills} leaders killed, settled {:?} later",
        published - begun,
        published.elapsed()
    );

    // Allow late redeliveries to arrive.
    std::thread::sleep(Duration::from_secs(3));
    stop.cancel();
    verify_subscriptions(&cluster, &runtime, &own, &seen);
}

/// Waits for a healthy cluster, and compares each subscription's counters and dead letters with what its subscribers
/// saw.
fn verify_subscriptions(cluster: &Cluster, runtime: &Runtime, own: &Client, seen: &[(&str, Shared)]) {
    eventually("the cluster is whole again", || cluster.run(&["cluster", "health"]).code.filter(|code| *code == 0));
    let dead = runtime.block_on(read_dead_letters(own)).unwrap();
    for (subscription, seen) in seen {
        verify(subscription, &seen.lock(), &dead.of(subscription));
        let numbers = runtime.block_on(own.subscriptions().get(*subscription)).unwrap().numbers();
        let acknowledged = numbers.acknowledged_total;
        let dead = numbers.dead_lettered_total;
        assert_eq!(acknowledged + dead, MESSAGES, "{acknowledged} acknowledged, {dead} dead letters");
        assert_eq!((numbers.backlog_messages, numbers.in_flight_messages, numbers.lost_total), (0, 0, 0));
    }
}

/// Returns the messages that aren't dead-lettered and can't have been acknowledged.
fn unsettled(seen: &DeliveryRecord, dead: &[u64]) -> Vec<u64> {
    let dead: BTreeSet<&u64> = dead.iter().collect();
    let is_settled = |number: &u64| {
        seen.confirmed.contains_key(number) || seen.unconfirmed.contains(number) || dead.contains(number)
    };
    (0..MESSAGES).filter(|number| !is_settled(number)).collect()
}

fn verify(subscription: &str, seen: &DeliveryRecord, dead: &[u64]) {
    let DeliveryRecord { confirmed, again, returned, forgotten, redelivered, .. } = seen;
    eprintln!(
        "{subscription}: {} acknowledged, {} dead letters, {returned} returned, {forgotten} forgotten, {redelivered} redelivered",
        confirmed.len(),
        dead.len()
    );
    assert_eq!(unsettled(seen, dead), [] as [u64; 0], "everything is settled");
    assert_eq!(again, &[] as &[u64], "nothing comes again after its acknowledgement was confirmed");
    let twice: Vec<&u64> = confirmed.iter().filter(|(_, times)| **times > 1).map(|(number, _)| number).collect();
    assert_eq!(twice, [] as [&u64; 0], "one acknowledgement of a message counts");
    let letters: BTreeSet<u64> = dead.iter().copied().collect();
    assert_eq!(letters.len(), dead.len(), "a message is a dead letter once: {dead:?}");
    let both: Vec<&u64> =
        letters.iter().filter(|number| confirmed.get(number).is_some_and(|times| *times > 0)).collect();
    assert_eq!(both, [] as [&u64; 0], "what was acknowledged is no dead letter");
    assert!((0..MESSAGES).step_by(POISON as usize).all(|number| letters.contains(&number)), "poison dies: {letters:?}");
    assert!(*returned > 0 && *forgotten > 0 && *redelivered > 0, "messages came back in all ways");
}

async fn prepare(client: &Client) {
    client.topics().create(TopicSpec { partitions: Some(PARTITIONS), ..TopicSpec::named("orders") }).await.unwrap();
    client.topics().create(TopicSpec { partitions: Some(1), ..TopicSpec::named("refused") }).await.unwrap();
    let dead_letters = DeadLetterPolicy { topic: "refused".to_owned(), max_delivery_attempts: Some(ATTEMPTS) };
    for (subscription, _) in SUBSCRIPTIONS {
        let spec = SubscriptionSpec {
            start: Some(Start::Earliest),
            ack_deadline: Some(ACK_DEADLINE),
            retry_policy: Some(RetryPolicy::Fixed { pause: Duration::from_millis(50) }),
            dead_letter_policy: Some(dead_letters.clone()),
            ..SubscriptionSpec::named(subscription, "orders")
        };
        client.subscriptions().create(spec).await.unwrap();
    }
}

/// Publishes all messages, and returns the ids of the acknowledged ones.
async fn publish(client: Client) -> BTreeSet<String> {
    let publisher = client.publisher("orders").build().await.unwrap();
    let message = |number| Message::new(format!("{number}")).ordering_key(format!("customer {}", number % 997));
    let mut ids = BTreeSet::new();
    for first in (0..MESSAGES).step_by(BURST as usize) {
        let published = join_all((first..first + BURST).map(|number| publisher.publish(message(number))));
        let (published, ()) = tokio::join!(published, sleep(BURST_TIME));
        ids.extend(published.into_iter().map(|published| published.unwrap().message_id.to_string()));
    }
    ids
}

/// Dead letters, as subscription and message number.
#[derive(Default)]
struct DeadLetters(Vec<(String, u64)>);

impl DeadLetters {
    fn of(&self, subscription: &str) -> Vec<u64> {
        self.0.iter().filter(|(of, _)| of == subscription).map(|(_, number)| *number).collect()
    }
}

async fn read_dead_letters(client: &Client) -> Result<DeadLetters, ClientError> {
    let mut reader = client.reader("refused").stop_at_end().build().await?;
    let mut letters = Vec::new();
    while let Some(letter) = reader.next().await {
        let letter = letter?;
        let subscription = letter.attributes.iter().find(|(name, _)| name == "quorate.subscription");
        letters.push((subscription.unwrap().1.clone(), number_of(&letter.data)));
    }
    Ok(DeadLetters(letters))
}

fn number_of(data: &[u8]) -> u64 {
    std::str::from_utf8(data).unwrap().parse().unwrap()
}

/// A subscriber that processes messages concurrently and acknowledges most of them.
struct Subscribing {
    subscription: &'static str,
    /// The seed of the subscriber's random choices.
    seed: u64,
    seen: Shared,
    stop: CancellationToken,
    /// The number of deliveries after which the subscriber dies without closing its stream.
    dies_after: Option<u64>,
}

impl Subscribing {
    async fn run(self, client: Client) {
        let Self { subscription, seed, seen, stop, dies_after } = self;
        // The SDK must not extend leases, so that those of forgotten deliveries expire.
        let subscriber = client.subscriber(subscription).outstanding_messages(400).extend_for(Duration::ZERO);
        let mut subscriber = subscriber.build().await.unwrap();

        let mut chance = fastrand::Rng::with_seed(seed);
        let mut answers: FuturesUnordered<BoxFuture<'_, u64>> = FuturesUnordered::new();
        // The messages whose ack is unanswered, keyed by the number of the delivery. The message's number won't do as a
        // key, because a nacked message may be redelivered before the nack is answered.
        let mut open = BTreeMap::new();
        let mut forgotten = Vec::new();
        let mut taken = 0;

        loop {
            let delivery = tokio::select! {
                next = subscriber.next() => next.expect("a subscriber goes on").unwrap(),
                Some(answered) = answers.next() => {
                    open.remove(&answered);
                    continue;
                }
                () = stop.cancelled() => break,
            };

            taken += 1;
            if dies_after == Some(taken) {
                seen.lock().unconfirmed.extend(open.into_values());
                return;
            }

            let number = number_of(&delivery.message.data);
            let is_confirmed = note(&mut seen.lock(), number, delivery.attempt);
            match chance.u32(..1_000) {
                // Acknowledge a confirmed message again. If the broker has lost the first acknowledgement, it answers
                // `Done` twice, and `verify` fails.
                _ if is_confirmed => answers.push(acknowledge(delivery, number, &seen).map(move |()| taken).boxed()),
                _ if number.is_multiple_of(POISON) => answers.push(nack(delivery, taken).boxed()),
                0..20 => {
                    seen.lock().returned += 1;
                    answers.push(nack(delivery, taken).boxed());
                }
                20..25 => drop(delivery),
                // Let the lease expire.
                25..27 => {
                    seen.lock().forgotten += 1;
                    forgotten.push(delivery);
                }
                _ => {
                    open.insert(taken, number);
                    answers.push(acknowledge(delivery, number, &seen).map(move |()| taken).boxed());
                }
            }
        }

        drop(answers);
        subscriber.close(Duration::from_secs(5)).await;
    }
}

/// Records a delivery. Returns whether its message has a confirmed acknowledgement.
fn note(seen: &mut DeliveryRecord, number: u64, attempt: u32) -> bool {
    seen.redelivered += u64::from(attempt > 1);
    let Some(confirmed_at) = seen.confirmed_at.get(&number) else { return false };
    if confirmed_at.elapsed() > TRANSIT_TIME {
        seen.again.push(number);
    }
    true
}

async fn acknowledge(delivery: Delivery, number: u64, seen: &Shared) {
    let answered = timeout(TIMEOUT, delivery.ack()).await.expect("an answer in time");
    if let Ok(settled @ (Settled::Done | Settled::Already)) = answered {
        let mut seen = seen.lock();
        *seen.confirmed.entry(number).or_default() += u32::from(settled == Settled::Done);
        seen.confirmed_at.entry(number).or_insert_with(Instant::now);
    }
}

/// Nacks a delivery. The result doesn't matter, because the message is redelivered either way.
async fn nack(delivery: Delivery, taken: u64) -> u64 {
    let _ = delivery.nack("not now").await;
    taken
}

/// Waits until `left` is empty. On timeout, panics with the broker's statistics.
fn wait_until_settled<T: Debug>(time_limit: Duration, mut left: impl FnMut() -> Vec<u64>, broker: impl FnOnce() -> T) {
    let mut fewest = usize::MAX;
    let mut deadline = Instant::now();
    loop {
        let left = left();
        if left.is_empty() {
            return;
        }
        if left.len() < fewest {
            fewest = left.len();
            deadline = Instant::now() + time_limit;
        }
        let some: Vec<&u64> = left.iter().take(20).collect();
        if Instant::now() > deadline {
            panic!("none settled for {time_limit:?}: {} are left, of them {some:?}; {:?}", left.len(), broker());
        }
        std::thread::sleep(Duration::from_millis(250));
    }
}
