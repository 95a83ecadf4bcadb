//! Quorate, through its SDK with the SDK's defaults.

use crate::followed::Followed;
use crate::workload::{Kind, Measured, Publish, Workload, random_key, random_payload};
use futures::{FutureExt, StreamExt};
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use quorate_benches::cluster::{Cluster, build_of, wait_for_leaders};
use quorate_benches::failure::Failure;
use quorate_client::{Client, Message, Publisher, Request, Retention, Route, Start, SubscriptionSpec, TopicSpec};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::{JoinSet, unconstrained};

pub(crate) struct Quorate {
    cluster: Cluster,
}

impl Quorate {
    pub(crate) fn about(binary: &Path) -> Result<[String; 2], Failure> {
        Ok([build_of(binary)?, "fdatasync on a majority before the acknowledgement".to_owned()])
    }

    pub(crate) fn start(binary: &Path) -> Result<Quorate, Failure> {
        Ok(Quorate { cluster: Cluster::start(binary, 3)? })
    }

    /// The nodes' process ids.
    pub(crate) fn pids(&self) -> Result<Vec<i32>, Failure> {
        self.cluster.nodes().iter().filter_map(|node| self.cluster.pid(node.id).transpose()).collect()
    }

    /// Creates a topic; returns the number of its partitions.
    async fn create(&self, name: &str, workload: &Workload) -> Result<u32, Failure> {
        let client = self.cluster.client()?;
        let partitions = u32::try_from(workload.logs).unwrap_or(u32::MAX);
        let spec = TopicSpec { partitions: Some(partitions), replication_factor: Some(3), ..TopicSpec::named(name) };
        let retention = Retention { bytes: workload.retention_bytes.map(u64::from), ..Retention::default() };
        client.topics().create(TopicSpec { retention: Some(retention), ..spec }).await?;
        wait_for_leaders(&client, name).await?;
        Ok(partitions)
    }

    pub(crate) async fn lanes(&self, name: &str, workload: &Workload) -> Result<Vec<Publish>, Failure> {
        let partitions = self.create(name, workload).await?;
        if let Kind::Transaction(messages) = workload.kind {
            let topics = [name.to_owned(), format!("{name}-second")];
            self.create(&topics[1], workload).await?;
            return Ok(vec![transactions(self.cluster.client()?, topics, messages)]);
        }
        // Like programs without an SDK, these lanes don't know the leaders.
        let servers = self.cluster.servers().into_iter().cycle().take(workload.logs);
        match workload.kind {
            Kind::GrpcCall => return servers.map(|server| grpc_calls(&server, name)).collect(),
            Kind::HttpCall => return servers.map(|server| http_calls(&server, name)).collect(),
            _ => {}
        }
        let mut publishers = Vec::new();
        for _ in 0..workload.connections {
            let client = Client::builder().servers(self.cluster.servers()).build()?;
            publishers.push(client.publisher(name).build().await?);
        }
        if workload.kind == Kind::Keyed {
            return Ok(publishers.into_iter().map(keyed).collect());
        }
        let lane = |partition: u32| -> Publish {
            let publisher = publishers[partition as usize % publishers.len()].clone();
            Arc::new(move |payload| {
                let publisher = publisher.clone();
                let publish = async move { publisher.publish(Message::new(payload).partition(partition)).await };
                publish.map(|outcome| outcome.map(|_| ()).map_err(|error| error.reason().to_owned())).boxed()
            })
        };
        Ok((0..partitions).map(lane).collect())
    }

    /// A lane of requests, with a replier that ends with the lane.
    pub(crate) async fn requests(&self, name: &str) -> Result<Publish, Failure> {
        let servers = self.cluster.servers();
        let name = name.to_owned();
        let client = Client::connect(&servers[0])?;
        let replier = Client::connect(&servers[1])?.replier(&name).concurrency(1_000);
        let mut replying = JoinSet::new();
        let running = replier.clone();
        replying.spawn(async move { running.run(|request: Request| async { Ok::<_, String>(request.data) }).await });
        replier.ready().await;
        Ok(Arc::new(move |payload| {
            let request = client.request(&name, payload);
            let _kept = &replying;
            Box::pin(async move { request.await.map(drop).map_err(|error| error.reason().to_owned()) })
        }))
    }

