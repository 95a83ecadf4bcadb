//! `cargo xtask bench`: builds the broker and the benchmark program, and runs the latter.

use crate::steps::{Done, Failure, Steps, run};
use crate::tasks::BUILD_ADVICE;
use crate::versions::{self, RELEASED};
use crate::workspace::Workspace;
use crate::{kafka, rocksdb, setup, tools};
use clap::{Args, Subcommand};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;

/// The clients of other brokers have a workspace and a lock file of their own.
const PEERS: &str = "benches/peers/Cargo.toml";

#[derive(Args)]
pub(crate) struct Bench {
    /// Measure a release build [default: the same without link-time optimisation, which takes minutes]
    #[arg(long)]
    release: bool,
    /// Measure the build that tests use: only ratios mean anything then
    #[arg(long, conflicts_with = "release")]
    dev: bool,
    #[command(subcommand)]
    measurement: Measurement,
}

#[derive(Subcommand)]
enum Measurement {
    /// Run the same load on NATS JetStream, RabbitMQ and Kafka, if they are installed
    Peers(Rest),
    /// Each feature through each interface, beside a peer or the plain path; needs go and python3
    Survey(Rest),
    /// Throughput and latency against partitions, message size, messages in flight, backlog; with plots
    Sweep(Rest),
    /// Compare an older version with this one, or an open cluster with a closed one
    Compare(Compare),
    /// How long publishing and consuming stop when nodes are killed, frozen, restarted
    Failover(Rest),
    /// The share of publishes and retries that succeed while nodes are killed
    Availability(Rest),
    /// CPU and memory of an idle cluster
    Idle(Rest),
    /// Peak memory of a node under load and overload, and the time of a restart after a crash
    Memory(Rest),
    /// Latency, processor time and memory at 1,000 and 10,000 messages per second
    Steady(Rest),
    /// Latency while retention or a deleted topic frees space
    Removal(Rest),
    /// Latency in the seconds in which RocksDB flushes or compacts, against the other seconds
    Stalls(Rest),
    /// Instructions per message on each path; needs valgrind, kcat and curl
    Instructions(Rest),
    /// Latency of a small caller beside a greedy one
    Neighbours(Rest),
    /// Loading a stream among millions of events, and the cost of an expected version
    Streams(Rest),
    /// Time and memory of a compaction, and the latency of publishes beside it
    Compaction(Rest),
    /// Cold reads from MinIO at a distance, their memory, and the bytes of a replica's move
    Tier(Rest),
    /// The cost of many filtered subscriptions, and the memory of idle ones and of past producers
    Subscriptions(Rest),
    /// A model of replacing one node of a large cluster: planning, and sending the map
    Scale(Rest),
    /// Google's Go client against Quorate and against Google's emulator and fake, and HTTP; needs go
    Pubsub(Rest),
    /// Kafka's own load tools against Quorate and against Kafka; needs mvn
    Kafka(KafkaTools),
}

