//! `quorate context`: selects the cluster that commands connect to.

use crate::connect::Connect;
use crate::context::{Contexts, Tls, check_address};
use crate::failure::Failure;
use crate::output::{Output, print_line};
use crate::terminal::notice;
use clap::Subcommand;
use serde::Serialize;
use std::path::{Path, PathBuf};

/// Named clusters, one of them selected.
#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// List the contexts; a star marks the selected one
    #[command(visible_alias = "list")]
    Ls,
    /// Select a context
    Use {
        /// Name of the context
        name: String,
    },
    /// Create or change a context. It keeps its TLS options until --no-tls, and its key file until the servers change
    Set {
        /// Name of the context
        name: String,
        /// Address of one or more nodes; one that is reachable is enough
        #[arg(required = true, value_name = "HOST:PORT", value_delimiter = ',')]
        servers: Vec<String>,
        /// Connect without TLS
        #[arg(long)]
        no_tls: bool,
    },
    /// Remove a context; the cluster and the key and certificate files aren't touched
    Rm {
        /// Name of the context
        name: String,
    },
}

#[derive(Serialize)]
struct Row<'a> {
    name: &'a str,
    selected: bool,
    servers: &'a [String],
    tls: bool,
}

impl ContextCommand {
    pub(crate) fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let mut contexts = Contexts::load()?;

        match self {
            ContextCommand::Ls => {
                contexts.warn_if_overridden();
                let rows: Vec<Row> = contexts.contexts.keys().map(|name| Row::of(&contexts, name)).collect();
                output.list(&["", "name", "tls", "servers"], &rows, |row| {
                    let star = if row.selected { "*" } else { "" };
                    let tls = if row.tls { "yes" } else { "no" };
                    vec![star.to_owned(), row.name.to_owned(), tls.to_owned(), row.servers.join(",")]
                })
            }
            ContextCommand::Use { name } => {
                contexts.select(name)?;
                contexts.warn_if_overridden();
                contexts.save()?;
                report(&contexts, name, output, "selected")
            }
            ContextCommand::Set { name, servers, no_tls } => {
                servers.iter().try_for_each(|server| check_address(server))?;
                let context = contexts.contexts.entry(name.clone()).or_default();
                // Other servers may be another cluster, which must not get this cluster's API key.
                let forgotten = if context.servers == *servers { None } else { context.key_file.take() };
                context.servers.clone_from(servers);
                if let Some(key_file) = forgotten.filter(|_| connect.key_file().is_none()) {
                    let key_file = key_file.display();
                    notice!(
                        "note: {name} has other servers now and forgot its key; add --key-file {key_file} if it is still the right one"
                    );
                }

                let tls = if *no_tls { None } else { connect.tls(context.tls.take())? };
                context.tls = tls.map(with_absolute_paths).transpose()?;
                if let Some(key_file) = connect.key_file() {
                    context.key_file = Some(absolute("--key-file", &key_file)?);
                }

                contexts.save()?;
                report(&contexts, name, output, "set")?;
                if contexts.current.as_ref() != Some(name) {
                    notice!("note: context {name} isn't selected; `quorate context use {name}` selects it");
                }
                Ok(())
            }
            ContextCommand::Rm { name } => {
                contexts.known(name)?;
                contexts.remove(name, None);
                contexts.save()?;
                if output.is_json() { Ok(()) } else { print_line(&format!("context {name} forgotten")) }
            }
        }
    }
}

/// Makes the paths in TLS settings absolute.
fn with_absolute_paths(tls: Tls) -> Result<Tls, Failure> {
    let absolute = |option: &str, file: Option<PathBuf>| file.map(|path| absolute(option, &path)).transpose();
    Ok(Tls {
        ca_file: absolute("--ca-file", tls.ca_file)?,
        cert_file: absolute("--cert-file", tls.cert_file)?,
        cert_key_file: absolute("--cert-key-file", tls.cert_key_file)?,
        server_name: tls.server_name,
    })
}

/// Makes a path absolute, because later commands may run in other directories.
fn absolute(option: &str, path: &Path) -> Result<PathBuf, Failure> {
    let unreadable = |error| Failure::new(format!("{option} {}: {error}", path.display()));
    path.canonicalize().map_err(unreadable)
}

impl<'a> Row<'a> {
    fn of(contexts: &'a Contexts, name: &'a str) -> Row<'a> {
        let selected = contexts.current.as_deref() == Some(name);
        let context = &contexts.contexts[name];
        Row { name, selected, servers: &context.servers, tls: context.tls.is_some() }
    }
}

fn report(contexts: &Contexts, name: &str, output: Output, done: &str) -> Result<(), Failure> {
    let row = Row::of(contexts, name);
    let with = if row.tls { ", with TLS" } else { "" };
    output.result(&row, || format!("context {name} {done}: {}{with}", row.servers.join(",")))
}
