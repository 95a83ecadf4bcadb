//! Runs `quorate server`, and checks a node's settings for `server check` and `diagnose start`.

use super::check_processor;
use quorate_commands::{Failure, Server, ServerCommand, Settings, print_document};
use quorate_server::Config;
use std::env;

/// Blocks until the node has stopped. The node creates its own runtimes.
pub(super) fn run(command: &Server) -> Result<(), Failure> {
    match &command.command {
        None => {
            check_processor()?;
            let ended = quorate_server::run(load(&command.settings)?);
            if let Err(error) = &ended {
                let failure = Failure::new(error.to_string());
                _ = match error.reason() {
                    Some(reason) => failure.advise(format!("{} (`quorate explain {reason}`)", reason.advice())),
                    None => failure,
                }
                .report();
            }
            // A build that measures coverage writes its counters only at a normal exit.
            if ended.is_ok() && env::var_os("LLVM_PROFILE_FILE").is_some() {
                return Ok(());
            }
            // After a fatal error or a second stop signal the database is still open. A normal exit would run
            // RocksDB's static destructors while its threads still run, and could crash.
            signal_hook::low_level::exit(ended.is_err().into())
        }
        Some(ServerCommand::Check(settings)) => {
            check_processor()?;
            let report = quorate_server::check(&load(settings)?).map_err(|error| Failure::new(error.to_string()))?;
            print_document(report.trim_end())
        }
        Some(ServerCommand::Template) => print_document(Config::template().trim_end()),
    }
}

/// Finds what keeps this node from starting: pairs of cause and remedy.
pub(super) fn obstacles(settings: &Settings) -> Vec<(String, String)> {
    let config = match check_processor().and_then(|()| load(settings)) {
        Ok(config) => config,
        Err(failure) => return vec![failure.into_parts()],
    };
    let refused = quorate_server::check(&config)
        .err()
        .map(|error| (error.to_string(), "correct that setting, or the file that it names"));
    let all = refused.into_iter().chain(quorate_server::obstacles(&config));
    all.map(|(cause, remedy)| (cause, remedy.to_owned())).collect()
}

/// Reads a node's configuration from its file, the environment and the options of the command line.
fn load(settings: &Settings) -> Result<Config, Failure> {
    // Variables that aren't UTF-8 can't be settings.
    let environment =
        env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let join = settings.join.iter().map(|addresses| format!("cluster.join={addresses}"));
    let host = settings.host.iter().map(|host| format!("node.host={host}"));
    let found = settings.found.then(|| "cluster.found=true".to_owned());
    let flags: Vec<String> = settings.set.iter().cloned().chain(join).chain(host).chain(found).collect();
    Config::load(settings.config.as_deref(), environment, &flags).map_err(|error| {
        Failure::new(error.to_string()).advise("`quorate server template` prints every setting with its meaning")
    })
}
