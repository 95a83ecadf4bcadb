//! `quorate kv`: key-value stores.

use std::ffi::OsString;
use std::io::{self, Read as _, Write as _};
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::{Args, Subcommand};
use futures::{StreamExt as _, TryStreamExt as _};
use quorate_client::{Change, Client, Entry, Expected, Store, Watch, WatchOptions};
use quorate_model::period::parse_duration;
use serde_json::{Value, json};

use super::subscription::details::time_text;
use super::topic::Create;
use super::topic::settings::Settings;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Format, Output};
use crate::terminal::{notice, write_raw};
use crate::values::{Limit, age_limit, counted_as, size_up_to};

/// The largest value that a put accepts.
const VALUE_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug, Subcommand)]
pub(crate) enum KvCommand {
    /// Create a store: a topic that is keyed and compacted. `quorate topic` lists, changes and deletes it
    Create(CreateStore),
    /// Print a key's value; with `--output json` also its revision. Fails if it has none
    Get {
        #[command(flatten)]
        key: Key,
    },
    /// Set a key's value, and print its new revision
    Put {
        #[command(flatten)]
        key: Key,
        /// The value [default: all of standard input]
        value: Option<OsString>,
        /// Revision that the key must have, `none` for a key without a value, or `any`
        #[arg(long, value_name = "REVISION", default_value = "any")]
        expect: Expected,
    },
    /// Remove a key's value. Succeeds also if it has none
    Delete {
        #[command(flatten)]
        key: Key,
        /// Revision that the key must have, or `any`
        #[arg(long, value_name = "REVISION", default_value = "any")]
        expect: Expected,
    },
    /// List the keys and values of a store, by default in no particular order
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        keys: Keys,
        /// Leave out the values
        #[arg(long)]
        keys_only: bool,
        /// List each partition in the order of revisions, the oldest first. A key that is put meanwhile may repeat
        #[arg(long)]
        by_revision: bool,
    },
    /// Print the stored changes, and then every new one
    Watch {
        #[command(flatten)]
        keys: Keys,
        /// Print only new changes
        #[arg(long)]
        only_new: bool,
        /// Stop after this many changes
        #[arg(short = 'n', long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
        count: Option<u64>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Key {
    /// Name of the store
    store: String,
    /// Text of 1 to 1,024 bytes
    key: String,
}

#[derive(Debug, Args)]
pub(crate) struct Keys {
    /// Name of the store
    store: String,
    /// Only the keys that begin with this
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
}

#[derive(Debug, Args)]
pub(crate) struct CreateStore {
    /// Name of the store
    store: String,
    /// Succeed if the store exists already, and leave it as it is
    #[arg(long)]
    if_missing: bool,
    /// Number of partitions, which can't change later [default: 1]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    partitions: Option<u32>,
    /// Number of replicas of each partition [default: 3, but 1 until the cluster has 3 nodes]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    replication_factor: Option<u32>,
    /// Maximum size of a value with its key; up to 4MiB [default: 1MiB]
    #[arg(long, value_name = "SIZE", value_parser = size_up_to::<u64>(VALUE_BYTES_MAX))]
    max_value_bytes: Option<u64>,
    /// For how long a watch may be away and still see every deletion [default: 1d]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    tombstone_retention: Option<Duration>,
    /// Remove each value this long after it was put, such as 1d [default: forever]
    #[arg(long, value_name = "AGE", value_parser = age_limit)]
    retention: Option<Limit<Duration>>,
}

impl CreateStore {
    async fn run(&self, client: &Client, output: Output) -> Result<(), Failure> {
        let settings = Settings {
            partitions: self.partitions,
            replication_factor: self.replication_factor,
            max_message_bytes: self.max_value_bytes,
            tombstone_retention: self.tombstone_retention,
            retention: self.retention,
            ..Settings::default()
        };
        Create::of_store(self.store.clone(), self.if_missing, settings).run(client.topics(), output).await?;
        // With `--if-missing`, a topic of that name may exist that is no store. Reading any key then says so.
        Ok(client.store(&self.store).get("-").await.map(drop)?)
    }
}

impl KvCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let client = connect.client()?;
        match *self {
            Self::Create(ref create) => create.run(&client, output).await,

            Self::Get { key: Key { ref store, ref key } } => {
                let missing = || Failure::new(format!("key {key:?} of store {store} has no value"));
                let entry = client.store(store).get(key).await?.ok_or_else(missing)?;
                if output.format == Format::Raw {
                    let mut out = io::stdout().lock();
                    write_raw(&mut out, &entry.value)?;
                    return Ok(out.flush()?);
                }
                output.result(&object(&entry, true), || value_text(&entry))
            }

            Self::Put { key: Key { ref store, ref key }, ref value, expect } => {
                let value = value.clone().map_or_else(read_value, |value| Ok(value.into_vec()))?;
                let revision = client.store(store).put_if(key, value, expect).await?.to_string();
                output.result(&json!({ "key": key, "revision": revision }), || revision.clone())
            }
            Self::Delete { key: Key { ref store, ref key }, expect } => {
                client.store(store).delete_if(key, expect).await?;
                output.result(&json!({ "key": key, "deleted": true }), || format!("key {key:?} deleted"))
            }

            Self::Ls { keys: Keys { ref store, ref prefix }, keys_only, by_revision } => {
                list(&client.store(store), prefix, keys_only, by_revision, output).await
            }
            Self::Watch { keys: Keys { ref store, ref prefix }, only_new, count } => {
                let options = watch_options(only_new, connect.timeout());
                print_changes(client.store(store).open_watch(prefix, options).await?, count, output).await
            }
        }
    }
}

