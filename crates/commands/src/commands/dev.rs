//! `quorate dev`: a local cluster of server processes, with fault injection.

use self::node_table::{NodeRow, overview, status};
use super::apply::Resources;
use crate::context::Contexts;
use crate::dev::advertise;
use crate::dev::cluster::{DevCluster, DevLock, DevNode};
use crate::dev::layout::{self, NODES_MAX};
use crate::dev::process::ProcessState;
use crate::dev::readiness::{self, Ready};
use crate::dev::secure;
use crate::directories;
use crate::failure::Failure;
use crate::output::{Output, print_line, split_lines};
use crate::terminal::notice;
use clap::{Args, Subcommand};
use nix::sys::signal::Signal;
use quorate_client::ClusterView;
use serde::Serialize;
use std::fs;
use std::path::PathBuf;

mod demo;
mod foreground;
mod node_table;
mod tour;

/// Name of the context that `quorate dev` creates and selects.
const CONTEXT: &str = "dev";

/// Run a development cluster on this machine
///
/// Starts server processes, shows a first example, and stops them with Ctrl-C. Other commands connect to this cluster
/// while it runs.
#[derive(Debug, Args)]
#[command(override_usage = "quorate dev [OPTIONS]\n       quorate dev <COMMAND>")]
pub(crate) struct Dev {
    #[command(flatten)]
    start: Start,
    #[command(subcommand)]
    command: Option<DevCommand>,
}

/// Options of starting a cluster.
#[derive(Debug, Default, PartialEq, Eq, Args)]
struct Start {
    /// Number of nodes [default: 3, or as many as the data directory has]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=NODES_MAX))]
    nodes: Option<u64>,
    /// Directory for the data. A command for the running cluster fails if that has another directory [default:
    /// `quorate/dev` in the user's data directory, or that of the running cluster]
    #[arg(long, value_name = "DIR", global = true)]
    data: Option<PathBuf>,
    /// Use a temporary directory, and delete it when the cluster stops
    #[arg(long, conflicts_with = "data")]
    ephemeral: bool,
    /// Listen on the first free ports from this one upwards, three for each node
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1024..))]
    first_port: Option<u16>,
    /// Addresses of your proxy, one for each node in the order of their ids. Clients then connect only through the
    /// proxy, while the nodes and `quorate dev` itself don't need it
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = advertise::parse_address)]
    advertise: Vec<String>,
    /// Enforce access control and use TLS, as in production. Your commands get the administrator's key automatically
    #[arg(long)]
    secure: bool,
    /// Encrypt the data directories, with a key in the file master.key beside them. The cluster stays encrypted
    #[arg(long)]
    encrypted: bool,
    /// Create the schemas, topics, subscriptions and routes of this file, as `quorate apply` does
    #[arg(long, value_name = "FILE")]
    resources: Option<PathBuf>,
    /// Return when the cluster is ready, and leave it running in the background
    #[arg(long)]
    detach: bool,
    /// Run a small shop with traffic, a route, dead letters and sagas, to try the web console
    #[arg(long)]
    demo: bool,
}

#[derive(Debug, Subcommand)]
enum DevCommand {
    /// Show the server processes with their addresses and log files
    Status,
    /// Add a node to the cluster
    Join {
        /// Addresses of your proxy, one for each node in the order of their ids. The last is for the new node
        #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = advertise::parse_address)]
        advertise: Vec<String>,
    },
    /// Stop the cluster
    Stop,
    /// Kill nodes with SIGKILL, to simulate a crash
    Kill(Choice),
    /// Pause nodes with SIGSTOP, to simulate a hang
    Pause(Choice),
    /// Resume paused nodes
    Resume(Choice),
    /// Restart nodes, also killed ones, with their data
    Restart {
        #[command(flatten)]
        choice: Choice,
        /// Addresses of your proxy, one for each node in the order of their ids. Only those of the restarted nodes may
        /// change [default: as before]
        #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = advertise::parse_address)]
        advertise: Vec<String>,
    },
    /// Run the shop of --demo on the running cluster, until Ctrl-C
    Demo,
}

