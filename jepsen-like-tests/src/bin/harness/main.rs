//! The harness's command line. The exit code is 0 only if every run passed.

mod chaos;
mod check;
mod failover;
mod reference;
mod scenario;
mod sim;
mod sweep;
mod zones;

use std::io::{self, Write as _};
use std::process::ExitCode;

use clap::Parser;
use mimalloc::MiMalloc;
use quorate_jepsen::checker::Verdict;

/// The simulation needs a tenth less CPU time than with the system's allocator.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Tests clusters under faults, in a simulation or as real processes.
#[derive(Debug, Parser)]
#[command(name = "harness")]
enum Command {
    Sim(sim::Arguments),
    Sweep(sweep::Arguments),
    Reference(reference::Arguments),
    Chaos(chaos::Arguments),
    Failover(failover::Arguments),
    Zones(zones::Arguments),
    Check(check::Arguments),
    #[command(subcommand)]
    Scenario(scenario::Role),
}

fn main() -> ExitCode {
    let command = Command::parse();
    if let Some(warning) = quorate_model::sabotage::warning() {
        eprintln!("harness: {warning}");
    }
    let passed = match &command {
        Command::Sim(arguments) => sim::simulate(arguments).map(|verdict| verdict == Verdict::Pass),
        Command::Sweep(arguments) => arguments.run().map_err(|error| error.to_string()),
        Command::Reference(arguments) => arguments.run(),
        Command::Chaos(arguments) => chaos::chaos(arguments).map(|verdict| verdict == Verdict::Pass),
        Command::Failover(arguments) => failover::failover(arguments),
        Command::Zones(arguments) => arguments.run().map_err(|error| error.to_string()),
        Command::Check(arguments) => check::check_all(arguments),
        Command::Scenario(role) => role.run().map(|()| true).map_err(|error| error.to_string()),
    };
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("harness: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Prints a line. Unlike `println!`, it does not panic on a closed pipe.
fn print_line(line: impl std::fmt::Display) -> Result<(), String> {
    writeln!(io::stdout(), "{line}").map_err(|error| error.to_string())
}