/// Further options are passed on; `--help` lists them.
#[derive(Args)]
#[command(disable_help_flag = true)]
struct KafkaTools {
    /// Measure this binary instead of building one; must be the first option
    #[arg(long, value_name = "FILE")]
    quorate: Option<PathBuf>,
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

/// Arguments for the benchmark program; `--help` lists them.
#[derive(Args)]
#[command(disable_help_flag = true)]
struct Rest {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

/// Further options are passed on: `--only LOADS`, `--rounds` and `--seconds`.
#[derive(Args)]
struct Compare {
    /// The older version: any commit that git knows. Both versions are built without link-time optimisation
    #[arg(long, value_name = "REV", default_value = RELEASED)]
    from: String,
    /// Compare a closed cluster with an open one instead of an older version
    #[arg(long)]
    secure: bool,
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

impl Measurement {
    /// The program that measures, its subcommand if it has any, and the user's arguments for it.
    fn invocation(&self) -> (&'static str, Option<&'static str>, &Vec<String>) {
        match self {
            Self::Peers(rest) => ("quorate-peers", None, &rest.arguments),
            Self::Pubsub(rest) => ("measure-pubsub", None, &rest.arguments),
            Self::Compare(compare) => ("measure", Some("compare"), &compare.arguments),
            Self::Kafka(tools) => ("measure", Some("kafka"), &tools.arguments),
            Self::Survey(rest) => ("measure", Some("survey"), &rest.arguments),
            Self::Sweep(rest) => ("measure", Some("sweep"), &rest.arguments),
            Self::Failover(rest) => ("measure", Some("failover"), &rest.arguments),
            Self::Availability(rest) => ("measure", Some("availability"), &rest.arguments),
            Self::Neighbours(rest) => ("measure", Some("neighbours"), &rest.arguments),
            Self::Steady(rest) => ("measure", Some("steady"), &rest.arguments),
            Self::Removal(rest) => ("measure", Some("removal"), &rest.arguments),
            Self::Stalls(rest) => ("measure", Some("stalls"), &rest.arguments),
            Self::Instructions(rest) => ("measure", Some("instructions"), &rest.arguments),
            Self::Compaction(rest) => ("measure", Some("compaction"), &rest.arguments),
            Self::Subscriptions(rest) => ("measure", Some("subscriptions"), &rest.arguments),
            Self::Tier(rest) => ("measure", Some("tier"), &rest.arguments),
            Self::Scale(rest) => ("measure", Some("scale"), &rest.arguments),
            Self::Streams(rest) => ("measure", Some("streams"), &rest.arguments),
            Self::Idle(rest) => ("measure", Some("idle"), &rest.arguments),
            Self::Memory(rest) => ("measure", Some("memory"), &rest.arguments),
        }
    }
}

/// Provides the peers that can be installed without starting a service, and a Python with the optimised SDK.
fn prepare_survey(workspace: &Workspace, arguments: &[String]) -> Result<Done, Failure> {
    setup::try_install(workspace, &[tools::NATS, tools::ETCD])?;
    tools::with(workspace, &[tools::MAVEN], || kafka::download(workspace))?;
    if arguments.iter().any(|argument| argument.starts_with("--python") || argument == "--help") {
        return Ok(Done::Passed);
    }
    let mut install = workspace.command(workspace.root.join("benches/survey/install_python.sh"));
    run(install.env("CARGO_TARGET_DIR", &workspace.target), "Read the first failure above, or pass --python FILE.")
}

impl Bench {
    pub(crate) fn run(&self) -> Result<(), Failure> {
        let mut workspace = Workspace::find()?;
        let (profile, _) = self.profile();
        let (older, secure) = match &self.measurement {
            Measurement::Compare(compare) => ((!compare.secure).then_some(&compare.from), compare.secure),
            _ => (None, false),
        };

        let mut steps = Steps::new(if older.is_some() { 4 } else { 3 });
        steps.run("RocksDB", || rocksdb::provide_compiled(&mut workspace))?;
        let mut sides: Vec<String> = secure.then(|| "--secure".to_owned()).into_iter().collect();
        if let Some(revision) = older {
            steps.run(&format!("build {revision}"), || {
                let older = versions::build(&workspace, revision)?;
                sides = vec!["--before".to_owned(), older.display().to_string()];
                Ok(Done::Passed)
            })?;
        }
        steps.run(&format!("build, {profile} profile"), || self.build(&workspace))?;

        let (program, name, rest) = self.measurement.invocation();
        let mut command = workspace.command(workspace.built(profile, program));
        let mut quorate = workspace.built(profile, "quorate");
        if let Measurement::Kafka(tools) = &self.measurement {
            quorate = tools.quorate.clone().unwrap_or(quorate);
        }
        if matches!(self.measurement, Measurement::Kafka(_) | Measurement::Survey(_)) {
            command.env("KAFKA_HOME", kafka::home(&workspace));
        }
        command.env("SURVEY_PYTHON", workspace.target.join("sdks/python/survey/bin/python"));
        command.arg("--quorate").arg(quorate);
        command.args(name).args(sides).args(rest).current_dir(&workspace.root);
        steps.run(name.unwrap_or(program), || {
            // Replaces this process, so that Ctrl-C reaches the benchmark and it can stop its cluster.
            let error = command.exec();
            Err(Failure::new(format!("`{program}` could not be started: {error}."), BUILD_ADVICE))
        })
    }

    /// Builds this version's `quorate`, unless the user has named a binary, and the programs that measure it.
    fn build(&self, workspace: &Workspace) -> Result<Done, Failure> {
        let (profile, flags) = self.profile();
        let build = |arguments: &[&str]| {
            let arguments: Vec<&str> = ["build", "--locked"].into_iter().chain(arguments.iter().copied()).collect();
            run(workspace.cargo(&arguments).args(flags), BUILD_ADVICE)
        };

        // Without `--workspace`, cargo would select other features and compile half of the crates again.
        if !self.names_binary() {
            build(&["--workspace", "--bin", "quorate", "--bin", "measure"])?;
        }
        match self.measurement {
            Measurement::Peers(_) => build(&["--manifest-path", PEERS, "--bins"]),
            Measurement::Kafka(_) => {
                build(&["--workspace", "--bin", "measure"])?;
                kafka::download(workspace)
            }
            Measurement::Survey(ref rest) => prepare_survey(workspace, &rest.arguments),
            Measurement::Pubsub(_) => {
                let mut go = workspace.command("go");
                go.args(["build", "-o"]).arg(workspace.built(profile, "measure-pubsub")).arg("./bench");
                run(go.current_dir(workspace.root.join(crate::clients::DIRECTORY).join("go")), "Install Go.")
            }
            _ => Ok(Done::Passed),
        }
    }

    /// Whether the measurement is given a `quorate` binary, so that none has to be built.
    fn names_binary(&self) -> bool {
        match &self.measurement {
            Measurement::Peers(rest) => rest.arguments.iter().any(|argument| argument.starts_with("--quorate")),
            Measurement::Kafka(tools) => tools.quorate.is_some(),
            _ => false,
        }
    }

    /// The directory of the binaries, and the options of `cargo build` that put them there.
    fn profile(&self) -> (&'static str, &'static [&'static str]) {
        match self.measurement {
            Measurement::Compare(Compare { secure: false, .. }) => (versions::DIRECTORY, versions::FLAGS),
            // Only the program that starts the tools is built.
            Measurement::Kafka(KafkaTools { quorate: Some(_), .. }) => ("debug", &["--examples"]),
            _ if self.release => ("release", &["--release"]),
            // See `features::BUILD_LIKE_TESTS`.
            _ if self.dev => ("debug", &["--examples"]),
            _ => (versions::DIRECTORY, versions::FLAGS),
        }
    }
}