async fn list(store: &Store, prefix: &str, keys_only: bool, by_revision: bool, output: Output) -> Result<(), Failure> {
    let mut entries = if by_revision {
        store.list_by_revision(prefix).boxed()
    } else if keys_only {
        store.list_keys(prefix).boxed()
    } else {
        store.list(prefix).boxed()
    };
    while let Some(entry) = entries.try_next().await? {
        let text = || if keys_only { entry.key.clone() } else { entry_text(&entry) };
        output.result(&object(&entry, !keys_only), text)?;
    }
    Ok(())
}

fn watch_options(only_new: bool, patience: Duration) -> WatchOptions {
    let mut options = WatchOptions::default();
    options.only_new = only_new;
    options.patience = Some(patience);
    options
}

async fn print_changes(mut watch: Watch, count: Option<u64>, output: Output) -> Result<(), Failure> {
    let mut printed = 0;
    while count != Some(printed)
        && let Some(change) = watch.try_next().await?
    {
        printed += u64::from(matches!(change, Change::Put(_) | Change::Deleted(_)));
        match change {
            Change::Put(entry) => output.result(&object(&entry, true), || entry_text(&entry))?,
            Change::Deleted(key) => {
                output.result(&json!({ "key": key, "deleted": true }), || format!("{key} deleted"))?
            }
            Change::CaughtUp if output.is_json() => output.object(&json!({ "caught_up": true }))?,
            Change::Reset if output.is_json() => output.object(&json!({ "reset": true }))?,
            Change::Reset => notice!("warning: the watch fell behind compaction; the whole store follows again"),
            _ => notice!("waiting for changes"),
        }
    }
    Ok(())
}

fn read_value() -> Result<Vec<u8>, Failure> {
    let mut value = Vec::new();
    io::stdin().take(VALUE_BYTES_MAX + 1).read_to_end(&mut value)?;
    if value.len() as u64 > VALUE_BYTES_MAX {
        return Err(Failure::usage("the value on standard input is larger than the limit of 4MiB"));
    }
    Ok(value)
}

/// An entry as JSON. A value that isn't text is in `value_base64`.
fn object(entry: &Entry, with_value: bool) -> Value {
    let revision = entry.revision.to_string();
    let time = time_text(entry.update_time);
    let mut object = json!({ "key": entry.key, "revision": revision, "update_time": time });
    match str::from_utf8(&entry.value) {
        _ if !with_value => {}
        Ok(text) => object["value"] = text.into(),
        Err(_) => object["value_base64"] = BASE64_STANDARD.encode(&entry.value).into(),
    }
    object
}

fn value_text(entry: &Entry) -> String {
    let binary = |_| {
        let singular = "byte that isn't text; `--output raw` prints it";
        let plural = "bytes that aren't text; `--output raw` prints them";
        format!("({})", counted_as(entry.value.len() as u64, singular, plural))
    };
    str::from_utf8(&entry.value).map_or_else(binary, str::to_owned)
}

fn entry_text(entry: &Entry) -> String {
    format!("{} = {}", entry.key, value_text(entry))
}
