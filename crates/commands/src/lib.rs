//! The command line of `quorate`: its arguments, and all client commands.
//!
//! The commands reach a cluster only through the public API of `quorate-client`. This crate doesn't depend on the
//! server, so that an edit of the broker doesn't compile it again. The binary adds the server through [`ServerSide`].
//!
//! - [`arguments`]: the top-level command line
//! - [`commands`]: one file per noun
//! - [`dev`]: the local cluster of `quorate dev`
//! - [`connect`], [`context`], [`directories`]: connection options, named clusters, and the user's files
//! - [`values`]: parses sizes, times and positions
//! - [`text_file`], [`lines`]: read input; [`messages`], [`forecast`]: print messages and forecasts
//! - [`output`], [`failure`]: print results and errors; [`terminal`]: escapes users' text in both
//! - [`envelope`]: the options of end-to-end encryption
//! - [`removal`]: asks before unread messages are removed
//! - [`stop`]: signal handling

// These macros would bypass the escaping in `terminal`.
#![deny(clippy::print_stdout, clippy::print_stderr)]
#![allow(missing_docs, reason = "clap would print the doc comments of its types as help texts")]

mod arguments;
mod commands;
mod connect;
mod context;
mod dev;
mod directories;
mod envelope;
mod failure;
mod forecast;
mod lines;
mod messages;
#[cfg(test)]
#[path = "../../schema/src/mutation.rs"]
mod mutation;
mod output;
mod pipe;
mod removal;
mod secret_file;
mod server_side;
mod stop;
mod terminal;
mod text_file;
mod values;
mod waiting;

use arguments::{Arguments, Command};
use clap::CommandFactory;
use commands::kv::KvCommand;
use output::Format;
use std::process::ExitCode;
use tokio::runtime::Builder;

pub use commands::backup::{Location, Salvage, describe as describe_incomplete, report_left_out};
pub use commands::gateway::Gateway;
pub use commands::server::{Server, ServerCommand, Settings};
pub use connect::Connect;
pub use failure::Failure;
pub use output::{Output, print_document};
pub use server_side::ServerSide;
pub use stop::requested_despite_hangup as stop_requested_despite_hangup;
pub use terminal::print_error_line;
pub use values::{counted, exact_time};

/// Runs the command that the process's arguments name. A build with only the client commands has no `server_side`.
pub fn main(server_side: Option<&dyn ServerSide>) -> ExitCode {
    let arguments = match Arguments::of_process() {
        Ok(arguments) => arguments,
        // clap returns help and version as errors too, and knows the stream and exit code of each.
        Err(error) => {
            let code = u8::try_from(error.exit_code()).unwrap_or(2);
            return print_usage(&error).map_or(ExitCode::FAILURE, |()| ExitCode::from(code));
        }
    };
    run(&arguments, server_side).map_or_else(|failure| failure.report(), |()| ExitCode::SUCCESS)
}

/// Prints the argument parser's error or help. These texts quote arguments and environment variables, so secrets are
/// hidden and control characters are escaped.
fn print_usage(error: &clap::Error) -> std::io::Result<()> {
    let text = error.render().to_string();
    let redacted = terminal::redact(&text);
    let is_safe = |text: &str| terminal::escape(text) == text;
    let has_safe_arguments = std::env::args_os().all(|argument| is_safe(&argument.to_string_lossy()));
    if redacted == text && has_safe_arguments && text.lines().all(is_safe) {
        // The text needs no change, so let the parser print it: only its own printing has colours.
        return error.print();
    }
    if error.use_stderr() {
        redacted.lines().for_each(print_error_line);
        return Ok(());
    }
    terminal::write_raw(&mut std::io::stdout(), redacted.as_bytes())
}

fn run(arguments: &Arguments, server_side: Option<&dyn ServerSide>) -> Result<(), Failure> {
    let output = Output { format: arguments.output };
    if output.format == Format::Raw
        && !matches!(
            arguments.command,
            Command::Read(_) | Command::Subscribe(_) | Command::Request(_) | Command::Kv(KvCommand::Get { .. })
        )
    {
        return Err(Failure::usage(
            "only `quorate read`, `quorate sub`, `quorate request` and `quorate kv get` print raw messages",
        )
        .advise("choose -o text or -o json"));
    }

    // The object stores report a location whose files stay where versions before 0.4.0 have put them. Print that note
    // on standard error; a node writes it to its log instead.
    if !matches!(arguments.command, Command::Server(_)) {
        quorate_archive::notify_with(|text| terminal::notice!("note: {text}"));
    }
    dispatch(arguments, output, server_side)
}

