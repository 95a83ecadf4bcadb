//! The clusters of one section of the survey. Each starts when a row first needs it.

use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::kafka::brokers::{self, Brokers};
use crate::peers::{self, PeerCluster};
use crate::usage::Usage;
use std::any::Any;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

/// The name of a Quorate cluster that serves only one side of one row.
pub(super) const UNUSED: &str = "unused";

/// How long a measurement waits at most for the servers to finish earlier work, in steps of [`SETTLE_STEP`].
const SETTLE_STEPS_MAX: u32 = 15;
const SETTLE_STEP: Duration = Duration::from_millis(100);

pub(super) struct Servers<'a> {
    quorate: &'a Path,
    kafka_home: Option<&'a Path>,
    started: BTreeMap<String, Result<Target, Failure>>,
}

/// A running cluster of any product.
pub(super) struct Target {
    /// The environment variables that tell a driver how to connect.
    pub(super) variables: Vec<(&'static str, String)>,
    pids: Vec<i32>,
    /// Stops the cluster when it is dropped.
    _owner: Box<dyn Any>,
}

impl<'a> Servers<'a> {
    pub(super) fn new(quorate: &'a Path, kafka_home: Option<&'a Path>) -> Self {
        Servers { quorate, kafka_home, started: BTreeMap::new() }
    }

    pub(super) async fn get(&mut self, name: &str) -> Result<&Target, Failure> {
        if !self.started.contains_key(name) {
            let target = self.start(name).await;
            self.started.insert(name.to_owned(), target);
        }
        self.started[name].as_ref().map_err(Failure::clone)
    }

    pub(super) fn stop(&mut self, name: &str) {
        self.started.remove(name);
    }

    async fn start(&self, name: &str) -> Result<Target, Failure> {
        let PeerCluster { servers, processes } = match name {
            "quorate" | UNUSED => return Target::of(Cluster::start(self.quorate, 3)?),
            "encrypted" => return Target::of(Cluster::start_with(self.quorate, 3, &["--encrypted"])?),
            "secured" => return Target::secured(Cluster::start_with(self.quorate, 3, &["--secure"])?),
            "nats" => peers::start_nats("nats-server", false).await?,
            "nats-fsync" => peers::start_nats("nats-server", true).await?,
            "etcd" => peers::start_etcd().await?,
            "rabbitmq" => {
                let script = peers::rabbitmq_script(None);
                peers::start_rabbitmq(&script.ok_or_else(|| Failure::new("rabbitmq-server is missing"))?).await?
            }
            "kafka" => {
                let home = self.kafka_home.filter(|home| brokers::version(home).is_some());
                let home = home.ok_or_else(|| Failure::new("Kafka's jars are missing; see --kafka-home"))?;
                let Brokers { bootstrap, processes } = Brokers::start(home).await?;
                PeerCluster { servers: bootstrap, processes }
            }
            _ => return Err(Failure::new(format!("there are no servers called {name}"))),
        };
        let variables = vec![("QUORATE_SERVER", servers.join(","))];
        Ok(Target { variables, pids: processes.pids()?, _owner: Box::new(processes) })
    }
}

impl Target {
    fn of(cluster: Cluster) -> Result<Target, Failure> {
        let variables = vec![("QUORATE_SERVER", cluster.servers().join(","))];
        Ok(Target { variables, pids: cluster.pids()?, _owner: Box::new(cluster) })
    }

    /// The drivers get a key with a grant on their resources, as an application would, and not the administrator's.
    fn secured(cluster: Cluster) -> Result<Target, Failure> {
        let data = cluster.data_directories()?.swap_remove(0);
        let [key, authority] = ["survey.key", "ca.pem"].map(|name| format!("{}/../../{name}", data.display()));
        cluster.quorate(&["access", "key", "create", "survey", "--role", "owner", "--on", "*", "--file", &key])?;
        let mut target = Target::of(cluster)?;
        target.variables.extend([("QUORATE_KEY_FILE", key), ("QUORATE_CA_FILE", authority)]);
        Ok(target)
    }

    pub(super) fn cpu(&self) -> Result<Duration, Failure> {
        self.pids.iter().map(|pid| Ok(Usage::of(*pid)?.cpu)).sum()
    }

    /// Waits until the servers are nearly idle, so that a load doesn't pay for its preparation or an earlier load.
    pub(super) async fn settle(&self) -> Result<(), Failure> {
        for _ in 0..SETTLE_STEPS_MAX {
            let before = self.cpu()?;
            tokio::time::sleep(SETTLE_STEP).await;
            if self.cpu()?.saturating_sub(before) <= SETTLE_STEP / 5 {
                break;
            }
        }
        Ok(())
    }
}
