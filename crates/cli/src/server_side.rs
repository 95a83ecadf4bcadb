//! The commands that need the feature `server`.

mod gateway;
mod node;
mod salvage;

use futures::future::LocalBoxFuture;
use quorate_commands::{Connect, Failure, Gateway, Output, Salvage, Server, ServerSide, Settings};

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
        Box::pin(salvage::run(command, output))
    }
}
