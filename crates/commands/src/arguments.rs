//! The top-level command line: global options and the list of commands.

use crate::commands::access::AccessCommand;
use crate::commands::apply::Apply;
use crate::commands::backup::BackupCommand;
use crate::commands::bench::BenchCommand;
use crate::commands::blob::BlobCommand;
use crate::commands::cluster::ClusterCommand;
use crate::commands::completion::Completion;
use crate::commands::context::ContextCommand;
use crate::commands::dev::Dev;
use crate::commands::diagnose::Diagnose;
use crate::commands::dlq::DlqCommand;
use crate::commands::explain::Explain;
use crate::commands::gateway::Gateway;
use crate::commands::generate::GenerateCommand;
use crate::commands::group::GroupCommand;
use crate::commands::kafka::KafkaCommand;
use crate::commands::keyring::KeyringCommand;
use crate::commands::kv::KvCommand;
use crate::commands::ledger::LedgerCommand;
use crate::commands::master_key::MasterKeyCommand;
use crate::commands::message::MessageCommand;
use crate::commands::mirror::MirrorCommand;
use crate::commands::node::NodeCommand;
use crate::commands::partition::PartitionCommand;
use crate::commands::publish::Publish;
use crate::commands::read::Read;
use crate::commands::request::{AnswerRequests, SendRequest};
use crate::commands::restore::Restore;
use crate::commands::route::RouteCommand;
use crate::commands::saga::SagaCommand;
use crate::commands::schedule::ScheduleCommand;
use crate::commands::schema::SchemaCommand;
use crate::commands::server::Server;
use crate::commands::stream::StreamCommand;
use crate::commands::subscribe::Subscribe;
use crate::commands::subscription::SubscriptionCommand;
use crate::commands::topic::TopicCommand;
use crate::commands::trace::TraceMessage;
use crate::commands::transaction::TransactionCommand;
use crate::connect::Connect;
use crate::output::Format;
use clap::error::ErrorKind;
use clap::{Arg, CommandFactory, FromArgMatches, Parser, Subcommand};
use std::ffi::OsStr;
use std::fmt::Write as _;

/// A replicated message broker: server and client in one binary.
#[derive(Debug, Parser)]
#[command(name = "quorate", version, propagate_version = true, after_help = EXIT_CODES)]
pub(crate) struct Arguments {
    #[command(flatten)]
    pub(crate) connect: Connect,

    /// Output format
    #[arg(short, long, global = true, help_heading = COMMON, value_enum, default_value_t = Format::Text)]
    pub(crate) output: Format,

    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Help heading of the global options, which follow a command's own.
pub(crate) const COMMON: &str = "Common options";

const EXIT_CODES: &str = "Exit codes: 0 success, 1 failure, 2 wrong usage, 3 partial result, 10 unhealthy cluster.";

/// The headings of `quorate --help`, each with its commands.
const GROUPS: [(&str, &str); 4] = [
    ("Everyday commands", "dev topic subscription pub sub read message dlq trace apply diagnose explain context"),
    ("Messaging commands", "schedule route schema transaction request reply saga stream kv group kafka"),
    ("Operating commands", "server gateway cluster node partition access backup restore mirror master-key generate"),
    ("Other commands", "bench blob keyring ledger completion version"),
];

impl Arguments {
    /// Parses the arguments and the environment of this process. The parser returns help as an error.
    pub(crate) fn of_process() -> Result<Self, clap::Error> {
        // An empty environment variable counts as unset, as it does in the SDKs.
        let arguments = Self::parse_ignoring(OsStr::is_empty)?;
        // The environment's credentials belong to the environment's cluster.
        if arguments.connect.names_context() { Self::parse_ignoring(|_| true) } else { Ok(arguments) }
    }

    /// Parses the arguments without the environment variables whose values are to be ignored.
    fn parse_ignoring(is_ignored: fn(&OsStr) -> bool) -> Result<Self, clap::Error> {
        let without_ignored = |argument: Arg| match argument.get_env().and_then(std::env::var_os) {
            Some(value) if is_ignored(&value) => argument.env(None::<&str>),
            _ => argument,
        };
        let parser = || Self::command().mut_args(without_ignored);
        let matches = match parser().try_get_matches() {
            // Grouping renders help, so other commands don't pay for it.
            Err(error) if is_help(&error) => with_groups(parser()).try_get_matches(),
            matches => matches,
        };
        Self::from_arg_matches(&matches?)
    }
}

fn is_help(error: &clap::Error) -> bool {
    matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand)
}

