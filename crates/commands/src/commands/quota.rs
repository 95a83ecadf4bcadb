//! `quorate access quota`: sets, lists and removes quotas.

use crate::commands::access::note_unknown_key;
use crate::failure::Failure;
use crate::output::{Output, print_line};
use crate::values;
use bytesize::ByteSize;
use clap::{Args, Subcommand};
use quorate_client::{Access, Quota, QuotaInfo};
use serde::Serialize;

#[derive(Debug, Subcommand)]
pub(crate) enum QuotaCommand {
    /// Limit what a caller may use, or all callers together on some topics, in the whole cluster
    Set(Set),
    /// List the quotas, and what was used of them in the last second
    #[command(visible_alias = "list")]
    Ls,
    /// Remove all limits of a quota
    Rm {
        /// Caller or pattern, as `quorate access quota ls` shows it
        scope: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Set {
    /// Caller, such as key:billing, or names of topics and subscriptions: `payments.*`, `*` or one name
    scope: String,
    #[command(flatten)]
    limits: Limits,
}

/// The limits to change; `unlimited` removes one.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
struct Limits {
    /// Bytes published per second, such as 10MB
    #[arg(long = "in", value_name = "SIZE", value_parser = size)]
    in_: Option<u64>,
    /// Bytes of messages read or delivered per second, such as 50MB
    #[arg(long, value_name = "SIZE", value_parser = size)]
    out: Option<u64>,
    /// Requests per second
    #[arg(long, value_name = "NUMBER", value_parser = count)]
    requests: Option<u64>,
    /// Open connections; only for callers
    #[arg(long, value_name = "NUMBER", value_parser = count)]
    connections: Option<u64>,
    /// Maximum stored bytes, replicas not counted; only for topic patterns, not for callers
    #[arg(long, value_name = "SIZE", value_parser = size)]
    storage: Option<u64>,
    /// Maximum number of topics; only for patterns
    #[arg(long, value_name = "NUMBER", value_parser = count)]
    topics: Option<u64>,
    /// Maximum number of partitions of all topics; only for patterns
    #[arg(long, value_name = "NUMBER", value_parser = count)]
    partitions: Option<u64>,
    /// Maximum number of subscriptions and routes; only for patterns
    #[arg(long, value_name = "NUMBER", value_parser = count)]
    subscriptions: Option<u64>,
    /// Maximum number of schemas; only for patterns
    #[arg(long, value_name = "NUMBER", value_parser = count)]
    schemas: Option<u64>,
}

/// A quota as JSON. Limits that aren't set are omitted.
#[derive(Serialize)]
struct QuotaRow {
    scope: String,
    limits: AmountsRow,
    used: AmountsRow,
}

#[derive(Serialize)]
struct AmountsRow {
    #[serde(skip_serializing_if = "Option::is_none")]
    in_bytes_per_second: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    out_bytes_per_second: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    requests_per_second: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    connections: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    storage_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    topics: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partitions: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    subscriptions: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    schemas: Option<u64>,
}

impl QuotaCommand {
    pub(super) async fn run(&self, access: &Access, output: Output) -> Result<(), Failure> {
        match self {
            QuotaCommand::Set(Set { scope, limits }) => {
                access.set_quota(scope, limits.quota()).await?;
                note_unknown_key(access, scope).await;
                if output.is_json() { Ok(()) } else { print_line(&format!("quota of {scope} changed")) }
            }
            QuotaCommand::Ls => {
                let rows: Vec<QuotaRow> = access.get().await?.quotas.into_iter().map(QuotaRow::from).collect();
                output.list(
                    &["scope", "in/s", "out/s", "requests/s", "connections", "storage", "counts"],
                    &rows,
                    QuotaRow::cells,
                )
            }
            QuotaCommand::Rm { scope } => {
                access.set_quota(scope, no_limits()).await?;
                if output.is_json() { Ok(()) } else { print_line(&format!("quota of {scope} removed")) }
            }
        }
    }
}

impl Limits {
    fn quota(&self) -> Quota {
        let mut quota = Quota::default();
        quota.in_bytes_per_second = self.in_;
        quota.out_bytes_per_second = self.out;
        quota.requests_per_second = self.requests;
        quota.connections = self.connections;
        quota.storage_bytes = self.storage;
        quota.topics = self.topics;
        quota.partitions = self.partitions;
        quota.subscriptions = self.subscriptions;
        quota.schemas = self.schemas;
        quota
    }
}

fn no_limits() -> Quota {
    let none = Some(0);
    Limits {
        in_: none,
        out: none,
        requests: none,
        connections: none,
        storage: none,
        topics: none,
        partitions: none,
        subscriptions: none,
        schemas: none,
    }
    .quota()
}

/// Parses a size of at least 1 byte, or `unlimited`, which is 0 on the wire.
fn size(text: &str) -> Result<u64, String> {
    limit(text, |text| values::size(text).map_err(|error| format!("{error}, or `unlimited`")))
}

fn count(text: &str) -> Result<u64, String> {
    limit(text, |text| text.parse().map_err(|_| "write a whole number such as 1000, or `unlimited`".to_owned()))
}

fn limit(text: &str, parse: impl Fn(&str) -> Result<u64, String>) -> Result<u64, String> {
    match text {
        "unlimited" => Ok(0),
        _ => parse(text).and_then(|limit| {
            if limit > 0 { Ok(limit) } else { Err("the smallest limit is 1; `unlimited` removes it".to_owned()) }
        }),
    }
}

impl From<QuotaInfo> for QuotaRow {
    fn from(info: QuotaInfo) -> QuotaRow {
        QuotaRow { limits: AmountsRow::from(&info.limits), used: AmountsRow::from(&info.used), scope: info.scope }
    }
}

impl From<&Quota> for AmountsRow {
    fn from(quota: &Quota) -> AmountsRow {
        AmountsRow {
            in_bytes_per_second: quota.in_bytes_per_second,
            out_bytes_per_second: quota.out_bytes_per_second,
            requests_per_second: quota.requests_per_second,
            connections: quota.connections,
            storage_bytes: quota.storage_bytes,
            topics: quota.topics,
            partitions: quota.partitions,
            subscriptions: quota.subscriptions,
            schemas: quota.schemas,
        }
    }
}

impl QuotaRow {
    fn cells(&self) -> Vec<String> {
        let limits = &self.limits;
        let used = &self.used;
        let of = |used: Option<u64>, limit: Option<u64>, show: fn(u64) -> String| match limit {
            Some(limit) => format!("{} of {}", show(used.unwrap_or_default()), show(limit)),
            None => "–".to_owned(),
        };
        let size = |bytes| ByteSize(bytes).display().si().to_string();
        let count = |number: u64| number.to_string();
        let counts = [
            ("topics", used.topics, limits.topics),
            ("partitions", used.partitions, limits.partitions),
            ("subscriptions", used.subscriptions, limits.subscriptions),
            ("schemas", used.schemas, limits.schemas),
        ];
        let counts = counts.iter().filter(|(.., limit)| limit.is_some());
        let counts: Vec<String> =
            counts.map(|(name, used, limit)| format!("{} {name}", of(*used, *limit, count))).collect();
        vec![
            self.scope.clone(),
            of(used.in_bytes_per_second, limits.in_bytes_per_second, size),
            of(used.out_bytes_per_second, limits.out_bytes_per_second, size),
            of(used.requests_per_second, limits.requests_per_second, count),
            of(used.connections, limits.connections, count),
            of(used.storage_bytes, limits.storage_bytes, size),
            if counts.is_empty() { "–".to_owned() } else { counts.join(", ") },
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_argument_must_be_positive_or_unlimited() {
        assert_eq!(size("10MB"), Ok(10_000_000));
        assert_eq!(size("unlimited"), Ok(0));
        assert_eq!(count("0"), Err("the smallest limit is 1; `unlimited` removes it".to_owned()));
        assert!(count("ten").is_err() && size("much").is_err());
    }
}
