//! Adaptive delivery and the rate limit, in simulated time. These simulations run in the test's own process.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use parking_lot::Mutex;
use quorate_client::{
    CircuitBreaker, Client, ConsumerState, DeadLetterPolicy, Message, RetryPolicy, Start, SubscriptionSpec,
    Subscriptions, TopicSpec,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::scenario::{Scenario, simulate};

const JOBS: u32 = 600;
const PARTITIONS: u32 = 3;
/// The job that fails on every worker.
const POISON: &str = "77";

#[derive(Clone, Copy)]
struct Worker {
    name: &'static str,
    /// The milliseconds that a job takes. With `None`, every job fails at once.
    job_ms: Option<u64>,
}

const HEALTHY: [Worker; 2] =
    [Worker { name: "first", job_ms: Some(100) }, Worker { name: "second", job_ms: Some(100) }];

struct Drained {
    time: Duration,
    dead: Vec<String>,
    /// The workers that some partition has treated as slow or failing, in the middle of the run.
    unhealthy: BTreeMap<String, ConsumerState>,
}

async fn work(client: Client, queue: String, worker: Worker, done: Arc<Mutex<BTreeSet<String>>>) {
    let mut jobs = client.subscriber(queue).consumer_name(worker.name).build().await.unwrap();
    while let Some(job) = jobs.next().await {
        let job = job.unwrap();
        let data = String::from_utf8(job.message.data.to_vec()).unwrap();
        match worker.job_ms.filter(|_| data != POISON) {
            Some(ms) => {
                sleep(Duration::from_millis(ms)).await;
                done.lock().insert(data);
                tokio::spawn(async move { job.ack().await.unwrap() });
            }
            None => _ = tokio::spawn(async move { job.nack("broken").await.unwrap() }),
        }
    }
}

/// Publishes the jobs to the first `used` partitions of a new queue, and waits until the workers have done them.
async fn drain(client: &Client, subscriptions: Subscriptions, queue: &str, used: u32, workers: &[Worker]) -> Drained {
    let dead = format!("{queue}-dead");
    client.topics().create(TopicSpec { partitions: Some(PARTITIONS), ..TopicSpec::named(queue) }).await.unwrap();
    client.topics().create(TopicSpec::named(&dead)).await.unwrap();
    let spec = SubscriptionSpec {
        retry_policy: Some(RetryPolicy::Immediate),
        dead_letter_policy: Some(DeadLetterPolicy { topic: dead.clone(), max_delivery_attempts: Some(2) }),
        ..SubscriptionSpec::named(queue, queue)
    };
    subscriptions.create(spec).await.unwrap();

    let done = Arc::<Mutex<BTreeSet<String>>>::default();
    let _running: JoinSet<()> =
        workers.iter().map(|worker| work(client.clone(), queue.to_owned(), *worker, Arc::clone(&done))).collect();
    let progress = || async { subscriptions.get(queue).await.unwrap().progress };
    while progress().await.values().any(|it| it.consumers.len() < workers.len()) {
        sleep(Duration::from_millis(100)).await;
    }

    let publisher = client.publisher(queue).build().await.unwrap();
    let began = Instant::now();
    for job in 0..JOBS {
        drop(publisher.send(Message::new(job.to_string()).partition(job % used)).await.unwrap());
    }

    let mut unhealthy = BTreeMap::new();
    let count = || u32::try_from(done.lock().len()).unwrap();
    while count() < JOBS - 1 {
        let progress = progress().await;
        assert!(began.elapsed() < Duration::from_secs(60), "{} jobs are done: {progress:?}", count());
        for partition in progress.into_values() {
            assert_eq!(partition.breaker_open_since, None);
            let consumers = partition.consumers.into_iter().filter(|it| it.state != ConsumerState::Healthy);
            unhealthy.extend(consumers.filter(|_| count() > JOBS / 2).map(|it| (it.name, it.state)));
        }
        sleep(Duration::from_millis(250)).await;
    }

    let time = began.elapsed();
    let letters = client.reader(dead).from(Start::Earliest).stop_at_end().build().await.unwrap();
    let dead = letters.map(|letter| String::from_utf8(letter.unwrap().data.to_vec()).unwrap()).collect().await;
    Drained { time, dead, unhealthy }
}

#[test]
fn a_broken_and_a_slow_worker_make_no_dead_letter_and_hardly_delay_the_queue() {
    simulate(5, |Scenario { client, .. }| async move {
        let alone = drain(&client, client.subscriptions(), "alone", PARTITIONS, &HEALTHY).await;
        assert_eq!(alone.unhealthy, BTreeMap::new());
        let workers = [
            Worker { name: "broken", job_ms: None },
            Worker { name: "slow", job_ms: Some(2_000) },
            HEALTHY[0],
            HEALTHY[1],
        ];
        for (queue, breaker) in [("plain", None), ("guarded", Some(CircuitBreaker::default()))] {
            let subscriptions = client.subscriptions().with_circuit_breaker(breaker);
            let mixed = drain(&client, subscriptions, queue, PARTITIONS, &workers).await;
            println!("{queue}: {:?}; the healthy workers alone: {:?}", mixed.time, alone.time);
            assert_eq!(mixed.dead, [POISON]);
            assert!(mixed.time <= alone.time.mul_f64(1.25));
            let expected = [("broken".to_owned(), ConsumerState::Failing), ("slow".to_owned(), ConsumerState::Slow)];
            assert_eq!(mixed.unhealthy, expected.into());
        }
    });
}

#[test]
fn the_partitions_that_have_messages_share_the_rate_limit() {
    simulate(5, |Scenario { client, .. }| async move {
        for (queue, used) in [("spread", PARTITIONS), ("skewed", 1)] {
            let limited = client.subscriptions().with_max_deliveries_per_second(Some(60));
            let time = drain(&client, limited, queue, used, &[Worker { name: "fast", job_ms: Some(0) }]).await.time;
            assert!((9.7..11.0).contains(&time.as_secs_f64()), "{JOBS} jobs of {queue} took {time:?}");
        }
    });
}
