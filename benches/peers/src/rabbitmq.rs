//! RabbitMQ: quorum queues on three nodes, publisher confirms.

use crate::workload::{Publish, Workload};
use futures::FutureExt;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Confirmation, Connection, ConnectionProperties};
use quorate_benches::failure::Failure;
use quorate_benches::peers::{PeerCluster, start_rabbitmq};
use quorate_benches::processes::Processes;
use std::sync::Arc;

/// The AMQP delivery mode for messages that are stored on disk.
const PERSISTENT: u8 = 2;

pub(crate) struct RabbitMq {
    uris: Vec<String>,
    pub(crate) processes: Option<Processes>,
}

impl RabbitMq {
    /// Version and durability. The version is in the name of the broker's own plugin directory: asking the broker's
    /// tools would leave an Erlang name server behind.
    pub(crate) fn about(script: &str) -> [String; 2] {
        let version = || {
            let plugins = std::fs::canonicalize(script).ok()?.parent()?.with_file_name("plugins");
            let mut names = plugins.read_dir().ok()?.flatten().map(|entry| entry.file_name());
            names.find_map(|name| Some(name.to_str()?.strip_prefix("rabbit-")?.to_owned()))
        };
        [format!("RabbitMQ {}", version().as_deref().unwrap_or("of an unknown version")), RabbitMq::durability()]
    }

    pub(crate) fn durability() -> String {
        "quorum queues, fdatasync on a majority before the confirm (their default)".to_owned()
    }

    pub(crate) fn at(uris: &str) -> RabbitMq {
        RabbitMq { uris: uris.split(',').map(str::to_owned).collect(), processes: None }
    }

    pub(crate) async fn start(script: &str) -> Result<RabbitMq, Failure> {
        let PeerCluster { servers, processes } = start_rabbitmq(script).await?;
        Ok(RabbitMq { uris: servers, processes: Some(processes) })
    }

    pub(crate) async fn lanes(&self, name: &str, workload: &Workload) -> Result<Vec<Publish>, Failure> {
        let failed = |error: lapin::Error| Failure::new(format!("RabbitMQ: {error}"));
        let mut connections = Vec::new();
        for connection in 0..workload.connections {
            connections.push(Arc::new(connect(&self.uris[connection % self.uris.len()]).await?));
        }

        let mut lanes = Vec::new();
        for log in 0..workload.logs {
            let connection = Arc::clone(&connections[log % connections.len()]);
            let channel = connection.create_channel().await.map_err(failed)?;
            channel.confirm_select(ConfirmSelectOptions::default()).await.map_err(failed)?;

            let queue = format!("{name}-{log}");
            let mut arguments = FieldTable::default();
            arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
            arguments.insert("x-quorum-initial-group-size".into(), AMQPValue::LongInt(3));
            if let Some(bytes) = workload.retention_bytes {
                arguments.insert("x-max-length-bytes".into(), AMQPValue::LongLongInt(bytes.into()));
            }
            let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
            channel.queue_declare(queue.as_str().into(), options, arguments).await.map_err(failed)?;

            let lane: Publish = Arc::new(move |payload| {
                let channel = channel.clone();
                let queue = queue.clone();
                let connection = Arc::clone(&connection);
                let publish = async move {
                    // The connection lives as long as something is published over it.
                    let _connection = connection;
                    let properties = BasicProperties::default().with_delivery_mode(PERSISTENT);
                    let options = BasicPublishOptions::default();
                    let sent = channel.basic_publish("".into(), queue.as_str().into(), options, &payload, properties);
                    let confirm = sent.await.map_err(|error| error.to_string())?;
                    match confirm.await.map_err(|error| error.to_string())? {
                        Confirmation::Ack(_) => Ok(()),
                        _ => Err("not confirmed".to_owned()),
                    }
                };
                publish.boxed()
            });
            lanes.push(lane);
        }
        Ok(lanes)
    }
}

async fn connect(uri: &str) -> Result<Connection, Failure> {
    let connected = Connection::connect(uri, ConnectionProperties::default()).await;
    connected.map_err(|error| Failure::new(format!("RabbitMQ at {uri}: {error}")))
}