/// Lists the commands under the headings of [`GROUPS`]. The parser can only list them under one.
fn with_groups(parser: clap::Command) -> clap::Command {
    let style = *parser.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in GROUPS {
        let commands = names.split(' ').filter_map(|name| parser.find_subcommand(name).cloned());
        let mut group = clap::Command::new("group")
            .subcommands(commands.enumerate().map(|(position, command)| command.display_order(position)))
            .disable_help_subcommand(true)
            .help_template("{subcommands}");
        _ = writeln!(template, "{style}{heading}:{style:#}\n{}", group.render_help().ansi());
    }
    parser
        .mut_subcommands(|command| command.hide(true))
        .override_usage("quorate [OPTIONS] <COMMAND>")
        .help_template(template + "{all-args}{after-help}")
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Dev(Dev),
    /// Run a node of a cluster
    Server(Server),
    Gateway(Gateway),
    /// Create, list, change and delete topics
    #[command(subcommand)]
    Topic(TopicCommand),
    /// Create, list, change, seek and delete subscriptions. Each gets every message of its topic and shares them among
    /// its consumers
    #[command(subcommand)]
    Subscription(SubscriptionCommand),
    /// Show the members and lag of Kafka's consumer groups, set their offsets, delete them
    #[command(subcommand)]
    Group(GroupCommand),
    Apply(Apply),
    #[command(name = "pub", visible_aliases = ["publish", "produce"])]
    Publish(Publish),
    #[command(name = "sub", visible_aliases = ["subscribe", "consume"])]
    Subscribe(Subscribe),
    /// List, show, redrive and purge dead letters
    #[command(subcommand)]
    Dlq(DlqCommand),
    /// Show, list and delete individual messages
    #[command(subcommand)]
    Message(MessageCommand),
    Read(Read),
    Trace(TraceMessage),
    /// Publish to several topics, all or nothing
    #[command(subcommand)]
    Transaction(TransactionCommand),
    /// Create and manage routes, by which the broker republishes a topic's messages to other topics
    #[command(subcommand)]
    Route(RouteCommand),
    /// Download large payloads; `quorate pub --blob` publishes them
    #[command(subcommand)]
    Blob(BlobCommand),
    /// Append to, read and delete the event streams of a keyed topic
    #[command(subcommand)]
    Stream(StreamCommand),
    /// Get, put, delete, list and watch the values of a key-value store
    #[command(subcommand)]
    Kv(KvCommand),
    /// Publish a message, or submit a task, by a cron expression or at an interval
    #[command(subcommand)]
    Schedule(ScheduleCommand),
    /// Manage Avro, Protobuf and JSON schemas, and make topics enforce them
    #[command(subcommand)]
    Schema(SchemaCommand),
    /// Create the topics of a Kafka cluster, and compare their settings
    #[command(subcommand)]
    Kafka(KafkaCommand),
    /// List and count the sagas of a bus; retry or skip stuck steps
    #[command(subcommand)]
    Saga(SagaCommand),
    Request(SendRequest),
    Reply(AnswerRequests),
    /// Show the status and health of the cluster, rebalance it, restart it node by node
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// List, drain, replace and remove nodes. `quorate server --join` adds one
    #[command(subcommand)]
    Node(NodeCommand),
    /// List partitions, move their replicas, transfer their leadership
    #[command(subcommand)]
    Partition(PartitionCommand),
    Diagnose(Diagnose),
    /// Create, list, verify and prune backups in a directory or a bucket
    #[command(subcommand)]
    Backup(BackupCommand),
    Restore(Restore),
    /// Create and rotate the key files that encrypt data directories and backups
    #[command(subcommand)]
    MasterKey(MasterKeyCommand),
    /// Keep copies of another cluster's topics in this one, and promote them after a disaster
    #[command(subcommand)]
    Mirror(MirrorCommand),
    /// Manage API keys, grants, quotas and the access mode
    #[command(subcommand)]
    Access(AccessCommand),
    /// Create and rotate the keys for end-to-end encryption and signatures
    #[command(subcommand)]
    Keyring(KeyringCommand),
    /// Make a topic tamper-evident: sign it, prove single messages, audit it
    #[command(subcommand)]
    Ledger(LedgerCommand),
    /// Measure the throughput and latency of a cluster
    #[command(subcommand)]
    Bench(BenchCommand),
    Explain(Explain),
    /// Print configuration for Prometheus and Grafana: alerts and a dashboard
    #[command(subcommand)]
    Generate(GenerateCommand),
    /// Choose the cluster that commands connect to
    #[command(subcommand)]
    Context(ContextCommand),
    Completion(Completion),
    /// Print the version
    Version,
}

/// Appends `[default: …]` to an argument's help.
pub(crate) fn with_default(argument: Arg, defaults: &[(&str, &str)]) -> Arg {
    let default = defaults.iter().find(|(name, _)| argument.get_id() == name);
    let help = default.zip(argument.get_help()).map(|((_, default), help)| format!("{help} [default: {default}]"));
    match help {
        Some(help) => argument.help(help),
        None => argument,
    }
}

/// Returns a help text that lists an argument's values. The parser accepts others too: a newer cluster may know them.
pub(crate) fn one_of(what: &str, values: &[impl ToString]) -> String {
    format!("{what}: {}", values.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Command;

    fn check(command: &Command) {
        let name = command.get_name();
        assert!(command.get_about().is_some(), "{name} has no description");
        for argument in command.get_arguments() {
            assert!(argument.get_help().is_some(), "{} of {name} has no help", argument.get_id());
        }
        command.get_subcommands().for_each(check);
    }

    #[test]
    fn every_command_is_in_one_group_of_the_help() {
        let parser = Arguments::command();
        let mut commands = Vec::from_iter(parser.get_subcommands().map(Command::get_name));
        let mut grouped = Vec::from_iter(GROUPS.iter().flat_map(|group| group.1.split(' ')));
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(commands, grouped);
    }

    #[test]
    fn every_command_and_argument_has_help() {
        let mut command = Arguments::command();
        command.build();
        check(&command);
    }
}
