//! All automation of the repository, in Rust: `cargo xtask <task>`.
//!
//! - [`bench`]: measurements of whole clusters
//! - [`clients`]: tests with Pub/Sub and Kafka clients
//! - [`coverage`]: which lines the tests execute
//! - [`jepsen`]: clusters under faults, simulated and real
//! - [`kafka`]: Kafka's jars, and the Java programs that use them
//! - [`linters`]: cargo-deny, and the linters of other languages
//! - [`optimise`]: the profile-guided build
//! - [`package`]: the Debian package, the Python wheels, the image and the Helm chart
//! - [`pytest`]: tests written in Python
//! - [`programs`]: builds test programs, and lists their tests
//! - [`rocksdb`]: compiles RocksDB once for all clones
//! - [`sabotage`]: planted bugs that the tests must catch
//! - [`suites`]: the suites of tests, and how they are run
//! - [`tools`], [`setup`]: the tools that tasks need from the system, and their installation
//! - [`workspace`], [`features`]: cargo's environment, and the features that all builds share
//! - [`tasks`]: the tasks themselves, as lists of steps
//! - [`steps`]: how a step is announced, timed and reported
//! - [`upgrade`]: the last release, upgraded under load
//! - [`tidy`]: checks of the repository's own conventions

use clap::{Parser, Subcommand};
use std::process::ExitCode;

mod bench;
mod clients;
mod coverage;
mod features;
mod jepsen;
mod kafka;
mod linters;
mod optimise;
mod package;
mod programs;
mod pytest;
mod rocksdb;
mod sabotage;
mod setup;
mod steps;
mod suites;
mod tasks;
mod tidy;
mod toolchain;
mod tools;
mod upgrade;
mod versions;
mod workspace;

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Set-up, development cluster, tests and checks")]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Install a C++ compiler and libclang if they are missing, and compile RocksDB for all builds in this clone
    Setup {
        /// Also install the tools of all tests and of `verify`, and accept a prebuilt RocksDB. No service is started
        #[arg(long)]
        tests: bool,
    },
    /// Set up, build, and run a three-node cluster of processes until Ctrl-C
    Dev {
        /// Passed on to `quorate dev`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Set up, build, and run the tests; `--help` lists the suites
    Test(suites::Test),
    /// Run the tests with instrumented programs, and report which lines they execute; needs rustup
    Coverage,
    /// Test with Pub/Sub and Kafka clients for Python, Go, Node and Java; needs go, npm and mvn
    Clients {
        /// Passed on to pytest
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Make a release build that is optimised with a profile of all protocols; takes two release builds
    Optimise,
    /// Build the archive, Debian package, wheels and chart of a release; test them, the image and the Compose file
    Package(package::Package),
    /// Measure clusters of processes on this machine
    Bench(bench::Bench),
    /// Run clusters of processes under faults, and check the clients' history
    Chaos(jepsen::Rest),
    /// Kill, pause or isolate a partition's leader repeatedly, check the history, and print how long publishing stops
    Failover(jepsen::Rest),
    /// Run three zones at a distance, cut one off, and print the latency of publishes
    Zones(jepsen::Rest),
    /// Run a cluster of the last release under load, and upgrade it node by node
    Upgrade(upgrade::Upgrade),
    /// Build the `quorate` of an older version, unless it was built before, and print its path
    BuildVersion {
        /// Any commit that git knows
        revision: String,
    },
    /// Run many seeds of the simulation, and shrink what fails
    Sim(jepsen::Sweep),
    /// Compare a simulated cluster with the reference model, and shrink what fails
    Reference(jepsen::Sweep),
    /// Plant bugs one at a time, and check that a test catches each
    ///
    /// Builds the tests and the simulation again, with the feature `sabotage`. Each bug's test must fail within its
    /// time limit, with the expected output, and pass without the bug. All output is kept in `sabotage` in the target
    /// directory.
    Sabotage(sabotage::Sabotage),
    /// Check everything that can be checked without running tests; writes nothing
    Verify,
    /// Fix the findings of `verify` that tools can fix
    Fix,
    /// Run a command, and print its processor time. The test runner starts each job in this way
    #[command(hide = true)]
    Measure {
        #[arg(required = true)]
        command: Vec<std::ffi::OsString>,
    },
}

fn main() -> ExitCode {
    let outcome = match Arguments::parse().task {
        Task::Setup { tests } => tasks::set_up(tests),
        Task::Dev { arguments } => tasks::dev(&arguments),
        Task::Test(test) => test.run(),
        Task::Coverage => coverage::measure(),
        Task::Clients { arguments } => clients::all(&arguments),
        Task::Optimise => optimise::optimise(),
        Task::Package(package) => package.run(),
        Task::Bench(bench) => bench.run(),
        Task::Chaos(rest) => jepsen::run_harness("chaos", &rest),
        Task::Zones(rest) => jepsen::run_harness("zones", &rest),
        Task::Failover(rest) => jepsen::run_harness("failover", &rest),
        Task::Upgrade(upgrade) => upgrade.run(),
        Task::BuildVersion { revision } => versions::build_and_print(&revision),
        Task::Sim(sweep) => jepsen::sweep("sweep", &sweep),
        Task::Reference(sweep) => jepsen::sweep("reference", &sweep),
        Task::Sabotage(sabotage) => sabotage.run(),
        Task::Verify => tasks::verify(),
        Task::Measure { command } => return suites::processor_time::measure(&command),
        Task::Fix => tasks::fix(),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("\nxtask: {failure}");
            ExitCode::FAILURE
        }
    }
}