/// Selects the nodes for a command.
#[derive(Debug, Args)]
struct Choice {
    /// Id of a node, `leader` or `all`
    #[arg(value_name = "leader|N|all")]
    target: Target,
    /// With `leader`: the leader of a partition of this topic [default: the node that leads most partitions]
    #[arg(long)]
    topic: Option<String>,
    /// With --topic: number of the partition
    #[arg(long, requires = "topic", default_value_t = 0)]
    partition: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Target {
    Leader,
    All,
    Node(u64),
}

impl std::str::FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Target, String> {
        match text {
            "leader" => Ok(Target::Leader),
            "all" => Ok(Target::All),
            number => number.parse().map(Target::Node).map_err(|_| "not `leader`, `all` or a node's number".to_owned()),
        }
    }
}

#[derive(Serialize)]
struct ClusterRow {
    #[serde(rename = "folder")]
    directory: PathBuf,
    servers: Vec<String>,
    nodes: Vec<NodeRow>,
}

/// The result of an action on a node.
#[derive(Serialize)]
struct ActionRow {
    node_id: u64,
    done: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pid: Option<i32>,
}

impl Dev {
    pub(crate) async fn run(&self, output: Output) -> Result<(), Failure> {
        // The parser can't check this: it would refuse every option before a command, also `--data`.
        let only_data = Start { data: self.start.data.clone(), ..Start::default() };
        if self.command.is_some() && self.start != only_data {
            return Err(Failure::usage("the options that start a cluster can't be used with a command, except --data")
                .advise("leave out those options, or the command"));
        }
        if self.command.is_some()
            && let Some(directory) = &self.start.data
        {
            DevCluster::running()?.check_directory(directory)?;
        }

        match &self.command {
            None if self.start.detach => self.start.detached(output).await,
            None => foreground::run(&self.start, output).await,
            Some(DevCommand::Status) => status(output),
            Some(DevCommand::Demo) => foreground::watch_with_demo(&DevCluster::running()?, true).await,
            Some(DevCommand::Join { advertise }) => join(advertise, output).await,
            Some(DevCommand::Stop) => stop(output).await,
            Some(DevCommand::Kill(choice)) => choice.signal(Signal::SIGKILL, "killed", output).await,
            Some(DevCommand::Pause(choice)) => choice.signal(Signal::SIGSTOP, "paused", output).await,
            Some(DevCommand::Resume(choice)) => choice.signal(Signal::SIGCONT, "resumed", output).await,
            Some(DevCommand::Restart { choice, advertise }) => choice.restart(advertise, output).await,
        }
    }
}

impl Start {
    async fn detached(&self, output: Output) -> Result<(), Failure> {
        let resources = self.resources()?;
        let _lock = DevLock::take()?;
        let mut cluster = self.begin()?;
        if let Err(failure) = serve(&mut cluster, self.secure, resources.as_ref()).await {
            end_keeping_directory(&cluster).await?;
            return Err(failure);
        }
        if self.demo {
            cluster.start_demo()?;
        }
        let row = ClusterRow {
            directory: cluster.directory.clone(),
            servers: cluster.public_addresses(),
            nodes: cluster.nodes.iter().map(NodeRow::of).collect(),
        };
        output.lines(&row, || split_lines(&format!("{}\n\n`quorate dev stop` stops it", overview(&cluster))))
    }

    fn resources(&self) -> Result<Option<Resources>, Failure> {
        self.resources.as_deref().map(Resources::read).transpose()
    }

