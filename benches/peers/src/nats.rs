//! NATS JetStream: streams with three replicas in files.

mod fast_batch;

use crate::followed::Followed;
use crate::workload::{Kind, Publish, Workload};
use async_nats::jetstream::consumer::{AckPolicy, pull};
use async_nats::jetstream::context::Context;
use async_nats::jetstream::stream::{Config, StorageType};
use futures::FutureExt;
use futures::stream::{self, StreamExt, TryStreamExt};
use quorate_benches::failure::Failure;
use quorate_benches::peers::{PeerCluster, start_nats};
use quorate_benches::processes::{Processes, first_line_of};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::{JoinSet, unconstrained};
use tokio::time::sleep;

/// Streams created at once.
const CREATED_AT_ONCE: usize = 16;

/// A cluster that has just started refuses streams until it has elected its own leader.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Expiry of a pull request. The first one can be lost while the consumer is created, and must be repeated before the
/// measurement starts.
const PULL_TIME: Duration = Duration::from_secs(1);

pub(crate) struct Nats {
    servers: Vec<String>,
    pub(crate) processes: Option<Processes>,
}

impl Nats {
    /// Version and durability; `None` if it isn't installed.
    pub(crate) fn about(binary: &str, fsync: bool) -> Option<[String; 2]> {
        let version = first_line_of(Command::new(binary).arg("--version"))?;
        let mode = if fsync { "sync_interval: always" } else { "no fsync before the acknowledgement (its default)" };
        Some([version, format!("file storage, {mode}")])
    }

    pub(crate) fn at(servers: &str) -> Nats {
        Nats { servers: servers.split(',').map(str::to_owned).collect(), processes: None }
    }

    pub(crate) async fn start(binary: &str, fsync: bool) -> Result<Nats, Failure> {
        let PeerCluster { servers, processes } = start_nats(binary, fsync).await?;
        Ok(Nats { servers, processes: Some(processes) })
    }

    pub(crate) async fn lanes(&self, name: &str, workload: &Workload) -> Result<Vec<Publish>, Failure> {
        let contexts = self.connect(workload).await?;
        let names = streams(name, workload);
        let context = &contexts[0];
        let mut is_batched = workload.kind == Kind::Publish && workload.in_flight > 1;
        if is_batched && !context.client().is_server_compatible(2, 14, 0) {
            eprintln!("NATS before 2.14 has no fast batch publishing, so this isn't its fastest mode");
            is_batched = false;
        }
        let create = |name: &String| create(context.clone(), name.clone(), is_batched, workload.retention_bytes);
        stream::iter(names.iter().map(create)).buffer_unordered(CREATED_AT_ONCE).try_collect::<Vec<()>>().await?;
        let lane = |(log, subject): (usize, String)| -> Publish {
            let context = contexts[log % contexts.len()].clone();
            if is_batched {
                return fast_batch::lane(context.client(), subject, workload.in_flight);
            }
            Arc::new(move |payload| {
                let context = context.clone();
                let subject = subject.clone();
                let publish = async move {
                    let sent = context.publish(subject, payload).await.map_err(|error| error.to_string())?;
                    sent.await.map(|_| ()).map_err(|error| error.to_string())
                };
                publish.boxed()
            })
        };
        Ok(names.into_iter().enumerate().map(lane).collect())
    }

    /// A lane of requests by core NATS, with a replier that ends with the lane.
    pub(crate) async fn requests(&self, name: &str) -> Result<Publish, Failure> {
        let failed = |error: &dyn std::fmt::Display| Failure::new(format!("requests to {name}: {error}"));
        let connect = async |node: usize| {
            async_nats::connect(&self.servers[node % self.servers.len()]).await.map_err(|error| failed(&error))
        };
        let client = connect(0).await?;
        let replier = connect(1).await?;
        let subject = name.to_owned();
        let mut requests =
            replier.queue_subscribe(subject.clone(), subject.clone()).await.map_err(|error| failed(&error))?;
        let mut replying = JoinSet::new();
        replying.spawn(async move {
            while let Some(async_nats::Message { reply: Some(to), payload, .. }) = requests.next().await {
                // The lane counts a missing reply as an error.
                let _ = replier.publish(to, payload).await;
            }
        });
        // Waits until the subscription has propagated to the client's node.
        let begun = Instant::now();
        while client.request(subject.clone(), "".into()).await.is_err() && begun.elapsed() < START_TIMEOUT {
            sleep(Duration::from_millis(10)).await;
        }
        Ok(Arc::new(move |payload| {
            let client = client.clone();
            let subject = subject.clone();
            let _kept = &replying;
            Box::pin(async move { client.request(subject, payload).await.map(drop).map_err(|error| error.to_string()) })
        }))
    }

    /// Each stream has a durable pull consumer with explicit acknowledgements, whose answers are waited for.
    pub(crate) async fn subscribe(
        &self,
        name: &str,
        workload: &Workload,
        followed: &Followed,
    ) -> Result<JoinSet<()>, Failure> {
        let failed = |error: &dyn std::fmt::Display| Failure::new(format!("consuming {name}: {error}"));
        let contexts = self.connect(workload).await?;
        let mut subscribers = JoinSet::new();
        for (log, stream) in streams(name, workload).into_iter().enumerate() {
            let stream = contexts[log % contexts.len()].get_stream(stream).await.map_err(|error| failed(&error))?;
            let config = pull::Config {
                durable_name: Some("bench".to_owned()),
                ack_policy: AckPolicy::Explicit,
                ..pull::Config::default()
            };
            let consumer = stream.create_consumer(config).await.map_err(|error| failed(&error))?;
            let messages = consumer.stream().expires(PULL_TIME).heartbeat(PULL_TIME / 2).messages();
            let messages = messages.await.map_err(|error| failed(&error))?;
            let followed = followed.clone();
            // Exempt from cooperative scheduling, like the lanes that publish.
            subscribers.spawn(unconstrained(messages.for_each_concurrent(None, move |message| {
                let taken_at = Instant::now();
                let followed = followed.clone();
                async move {
                    let Ok(message) = message else { return };
                    if message.double_ack().await.is_ok() {
                        followed.settled(&message.payload, taken_at);
                    }
                }
            })));
        }
        Ok(subscribers)
    }

    async fn connect(&self, workload: &Workload) -> Result<Vec<Context>, Failure> {
        let mut contexts = Vec::new();
        for connection in 0..workload.connections {
            let server = &self.servers[connection % self.servers.len()];
            let client = async_nats::connect(server).await.map_err(|error| Failure::new(error.to_string()))?;
            contexts.push(async_nats::jetstream::new(client));
        }
        Ok(contexts)
    }
}

fn streams(name: &str, workload: &Workload) -> Vec<String> {
    (0..workload.logs).map(|log| format!("{name}-{log}")).collect()
}

async fn create(context: Context, name: String, allow_batch_publish: bool, limit: Option<u32>) -> Result<(), Failure> {
    let begun = Instant::now();
    loop {
        let config = Config {
            name: name.clone(),
            subjects: vec![name.clone()],
            num_replicas: 3,
            storage: StorageType::File,
            max_bytes: limit.map_or(-1, i64::from),
            allow_batch_publish,
            ..Config::default()
        };
        match context.create_stream(config).await {
            Ok(_) => return Ok(()),
            Err(error) if begun.elapsed() > START_TIMEOUT => {
                return Err(Failure::new(format!("stream {name}: {error}")));
            }
            Err(_) => sleep(Duration::from_millis(200)).await,
        }
    }
}
