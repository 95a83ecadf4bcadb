//! Kafka: three brokers that are their own controllers (KRaft), `acks=all`.

use crate::workload::{Kind, Publish, Workload, random_key, random_payload};
use futures::FutureExt;
use quorate_benches::failure::Failure;
use quorate_benches::kafka::brokers::{self, Brokers};
use quorate_benches::processes::Processes;
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::error::KafkaError;
use rdkafka::producer::{FutureProducer, FutureRecord, Producer};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The batch linger. It is below the client's default of 5 ms, because the client always waits that long.
const LINGER_MS: &str = "1";

/// With at least this many messages in flight, the producer lingers for its default time, which gives large batches.
const LARGE_WINDOW: usize = 1024;

/// A message fails if the client's queue stays full for this long.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long brokers may take to discover each other after they listen.
const START_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Kafka {
    bootstrap: Vec<String>,
    pub(crate) processes: Option<Processes>,
}

impl Kafka {
    /// Returns the version and the durability. `None` if `home` has no Kafka libraries.
    pub(crate) fn about(home: &Path, fsync: bool) -> Option<[String; 2]> {
        Some([format!("Kafka {}", brokers::version(home)?), Kafka::durability(fsync)])
    }

    pub(crate) fn durability(fsync: bool) -> String {
        let mode = if fsync { "flush.messages=1" } else { "no fsync before the acknowledgement (its default)" };
        format!("idempotent producer, acks=all, min.insync.replicas=2, {mode}")
    }

    pub(crate) fn at(bootstrap: &str) -> Kafka {
        Kafka { bootstrap: bootstrap.split(',').map(str::to_owned).collect(), processes: None }
    }

    pub(crate) async fn start(home: &Path) -> Result<Kafka, Failure> {
        let Brokers { bootstrap, processes } = Brokers::start(home).await?;
        Ok(Kafka { bootstrap, processes: Some(processes) })
    }

    pub(crate) async fn lanes(&self, name: &str, workload: &Workload, fsync: bool) -> Result<Vec<Publish>, Failure> {
        let failed = |error: KafkaError| Failure::new(format!("Kafka: {error}"));
        let config = self.client_config(workload);
        let admin: AdminClient<DefaultClientContext> = config.create().map_err(failed)?;
        let admin = knows_all_brokers(admin).await?;

        let partitions = i32::try_from(workload.logs).unwrap_or(i32::MAX);
        let names = [name.to_owned(), format!("{name}-second")];
        // Kafka removes only whole segments, of at least 1 MiB.
        let limits = workload.retention_bytes.map(|bytes| [bytes, (bytes / 8).max(1 << 20)].map(|it| it.to_string()));
        let topics = names.each_ref().map(|name| {
            let mut topic = NewTopic::new(name, partitions, TopicReplication::Fixed(3));
            if let Some([bytes, segment_bytes]) = &limits {
                topic = topic.set("retention.bytes", bytes).set("segment.bytes", segment_bytes);
            }
            if fsync { topic.set("flush.messages", "1") } else { topic }
        });
        let needed = if matches!(workload.kind, Kind::Transaction(_)) { 2 } else { 1 };
        for created in admin.create_topics(&topics[..needed], &AdminOptions::new()).await.map_err(failed)? {
            created.map_err(|(topic, error)| Failure::new(format!("Kafka: topic {topic}: {error}")))?;
        }

        if let Kind::Transaction(messages) = workload.kind {
            let lane = || transactions(config, names.clone(), workload.in_flight, messages);
            return Ok(vec![tokio::task::block_in_place(lane).map_err(failed)?]);
        }

        let mut producers: Vec<FutureProducer> = Vec::new();
        for _ in 0..workload.connections {
            producers.push(config.create().map_err(failed)?);
        }
        let topic: Arc<str> = name.into();
        if workload.kind == Kind::Keyed {
            return Ok(producers.into_iter().map(|producer| keyed(producer, Arc::clone(&topic))).collect());
        }
        let lane = |partition: i32| {
            let log = usize::try_from(partition).unwrap_or(0);
            to_partition(producers[log % producers.len()].clone(), Arc::clone(&topic), partition)
        };
        Ok((0..partitions).map(lane).collect())
    }

    fn client_config(&self, workload: &Workload) -> ClientConfig {
        let linger_ms = match workload.in_flight {
            // With one message in flight, lingering only adds latency.
            1 => "0",
            LARGE_WINDOW.. => "5",
            _ => LINGER_MS,
        };
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", self.bootstrap.join(",")).set("acks", "all").set("linger.ms", linger_ms);
        config.set("enable.idempotence", "true");
        config
    }
}