    /// Checks that no other cluster runs, and writes the directories and configuration files.
    fn begin(&self) -> Result<DevCluster, Failure> {
        let previous_context = Contexts::load()?.current.filter(|name| name != CONTEXT);
        if let Some(cluster) = DevCluster::load()? {
            if cluster.any_process() {
                return Err(Failure::new("a development cluster is running already")
                    .advise("use it (`quorate dev status`), or stop it with `quorate dev stop`"));
            }
            // The state file is left from a cluster whose processes all ended without `quorate dev stop`, so clean up
            // after it.
            cluster.stop_demo()?;
            cluster.remove_ephemeral_directory()?;
            cluster.forget()?;
        }
        let directory = self.directory()?;
        let layouts = layout::lay_out(&directory, self.nodes, self.encrypted, self.first_port, &self.advertise);
        if layouts.is_err() && self.ephemeral {
            _ = fs::remove_dir_all(&directory);
        }
        let nodes = layouts?.into_iter().map(DevNode::new).collect();
        let mut cluster = DevCluster { directory, ephemeral: self.ephemeral, previous_context, nodes, demo: None };
        cluster.advertise(&self.advertise);
        cluster.save()?;
        Ok(cluster)
    }

    fn directory(&self) -> Result<PathBuf, Failure> {
        if self.ephemeral {
            return Ok(tempfile::Builder::new().prefix("quorate-dev-").tempdir()?.keep());
        }
        let directory = self.data.clone().map_or_else(directories::dev_data, Ok)?;
        // The path is made absolute, because later commands may run in other directories.
        Ok(std::path::absolute(directory)?)
    }
}

/// Starts all nodes and waits until they serve. Then closes the cluster if `close` is set, creates the `resources`, and
/// selects the context `dev`.
async fn serve(cluster: &mut DevCluster, close: bool, resources: Option<&Resources>) -> Result<(), Failure> {
    let ids = |cluster: &DevCluster| cluster.nodes.iter().map(|node| node.id).collect::<Vec<u64>>();
    for id in ids(cluster) {
        cluster.start(id)?;
    }
    while let Err(failure) = readiness::wait(cluster, &ids(cluster), Ready::SeesAll).await {
        if !cluster.retire_removed()? {
            return Err(failure);
        }
    }
    if close {
        secure::close(cluster).await.map_err(|failure| failure.during("closing the cluster"))?;
    }
    if let Some(resources) = resources {
        let client = readiness::client_of(cluster).build()?;
        resources.apply_quietly(&client).await.map_err(|failure| failure.during("--resources"))?;
    }
    let mut contexts = Contexts::load()?;
    secure::remember(cluster, CONTEXT, &mut contexts);
    contexts.select(CONTEXT)?;
    contexts.warn_if_overridden();
    contexts.save()
}

/// Stops all nodes, and removes the context, the state file and ephemeral data.
async fn end(cluster: &DevCluster) -> Result<(), Failure> {
    end_keeping_directory(cluster).await?;
    cluster.remove_ephemeral_directory()
}

/// Stops all nodes, but keeps the directory, whose logs explain a failure.
async fn end_keeping_directory(cluster: &DevCluster) -> Result<(), Failure> {
    cluster.stop().await?;
    let mut contexts = Contexts::load()?;
    contexts.remove(CONTEXT, cluster.previous_context.as_deref());
    contexts.save()?;
    if let Some(name) = &contexts.current {
        notice!("note: the context {name} is selected now");
    }
    cluster.forget()
}

/// Stores the addresses of the nodes in the context, after they have changed.
fn update_context(cluster: &DevCluster) -> Result<(), Failure> {
    let mut contexts = Contexts::load()?;
    secure::remember(cluster, CONTEXT, &mut contexts);
    contexts.save()
}

