//! Starts three Kafka brokers that are their own controllers (KRaft).

use crate::failure::Failure;
use crate::processes::{Processes, free_ports};
use std::path::Path;
use std::process::{Command, Stdio};

/// A cluster id is any 16 bytes in base64.
const CLUSTER_ID: &str = "cXVvcmF0ZS1iZW5jaDEyMw";

/// Running brokers. Dropping this stops them and deletes their data.
#[derive(Debug)]
pub struct Brokers {
    /// The addresses of the brokers.
    pub bootstrap: Vec<String>,
    /// Their processes.
    pub processes: Processes,
}

impl Brokers {
    /// Starts the brokers from the jars in `libs` of `home`, and waits until they listen.
    ///
    /// # Errors
    /// If a broker can't be started.
    pub async fn start(home: &Path) -> Result<Brokers, Failure> {
        let mut processes = Processes::new()?;
        let ports: [u16; 6] = free_ports()?;
        let (client_ports, controller_ports) = ports.split_at(3);
        let voters: Vec<String> =
            (1..).zip(controller_ports).map(|(node, port): (u32, _)| format!("{node}@127.0.0.1:{port}")).collect();

        let mut configs = Vec::new();
        for (node, (client, controller)) in (1..).zip(client_ports.iter().zip(controller_ports)) {
            let data = processes.directory().join(format!("data-{node}"));
            // As in `quorate dev`, a group's first rebalance isn't delayed. A consumer's JVM would use the delay to
            // compile, which its rate doesn't count.
            let text = format!(
                "process.roles=broker,controller\nnode.id={node}\ncontroller.quorum.voters={}\n\
                 listeners=PLAINTEXT://127.0.0.1:{client},CONTROLLER://127.0.0.1:{controller}\n\
                 advertised.listeners=PLAINTEXT://127.0.0.1:{client}\ncontroller.listener.names=CONTROLLER\n\
                 listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT\nlog.dirs={}\n\
                 default.replication.factor=3\nmin.insync.replicas=2\noffsets.topic.replication.factor=3\n\
                 group.initial.rebalance.delay.ms=0\nlog.retention.check.interval.ms=1000\n\
                 log.segment.delete.delay.ms=1000\n",
                voters.join(","),
                data.display()
            );
            configs.push(processes.write(&format!("k{node}.properties"), &text)?);
        }

        // Kafka starts only on a data directory that its storage tool has formatted.
        let mut formatting = Vec::new();
        for config in &configs {
            let mut format = java(home, "kafka.tools.StorageTool");
            format.args(["format", "--cluster-id", CLUSTER_ID, "--config"]).arg(config);
            formatting.push(format.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?);
        }
        for child in formatting {
            let output = child.wait_with_output()?;
            if !output.status.success() {
                return Err(Failure::new(format!("Kafka: {}", String::from_utf8_lossy(&output.stderr))));
            }
        }

        for (node, config) in (1..).zip(&configs) {
            processes.start(&format!("k{node}"), java(home, "kafka.Kafka").arg(config))?;
        }
        for (node, port) in (1..).zip(client_ports) {
            processes.wait_for_port(&format!("k{node}"), *port).await?;
        }
        let bootstrap = client_ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        Ok(Brokers { bootstrap, processes })
    }
}

/// Returns the version of the broker's jar in `libs` of `home`.
#[must_use]
pub fn version(home: &Path) -> Option<String> {
    let files = std::fs::read_dir(home.join("libs")).ok()?;
    let mut names = files.filter_map(|file| file.ok()?.file_name().into_string().ok());
    names.find_map(|name| {
        Some(name.strip_prefix("kafka_2.13-")?.strip_suffix(".jar")?.to_owned()).filter(|rest| !rest.contains('-'))
    })
}

/// The command that runs one of Kafka's classes.
pub(super) fn java(home: &Path, class: &str) -> Command {
    let mut command = Command::new("java");
    command.args(["-Xmx1g", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp"]);
    command.arg(home.join("libs/*")).arg(class);
    command
}