/// Runs the command. Those that connect to a cluster get a tokio runtime.
fn dispatch(arguments: &Arguments, output: Output, server_side: Option<&dyn ServerSide>) -> Result<(), Failure> {
    match &arguments.command {
        // A node creates its own runtimes.
        Command::Server(server) => server_side.ok_or_else(Failure::client_only)?.server(server),
        Command::Explain(explain) => explain.run(output),
        Command::MasterKey(master_key) => master_key.run(output),
        Command::Generate(generate) => generate.run(),
        Command::Context(context) => context.run(&arguments.connect, output),
        Command::Completion(completion) => completion.run(),
        Command::Version => output::print_line(Arguments::command().render_version().trim_end()),

        Command::Dev(_) if server_side.is_none() => Err(Failure::client_only()),
        Command::Dev(dev) => block_on(dev.run(output)),
        Command::Topic(topic) => block_on(topic.run(&arguments.connect, output)),
        Command::Subscription(subscription) => block_on(subscription.run(&arguments.connect, output)),
        Command::Group(group) => block_on(group.run(&arguments.connect, output)),
        Command::Apply(apply) => block_on(apply.run(&arguments.connect, output)),
        Command::Publish(publish) => block_on(publish.run(&arguments.connect, output)),
        Command::Subscribe(subscribe) => block_on(subscribe.run(&arguments.connect, output)),
        Command::Message(message) => block_on(message.run(&arguments.connect, output)),
        Command::Trace(trace) => block_on(trace.run(&arguments.connect, output)),
        Command::Gateway(gateway) => {
            block_on(server_side.ok_or_else(Failure::client_only)?.gateway(gateway, &arguments.connect, output))
        }
        Command::Dlq(dlq) => block_on(dlq.run(&arguments.connect, output)),
        Command::Read(read) => block_on(read.run(&arguments.connect, output)),
        Command::Transaction(transaction) => block_on(transaction.run(&arguments.connect, output)),
        Command::Route(route) => block_on(route.run(&arguments.connect, output)),
        Command::Blob(blob) => block_on(blob.run(&arguments.connect, output)),
        Command::Kv(kv) => block_on(kv.run(&arguments.connect, output)),
        Command::Schedule(schedule) => block_on(schedule.run(&arguments.connect, output)),
        Command::Schema(schema) => block_on(schema.run(&arguments.connect, output)),
        Command::Kafka(kafka) => block_on(kafka.run(&arguments.connect, output)),
        Command::Stream(stream) => block_on(stream.run(&arguments.connect, output)),
        Command::Saga(saga) => block_on(saga.run(&arguments.connect, output)),
        Command::Request(request) => block_on(request.run(&arguments.connect, output)),
        Command::Reply(reply) => block_on(reply.run(&arguments.connect)),
        Command::Cluster(cluster) => block_on(cluster.run(&arguments.connect, output)),
        Command::Node(node) => block_on(node.run(&arguments.connect, output)),
        Command::Partition(partition) => block_on(partition.run(&arguments.connect, output)),
        Command::Diagnose(diagnose) => block_on(diagnose.run(&arguments.connect, output, server_side)),
        Command::Backup(backup) => block_on(backup.run(&arguments.connect, output, server_side)),
        Command::Restore(restore) => block_on(restore.run(&arguments.connect, output)),
        Command::Mirror(mirror) => block_on(mirror.run(&arguments.connect, output)),
        Command::Access(access) => block_on(access.run(&arguments.connect, output)),
        Command::Keyring(keyring) => keyring.run(output),
        Command::Ledger(ledger) => block_on(ledger.run(&arguments.connect, output)),
        Command::Bench(bench) => block_on(bench.run(&arguments.connect, output)),
    }
}

fn block_on(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let ended = runtime.block_on(command);
    // A pending DNS lookup or blocking read must not delay the exit.
    runtime.shutdown_background();
    ended
}