async fn join(advertised: &[String], output: Output) -> Result<(), Failure> {
    let _lock = DevLock::take()?;
    let mut cluster = DevCluster::running()?;
    if advertised.is_empty() && cluster.nodes.iter().any(|node| node.advertised.is_some()) {
        return Err(Failure::usage("the nodes advertise a proxy, and clients would reach the new node without it")
            .advise(format!("add --advertise {},HOST:PORT", cluster.public_addresses().join(","))));
    }
    advertise::check_list(advertised, cluster.nodes.len() + 1)?;
    advertise::check_change(advertised, &cluster.nodes, &[])?;

    let others: Vec<String> = cluster.nodes.iter().map(|node| node.peer.clone()).collect();
    let layout = layout::add(&cluster.directory, &others, secure::invitation(&cluster).await?, advertised)?;
    let id = layout.id;
    cluster.nodes.push(DevNode::new(layout));
    cluster.advertise(advertised);
    cluster.start(id)?;
    readiness::wait(&cluster, &[id], Ready::Serves).await?;

    update_context(&cluster)?;
    let row = NodeRow::of(cluster.node(id)?);
    output.result(&row, || format!("node {id} has joined; `quorate node ls` shows what it gets"))
}

async fn stop(output: Output) -> Result<(), Failure> {
    let _lock = DevLock::take()?;
    let cluster = DevCluster::running()?;
    end(&cluster).await?;
    let kept = if cluster.ephemeral {
        "data removed".to_owned()
    } else {
        format!("data kept in {}", cluster.directory.display())
    };
    for node in &cluster.nodes {
        let row = ActionRow { node_id: node.id, done: "stopped", pid: None };
        output.result(&row, || format!("node {} stopped", node.id))?;
    }
    if output.is_json() { Ok(()) } else { print_line(&kept) }
}

impl Choice {
    async fn signal(&self, signal: Signal, done: &'static str, output: Output) -> Result<(), Failure> {
        let cluster = DevCluster::running()?;
        let mut chosen = self.nodes(&cluster).await?;
        // `all` skips the stopped nodes. If every node is stopped, they stay chosen, so that signalling reports the
        // error.
        let is_there = |id: &u64| cluster.node(*id).is_ok_and(|node| node.state() != ProcessState::Gone);
        if chosen.iter().any(is_there) {
            chosen.retain(is_there);
        }
        let mut rows = Vec::new();
        // Signal all nodes before waiting for any, so that they fail together.
        for id in &chosen {
            let node = cluster.node(*id)?;
            rows.push(ActionRow { node_id: *id, done, pid: node.pid() });
            node.signal(signal)?;
        }
        for (id, row) in chosen.iter().zip(rows) {
            cluster.node(*id)?.wait_for_effect(signal).await?;
            output.result(&row, || {
                format!("node {id} {done}{}", row.pid.map_or_else(String::new, |pid| format!(" (process {pid})")))
            })?;
        }
        Ok(())
    }

    async fn restart(&self, advertised: &[String], output: Output) -> Result<(), Failure> {
        let _lock = DevLock::take()?;
        let mut cluster = DevCluster::running()?;
        cluster.retire_removed()?;
        let chosen = self.nodes(&cluster).await?;
        if !advertised.is_empty() {
            advertise::check_list(advertised, cluster.nodes.len())?;
            advertise::check_change(advertised, &cluster.nodes, &chosen)?;
            cluster.advertise(advertised);
            update_context(&cluster)?;
        }

        for id in &chosen {
            cluster.node(*id)?.ask_to_stop()?;
        }
        for id in &chosen {
            cluster.node(*id)?.wait_until_stopped().await?;
            cluster.start(*id)?;
        }
        // Without a majority there is no leader, so a node can respond but can't become ready.
        let ready = if cluster.majority_runs() { Ready::Serves } else { Ready::Answers };
        readiness::wait(&cluster, &chosen, ready).await?;
        for id in chosen {
            let pid = cluster.node(id)?.pid();
            output.result(&ActionRow { node_id: id, done: "restarted", pid }, || format!("node {id} restarted"))?;
        }
        Ok(())
    }