    /// Measures a new route until all messages of a topic are in another.
    pub(crate) async fn route(&self, name: &str, workload: &Workload) -> Result<Measured, Failure> {
        let client = self.cluster.client()?;
        let copy = format!("{name}-copy");
        self.create(&copy, workload).await?;
        let count = async |topic: &str| {
            let partitions = client.topics().get(topic).await?.partition_status;
            Ok::<u64, Failure>(partitions.iter().map(|partition| partition.end_offset).sum())
        };
        let messages = count(name).await?;
        let begun = Instant::now();
        client.routes().create(Route::new(name, name, [&copy]), Some(Start::Earliest)).await?;
        while count(&copy).await? < messages {
            if begun.elapsed() > 100 * workload.duration {
                return Err(Failure::new("the route doesn't catch up"));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(Measured { per_second: messages as f64 / begun.elapsed().as_secs_f64(), ..Measured::default() })
    }

    /// As many subscribers as there are connections share one subscription.
    pub(crate) async fn subscribe(
        &self,
        name: &str,
        workload: &Workload,
        followed: &Followed,
    ) -> Result<JoinSet<()>, Failure> {
        let spec = SubscriptionSpec { ordered: false, ..SubscriptionSpec::named(name, name) };
        self.cluster.client()?.subscriptions().create(spec).await?;
        let mut subscribers = JoinSet::new();
        for _ in 0..workload.connections {
            let client = Client::builder().servers(self.cluster.servers()).build()?;
            let deliveries = client.subscriber(name).build().await?;
            let followed = followed.clone();
            // Exempt from cooperative scheduling, like the lanes that publish.
            subscribers.spawn(unconstrained(deliveries.for_each_concurrent(None, move |delivery| {
                let taken_at = Instant::now();
                let followed = followed.clone();
                async move {
                    let Ok(delivery) = delivery else { return };
                    let data = delivery.message.data.clone();
                    if delivery.ack().await.is_ok() {
                        followed.settled(&data, taken_at);
                    }
                }
            })));
        }
        Ok(subscribers)
    }
}

/// A lane with one `Publish` call for each message.
fn grpc_calls(server: &str, topic: &str) -> Result<Publish, Failure> {
    let shared = Arc::new((Client::connect(server)?.unary(server), topic.to_owned()));
    Ok(Arc::new(move |payload| {
        let shared = Arc::clone(&shared);
        Box::pin(async move { shared.0.publish(&shared.1, payload).await.map_err(|error| error.reason().to_owned()) })
    }))
}

/// A lane with one `:send` for each message, over HTTP/1.1 with a kept connection for each request in flight.
fn http_calls(server: &str, topic: &str) -> Result<Publish, Failure> {
    let uri = format!("http://{server}/v1/topics/{topic}:send").parse::<hyper::Uri>();
    let uri = uri.map_err(|error| Failure::new(error.to_string()))?;
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    let client = hyper_util::client::legacy::Client::builder(TokioExecutor::new()).build(connector);
    Ok(Arc::new(move |payload| {
        let mut request = hyper::Request::new(Full::new(payload));
        *request.method_mut() = hyper::Method::POST;
        *request.uri_mut() = uri.clone();
        let response = client.request(request);
        Box::pin(async move {
            let (head, body) = response.await.map_err(|error| error.to_string())?.into_parts();
            body.collect().await.map_err(|error| error.to_string())?;
            if head.status.is_success() { Ok(()) } else { Err(head.status.to_string()) }
        })
    }))
}

/// A lane of messages with random keys.
fn keyed(publisher: Publisher) -> Publish {
    Arc::new(move |payload| {
        let publisher = publisher.clone();
        let message = Message::new(payload).ordering_key(random_key());
        Box::pin(async move { publisher.publish(message).await.map(drop).map_err(|error| error.reason().to_owned()) })
    })
}

/// A lane of transactions. One counts when its messages are in both topics.
fn transactions(client: Client, topics: [String; 2], messages: usize) -> Publish {
    Arc::new(move |payload| {
        let mut transaction = client.transaction();
        for topic in topics.iter().cycle().take(2 * messages) {
            transaction.publish(topic, Message::new(random_payload(payload.len())));
        }
        Box::pin(async move {
            let committed = transaction.commit().await.map_err(|error| error.reason().to_owned())?;
            if committed.pending == 0 { Ok(()) } else { Err("pending".to_owned()) }
        })
    })
}
