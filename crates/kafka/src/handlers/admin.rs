//! The administration of topics and their settings. Every topic of a request succeeds or fails alone.

mod alter;
mod create;
mod delete;
mod describe;
mod elect;
mod group_settings;
mod partitions;
mod refusal;
mod replicas;
mod unsupported;
mod values;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use quorate_kafka_wire::ErrorCode;
use quorate_model::meta::assigned::Assignment;
use quorate_model::{NodeId, TopicChange, TopicName, TopicState};

use self::refusal::Refusal;
use crate::call::Call;
use crate::topics::is_hidden;

pub(crate) use self::alter::{alter_configs, incremental_alter_configs};
pub(crate) use self::create::{create_missing_topic, create_topics};
pub(crate) use self::delete::delete_topics;
pub(crate) use self::describe::describe_configs;
pub(crate) use self::elect::elect_leaders;
pub(crate) use self::partitions::create_partitions;
pub(crate) use self::replicas::{describe_acls, describe_log_dirs, list_partition_reassignments};
pub(crate) use self::unsupported::{
    alter_client_quotas, alter_partition_reassignments, alter_replica_log_dirs, alter_user_scram_credentials,
    create_acls, delete_acls, describe_client_quotas, describe_user_scram_credentials,
};

/// The resource type of a topic.
const TOPIC: i8 = 2;
/// The resource type of a broker.
const BROKER: i8 = 4;
/// The resource type of a group.
const GROUP: i8 = 32;

/// Maximum number of topics that one request changes.
const CHANGES_MAX: usize = 1_000;
/// Maximum number of a request's changes that run concurrently.
const CHANGES_AT_ONCE: usize = 16;
/// How long a request waits for the newest cluster map, before it uses this node's.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs `change` for each distinct key among a request's items, and returns the outcomes in order. As in Kafka, a key
/// that occurs twice is refused, and gets a single outcome.
async fn for_each_distinct<'a, Item: Sync, Key: Ord + Send, T: Send + 'a>(
    call: &Call,
    items: &'a [Item],
    key: impl Fn(&'a Item) -> Key + Send,
    change: impl Fn(&'a Item) -> BoxFuture<'a, Result<T, Refusal>> + Send,
) -> Vec<(&'a Item, Result<T, Refusal>)> {
    let mut counts: BTreeMap<Key, usize> = BTreeMap::new();
    for item in items {
        *counts.entry(key(item)).or_default() += 1;
    }

    let deadline = call.session.deadline();
    let mut changes = Vec::<BoxFuture<'a, _>>::new();
    for item in items {
        let Some(count) = counts.remove(&key(item)) else { continue };
        let change = if count > 1 {
            Err(Refusal::new(ErrorCode::INVALID_REQUEST, "the request names this resource more than once"))
        } else if changes.len() >= CHANGES_MAX {
            Err(Refusal::new(ErrorCode::POLICY_VIOLATION, format!("a request may change at most {CHANGES_MAX} topics")))
        } else {
            Ok(change(item))
        };
        changes.push(Box::pin(async move {
            // Let other tasks run: with `validate_only`, a change never waits for anything, so many of them would block
            // the thread.
            tokio::task::consume_budget().await;
            let outcome = match change {
                Ok(_) if deadline.remaining().is_zero() => {
                    Err(Refusal::new(ErrorCode::REQUEST_TIMED_OUT, "the request's time ended before this change began"))
                }
                Ok(change) => change.await,
                Err(refusal) => Err(refusal),
            };
            (item, outcome)
        }));
    }

    let outcomes: BoxFuture<'a, Vec<_>> = Box::pin(stream::iter(changes).buffered(CHANGES_AT_ONCE).collect());
    outcomes.await
}

/// Brings this node's cluster map up to date. Returns whether that has succeeded.
async fn refresh(call: &Call) -> bool {
    call.session.newest_metadata(call.session.deadline().within(REFRESH_TIMEOUT)).await.is_ok()
}

/// Finds a topic that the caller may see in this node's cluster map. `is_newest` is the result of [`refresh`]; without
/// the newest map, a missing topic gets an error on which the client retries.
fn find(call: &Call, name: &str, is_newest: bool) -> Result<Arc<TopicState>, Refusal> {
    let session = &call.session;
    let name = TopicName::parse_existing(name)?;
    let map = session.metadata();
    match map.topic(name.as_str()).filter(|topic| !is_hidden(topic)) {
        Some(topic) if session.sees(topic) => Ok(Arc::clone(topic)),
        None if session.sees_name(name.as_str()) => {
            Err(Refusal::missing(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, &format!("topic {name}"), is_newest))
        }
        _ => Err(Refusal::new(ErrorCode::TOPIC_AUTHORIZATION_FAILED, format!("the caller has no role on {name}"))),
    }
}

/// An update of a topic that changes nothing yet.
fn no_change(topic: &TopicState) -> TopicChange {
    TopicChange::new(topic.name.clone())
}

/// Checks the nodes that a client has assigned to new partitions: each partition must have the same number of distinct
/// nodes, all of which belong to the cluster.
fn assignment<'a>(call: &Call, partitions: impl Iterator<Item = &'a [i32]>) -> Result<Assignment, Refusal> {
    let map = call.session.metadata();
    let mut assignment = Assignment::new();
    let invalid = |text: String| Err(Refusal::new(ErrorCode::INVALID_REPLICA_ASSIGNMENT, text));
    for broker_ids in partitions {
        let mut nodes = Vec::new();
        for id in broker_ids {
            match u64::try_from(*id).map(NodeId::new).ok().filter(|node| map.nodes.contains_key(node)) {
                Some(node) if nodes.contains(&node) => return invalid(format!("a partition names node {id} twice")),
                Some(node) => nodes.push(node),
                None => return invalid(format!("the assignment names node {id}, which the cluster doesn't have")),
            }
        }
        if nodes.is_empty() || assignment.first().is_some_and(|first| first.len() != nodes.len()) {
            return invalid("all partitions of an assignment need the same number of nodes, at least 1".to_owned());
        }
        assignment.push(nodes);
    }
    Ok(assignment)
}