/// A lane of messages without keys, all for one partition.
fn to_partition(producer: FutureProducer, topic: Arc<str>, partition: i32) -> Publish {
    Arc::new(move |payload| {
        let producer = producer.clone();
        let topic = Arc::clone(&topic);
        let publish = async move {
            let record: FutureRecord<'_, (), [u8]> =
                FutureRecord::to(&topic).partition(partition).payload(&payload[..]);
            let delivered = producer.send(record, QUEUE_TIMEOUT).await;
            delivered.map(|_| ()).map_err(|(error, _)| error.to_string())
        };
        publish.boxed()
    })
}

/// A lane of messages with random keys.
fn keyed(producer: FutureProducer, topic: Arc<str>) -> Publish {
    Arc::new(move |payload| {
        let producer = producer.clone();
        let topic = Arc::clone(&topic);
        let key = random_key();
        Box::pin(async move {
            let delivered =
                producer.send(FutureRecord::to(&topic).key(&key).payload(&payload[..]), QUEUE_TIMEOUT).await;
            delivered.map(|_| ()).map_err(|(error, _)| error.to_string())
        })
    })
}

/// A lane of transactions. A producer has one transaction at a time, so there are as many producers as transactions in
/// flight.
fn transactions(
    mut config: ClientConfig,
    topics: [String; 2],
    in_flight: usize,
    messages: usize,
) -> Result<Publish, KafkaError> {
    // The coordinator refuses a transaction until the one before has its markers. The default pause before a retry is
    // 100 ms.
    config.set("retry.backoff.ms", "10");
    let create = |number| config.set("transactional.id", format!("{}-{number}", topics[0])).create();
    let producers: Vec<FutureProducer> = (0..in_flight).map(create).collect::<Result<_, _>>()?;
    std::thread::scope(|scope| {
        let starting: Vec<_> =
            producers.iter().map(|producer| scope.spawn(|| producer.init_transactions(START_TIMEOUT))).collect();
        starting.into_iter().try_for_each(|start| start.join().expect("it never panics"))
    })?;
    let shared = Arc::new((Mutex::new(producers), topics));
    Ok(Arc::new(move |payload| {
        let shared = Arc::clone(&shared);
        let committing = tokio::task::spawn_blocking(move || {
            let idle = || shared.0.lock().unwrap_or_else(PoisonError::into_inner);
            let producer = idle().pop().expect("there is one for each transaction in flight");
            let committed = commit(&producer, shared.1.iter().cycle().take(2 * messages), payload.len());
            idle().push(producer);
            committed.map_err(|error| error.to_string())
        });
        committing.map(|ended| ended.map_err(|error| error.to_string())?).boxed()
    }))
}

/// Commits a transaction with a message for each of `topics`.
fn commit<'a>(
    producer: &FutureProducer,
    topics: impl Iterator<Item = &'a String>,
    bytes: usize,
) -> Result<(), KafkaError> {
    producer.begin_transaction()?;
    let send = |topic: &String| {
        let payload = random_payload(bytes);
        producer
            .send_result(FutureRecord::<(), [u8]>::to(topic).partition(0).payload(&payload[..]))
            .map_err(|(error, _)| error)
    };
    // Waits for the sends here, because the commit would poll for them. The commit fails if one of them failed.
    futures::executor::block_on(futures::future::join_all(topics.map(send).collect::<Result<Vec<_>, _>>()?));
    while producer.in_flight_count() > 0 {
        std::thread::sleep(Duration::from_micros(200));
    }
    producer.commit_transaction(QUEUE_TIMEOUT).inspect_err(|_| drop(producer.abort_transaction(QUEUE_TIMEOUT)))
}

/// Waits until the client has discovered all brokers. At that moment it drops its bootstrap connections, with any
/// requests on them.
async fn knows_all_brokers(
    admin: AdminClient<DefaultClientContext>,
) -> Result<AdminClient<DefaultClientContext>, Failure> {
    let until = Instant::now() + START_TIMEOUT;
    tokio::task::spawn_blocking(move || {
        loop {
            match admin.inner().fetch_metadata(None, Duration::from_secs(1)) {
                Ok(metadata) if metadata.brokers().len() >= 3 => return Ok(admin),
                seen if Instant::now() >= until => {
                    let seen = seen.map(|metadata| format!("{} brokers", metadata.brokers().len()));
                    return Err(Failure::new(format!("Kafka: no cluster of three: {seen:?}")));
                }
                _ => std::thread::sleep(Duration::from_millis(100)),
            }
        }
    })
    .await
    .map_err(|error| Failure::new(error.to_string()))?
}
