//! [`ServerSide`]: the commands that need the code of a node.

use futures::future::LocalBoxFuture;

use crate::{Connect, Failure, Gateway, Output, Salvage, Server, Settings};

/// The commands that need `quorate-server`, and with it RocksDB. The `quorate` binary implements them.
pub trait ServerSide {
    /// Runs `quorate server`, and blocks until the node has stopped.
    fn server(&self, command: &Server) -> Result<(), Failure>;

    /// Finds what keeps a node with these settings from starting: pairs of cause and remedy.
    fn obstacles(&self, settings: &Settings) -> Vec<(String, String)>;

    /// Runs `quorate gateway`.
    fn gateway<'a>(
        &self,
        command: &'a Gateway,
        connect: &'a Connect,
        output: Output,
    ) -> LocalBoxFuture<'a, Result<(), Failure>>;

    /// Runs `quorate backup salvage`.
    fn salvage<'a>(&self, command: &'a Salvage, output: Output) -> LocalBoxFuture<'a, Result<(), Failure>>;
}