    async fn nodes(&self, cluster: &DevCluster) -> Result<Vec<u64>, Failure> {
        if self.topic.is_some() && self.target != Target::Leader {
            return Err(Failure::usage("--topic is only for `leader`").advise("write `leader` in place of the number"));
        }
        match self.target {
            Target::Node(id) => Ok(vec![cluster.node(id)?.id]),
            Target::All => Ok(cluster.nodes.iter().map(|node| node.id).collect()),
            Target::Leader => {
                let client = readiness::client_of(cluster).build()?;
                let view = client.cluster().get().await?;
                let leader = match &self.topic {
                    Some(topic) => leader_of(&view, topic, self.partition)?,
                    None => busiest_leader(&view),
                };
                leader.map(|id| vec![id]).ok_or_else(|| {
                    Failure::new("there is no leader at this moment")
                        .advise("see `quorate cluster health`, then try again")
                })
            }
        }
    }
}

fn leader_of(view: &ClusterView, topic: &str, partition: u32) -> Result<Option<u64>, Failure> {
    let known = view
        .topic(topic)
        .ok_or_else(|| Failure::new(format!("there is no topic {topic}")).advise("`quorate topic ls` lists them"))?;
    let partition_view = known.partitions.get(partition as usize).ok_or_else(|| {
        Failure::new(format!("{topic} has no partition {partition}"))
            .advise(format!("its partitions are 0 to {}", known.partitions.len().saturating_sub(1)))
    })?;
    Ok(partition_view.leadership.node.map(|node| node.get()))
}

/// Returns the node that leads the most partitions. Ties go to the metadata leader, then to the lowest id.
fn busiest_leader(view: &ClusterView) -> Option<u64> {
    let partitions = view.topics.values().flat_map(|topic| &topic.partitions);
    let led: Vec<_> = partitions.filter_map(|partition| partition.leadership.node).collect();
    let count = |node| led.iter().filter(|leader| **leader == node).count();
    let rank = |node| (count(node), view.metadata_leader == Some(node), std::cmp::Reverse(node));
    let leads_something = |node: &_| count(*node) > 0 || view.metadata_leader == Some(*node);
    view.nodes.keys().copied().filter(leads_something).max_by_key(|node| rank(*node)).map(|node| node.get())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_client::{Leadership, NodeId, NodeView, PartitionView, TopicId, TopicView};
    use std::collections::BTreeMap;

    #[test]
    fn a_node_argument_parses_as_leader_all_or_a_node_id() {
        assert_eq!("leader".parse(), Ok(Target::Leader));
        assert_eq!("all".parse(), Ok(Target::All));
        assert_eq!("3".parse(), Ok(Target::Node(3)));
        assert!("three".parse::<Target>().is_err());
    }

    #[test]
    fn the_leader_argument_selects_the_node_that_leads_the_most_partitions() {
        let view = |led_by: &[u64], metadata: Option<u64>| {
            let node = NodeView { address: "n:1".to_owned(), reachable: true, metadata_voter: true };
            let leads = |id: &u64| Leadership { term: 1, node: Some(NodeId::new(*id)) };
            let partition = |id: &u64| PartitionView { replicas: Vec::new(), leadership: leads(id) };
            let partitions = led_by.iter().map(partition).collect();
            let topic = TopicView { id: TopicId::new(1), partitions, max_message_bytes: 1 };
            ClusterView {
                nodes: (1..=3).map(|id| (NodeId::new(id), node.clone())).collect(),
                topics: BTreeMap::from([("tea".to_owned(), topic)]),
                metadata_leader: metadata.map(NodeId::new),
                ..ClusterView::default()
            }
        };
        assert_eq!(busiest_leader(&view(&[2, 2, 1], Some(1))), Some(2));
        assert_eq!(busiest_leader(&view(&[1, 2], Some(2))), Some(2));
        assert_eq!(busiest_leader(&view(&[], Some(3))), Some(3));
        assert_eq!(busiest_leader(&view(&[], None)), None);
        assert_eq!(leader_of(&view(&[2], None), "tea", 0).expect("it is there"), Some(2));
        assert!(leader_of(&view(&[2], None), "tea", 1).is_err());
    }
}
