//! `quorate server`: one node, in this process.

use clap::{Args, Subcommand};
use std::path::PathBuf;

/// Run one node until SIGTERM or Ctrl-C.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Server {
    #[command(flatten)]
    pub settings: Settings,
    #[command(subcommand)]
    pub command: Option<ServerCommand>,
}

#[derive(Debug, Subcommand)]
pub enum ServerCommand {
    /// Check the configuration and the data directory without starting a node; print every setting with its origin
    Check(Settings),
    /// Print a configuration file with every setting, its meaning and its default
    Template,
}

#[derive(Debug, Args)]
pub struct Settings {
    /// Configuration file (TOML); `quorate server template` prints one
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Join an existing cluster: `host:port` of the peer listener of any of its nodes; several separated by commas. The
    /// node must have an empty data directory, and is assigned an id. Same as `--set cluster.join=…`
    #[arg(long, value_name = "ADDRESS")]
    pub join: Option<String>,
    /// Bootstrap a new cluster with this node, with access control enforced from the start: clients need a key, and
    /// further nodes an invitation. Same as `--set cluster.found=true`
    #[arg(long, conflicts_with = "join")]
    pub found: bool,
    /// Name or IP address under which clients and other nodes reach this machine. Same as `--set node.host=…`
    #[arg(long, value_name = "NAME")]
    pub host: Option<String>,
    /// Set one setting; repeatable. Overrides QUORATE_SECTION_KEY in the environment, which overrides the file
    #[arg(long, value_name = "SECTION.KEY=VALUE")]
    pub set: Vec<String>,
}
