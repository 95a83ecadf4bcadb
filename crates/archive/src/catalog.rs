//! Copies the state of the Pub/Sub API that needs special handling: deleted topics, schemas, detached subscriptions,
//! and the times from which retention and expiry are counted (the *clocks*).
//!
//! That state is stored in the catalog of the cluster map, as one *document* for each resource. A document is an
//! encoded Protobuf message of the package `quorate.catalog.v1`.

use prost::Message;
use quorate_model::meta::catalog::{CatalogCommand, Document, Kind, Owner, ResourceChange};
use quorate_model::meta::import::{ImportChange, ImportCommand};
use quorate_model::{ClusterMap, TopicId, TopicState};

use crate::cluster::Cluster;
use crate::original::Original;
use crate::settings::{Schema, removes_used_revisions};
use crate::{Error, Result};

/// The life of a snapshot after a restore or promotion: the longest that Pub/Sub allows.
const SNAPSHOT_LIFE_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

/// The two fields of a subscription's document, `quorate.catalog.v1.SubscriptionSettings`, that a restore or promotion
/// sets to the present time. `active_ms` is the subscription's last use, from which it expires. The age of older
/// messages is counted from `restored_ms`.
#[derive(Message)]
struct SubscriptionClocks {
    #[prost(uint64, tag = 5)]
    active_ms: u64,
    #[prost(uint64, tag = 8)]
    restored_ms: u64,
}

/// The one field of a Pub/Sub snapshot's document, `quorate.catalog.v1.Snapshot`, that a restore or promotion changes:
/// the time at which the snapshot expires.
#[derive(Message)]
struct SnapshotClock {
    #[prost(uint64, tag = 1)]
    expires_ms: u64,
}

/// Builds the command that replaces a catalog document of the target, whose cluster map is `map`. The target accepts
/// the command only while `topic` is being imported.
pub(crate) fn write(
    map: &ClusterMap,
    topic: TopicId,
    kind: Kind,
    name: &str,
    owner: Option<Owner>,
    bytes: Vec<u8>,
) -> ImportCommand {
    let expected = map.catalog.get(kind, name).map(|it| it.version);
    let command = CatalogCommand { kind, name: name.to_owned(), expected, bytes: Some(bytes), owner, change: None };
    ImportCommand::Change(topic, ImportChange::Document(command))
}

/// Plans the deletion of a *retired* topic, which a Pub/Sub client has deleted and the source keeps only for its
/// subscriptions. Call this after all subscriptions were created, because the target removes a retired topic as soon as
/// no subscription needs it.
pub(crate) fn retirement(original: &Original, target: &ClusterMap) -> Result<Vec<ImportCommand>> {
    let copy = original.importing_in(target).filter(|it| original.is_retired() && !target.catalog.is_retired(it.id));
    let commands = copy.map(|copy| {
        let command = CatalogCommand {
            kind: Kind::Topic,
            name: copy.name.to_string(),
            expected: target.catalog.get(Kind::Topic, copy.name.as_str()).map(|it| it.version),
            bytes: None,
            owner: None,
            change: Some(ResourceChange::RetireTopic(copy.name.clone())),
        };
        ImportCommand::Change(copy.id, ImportChange::Document(command))
    });
    Ok(commands.into_iter().collect())
}

/// Copies the documents that belong to no topic: all schemas, and detached subscriptions. Returns a description of each
/// document that was left out. `topic` is any topic that is being imported; the commands need one to be accepted.
pub(crate) async fn copy_unowned(target: &Cluster, source: &ClusterMap, topic: TopicId) -> Result<Vec<String>> {
    let (map, now_ms) = target.map().await?;
    let mut left_out = Vec::new();
    let mut copies = Vec::new();
    for (name, wanted) in source.catalog.all(Kind::Schema) {
        match map.catalog.get(Kind::Schema, name) {
            Some(it) if Schema::decode(&*it.bytes) != Schema::decode(&*wanted.bytes) => {
                left_out.push(format!("schema {name}: this cluster has another with that name"));
            }
            Some(it) if it.bytes == wanted.bytes || removes_used_revisions(&map, name, &wanted.bytes) => {}
            _ => copies.push((Kind::Schema, name, wanted.bytes.clone())),
        }
    }
    for (name, wanted) in source.catalog.all(Kind::Subscription).filter(|(_, it)| it.owner.is_none()) {
        if map.subscription(name).is_none() && map.catalog.get(Kind::Subscription, name).is_none() {
            copies.push((Kind::Subscription, name, restarted(Kind::Subscription, wanted, now_ms)));
        }
    }
    for (kind, name, bytes) in copies {
        match target.change(write(&map, topic, kind, name, None, bytes)).await {
            Err(Error::Cluster(error)) if !error.retryable() => left_out.push(format!("{name}: {error}")),
            outcome => outcome?,
        }
    }
    Ok(left_out)
}

/// Restarts the retention and expiry of an importing topic's Pub/Sub subscriptions and snapshots at `now_ms`.
pub(crate) async fn restart_clocks(target: &Cluster, map: &ClusterMap, topic: &TopicState, now_ms: u64) -> Result<()> {
    let subscriptions = map.subscriptions_of(topic.id).iter().filter_map(|it| {
        Some((Kind::Subscription, it.name.as_str(), &**map.catalog.get(Kind::Subscription, it.name.as_str())?))
    });
    let snapshots = map.catalog.all(Kind::Snapshot).filter(|(_, it)| it.owner == Some(Owner::Topic(topic.id)));
    for (kind, name, document) in subscriptions.chain(snapshots.map(|(name, it)| (Kind::Snapshot, name, it))) {
        let bytes = restarted(kind, document, now_ms);
        if let Err(error) = target.change(write(map, topic.id, kind, name, document.owner, bytes.clone())).await {
            // A retry after a lost response finds the document changed, by its own first attempt.
            if target.map().await?.0.catalog.get(kind, name).is_none_or(|it| it.bytes != bytes) {
                return Err(error);
            }
        }
    }
    Ok(())
}

/// Returns the document with its clocks restarted at `now_ms`. The new times are appended, because in Protocol Buffers
/// the last value of a field wins, and the fields that this version doesn't know then stay intact.
fn restarted(kind: Kind, document: &Document, now_ms: u64) -> Vec<u8> {
    let times = match kind {
        Kind::Snapshot => SnapshotClock { expires_ms: now_ms + SNAPSHOT_LIFE_MS }.encode_to_vec(),
        _ => SubscriptionClocks { active_ms: now_ms, restored_ms: now_ms }.encode_to_vec(),
    };
    [document.bytes.as_slice(), &times].concat()
}
