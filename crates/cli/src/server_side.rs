//! The commands that need a node's code. They are compiled only with the Cargo feature `server`.

mod gateway;
mod node;
mod salvage;

use futures::future::LocalBoxFuture;
use quorate_commands::{Connect, Failure, Gateway, Output, Salvage, Server, ServerSide, Settings, notice};
use quorate_server::MissingInstructions;

/// Implements [`ServerSide`] with the crate `quorate-server`.
pub(crate) struct WithServer;

impl ServerSide for WithServer {
    fn server(&self, command: &Server) -> Result<(), Failure> {
        node::run(command)
    }

    fn obstacles(&self, settings: &Settings) -> Vec<(String, String)> {
        node::obstacles(settings)
    }

    fn gateway<'a>(
        &self,
        command: &'a Gateway,
        connect: &'a Connect,
        output: Output,
    ) -> LocalBoxFuture<'a, Result<(), Failure>> {
        Box::pin(gateway::run(command, connect, output))
    }

    fn salvage<'a>(&self, command: &'a Salvage, output: Output) -> LocalBoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            check_processor()?;
            salvage::run(command, output).await
        })
    }
}

/// Refuses a processor that lacks instructions which RocksDB was compiled to use, because the database would crash.
/// Call this before anything opens a data directory.
fn check_processor() -> Result<(), Failure> {
    let Some(missing) = MissingInstructions::of_this_processor() else { return Ok(()) };
    if !missing.may_be_hidden {
        return Err(Failure::new(missing.to_string()).advise(MissingInstructions::REMEDY));
    }
    notice!("warning: {missing}");
    Ok(())
}
