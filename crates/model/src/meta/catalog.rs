//! The catalog: settings, schemas and snapshots of the Pub/Sub API, which the metadata group stores without
//! interpreting them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::caller_limits::SharedLimit;
use super::maps::{Measure, MeasuredMap, SubscriptionTable, TopicTable};
use super::{
    MetaMachine, MetaRejected, MetaReply, NewSubscription, NewTopic, SubscriptionChange, TopicChange, TopicState,
};
use crate::ids::{SubscriptionId, TopicId};
use crate::legacy::SINGLE_VERSION_DELETION_LEVEL;
use crate::limits::NAME_BYTES_MAX;
use crate::names::{SubscriptionName, TopicName};

/// Maximum encoded size of a document, excluding its name and content.
const DOCUMENT_OVERHEAD_BYTES: usize = 48;

/// The documents of the catalog by kind and name, and deleted topics that are kept for their subscriptions. A
/// *document* holds the data of one resource of Google's Pub/Sub API, as bytes that only the broker interprets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    documents: BTreeMap<Kind, MeasuredMap<String, Arc<Document>>>,
    /// Deleted topics that still have subscriptions. Each is removed with its last subscription.
    retired: BTreeSet<TopicId>,
}

/// The kind of resource in a catalog document. A new variant needs a new command tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kind {
    /// Pub/Sub settings of the topic with the same name.
    Topic,
    /// Pub/Sub settings of the subscription with the same name. The document of a *detached* subscription stays after
    /// the subscription itself was deleted.
    Subscription,
    /// A Pub/Sub snapshot: the saved ack state of a subscription.
    Snapshot,
    /// A schema with its revisions.
    Schema,
}

/// An entry of the catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document {
    /// The cluster map version of the document's last change.
    pub version: u64,
    /// The topic or subscription whose deletion also deletes the document.
    pub owner: Option<Owner>,
    /// The content.
    pub bytes: Vec<u8>,
}

/// The resource that a document belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Owner {
    /// A topic.
    Topic(TopicId),
    /// A subscription.
    Subscription(SubscriptionId),
}

/// Atomically writes or deletes a catalog document and changes its topic or subscription.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogCommand {
    /// The document's kind.
    pub kind: Kind,
    /// The document's name.
    pub name: String,
    /// The version that the document must have; `None`: it must not exist.
    pub expected: Option<u64>,
    /// The new content; `None` deletes the document.
    pub bytes: Option<Vec<u8>>,
    /// The resource that the document belongs to, unless `change` creates or updates that resource.
    pub owner: Option<Owner>,
    /// The change of the topic or subscription.
    pub change: Option<ResourceChange>,
}

/// A topic or subscription change that is applied atomically with a document change. A new variant needs a new command
/// tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResourceChange {
    /// Create a topic.
    CreateTopic(NewTopic),
    /// Update a topic.
    UpdateTopic(TopicChange),
    /// Free a topic's name, and keep its messages for its subscriptions.
    RetireTopic(TopicName),
    /// Create a subscription.
    CreateSubscription(NewSubscription),
    /// Update a subscription.
    UpdateSubscription(SubscriptionChange),
    /// Delete a subscription.
    DeleteSubscription(SubscriptionName),
}

impl Catalog {
    /// Looks up a document.
    pub fn get(&self, kind: Kind, name: &str) -> Option<&Arc<Document>> {
        self.documents.get(&kind)?.get(name)
    }

    /// The documents of a kind, by name.
    pub fn all(&self, kind: Kind) -> impl Iterator<Item = (&str, &Document)> {
        let documents = self.documents.get(&kind).into_iter().flat_map(|documents| documents.iter());
        documents.map(|(name, document)| (name.as_str(), &**document))
    }

    /// Whether a topic was deleted, and is kept only for its subscriptions.
    pub fn is_retired(&self, topic: TopicId) -> bool {
        self.retired.contains(&topic)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.documents.is_empty() && self.retired.is_empty()
    }

    /// The size of all documents, as the limits count it.
    pub fn bytes(&self) -> u64 {
        self.documents.values().map(MeasuredMap::bytes).sum()
    }

    pub(super) fn document_count(&self) -> usize {
        self.documents.values().map(|of_kind| of_kind.len()).sum()
    }

    /// Whether the running total of each kind equals the sum of its documents' sizes.
    pub(super) fn equals_recount(&self) -> bool {
        self.documents.values().all(MeasuredMap::equals_recount)
    }

    /// The size of those documents of a kind whose names `is_counted` accepts.
    pub(super) fn bytes_of(&self, kind: Kind, is_counted: impl Fn(&str) -> bool) -> u64 {
        self.all(kind).filter(|(name, _)| is_counted(name)).map(|(name, document)| size(name, &document.bytes)).sum()
    }

    /// Checks that the document has the expected version, and that the catalog stays within its limit. A catalog that
    /// is already above the limit may still shrink.
    fn check(&self, command: &CatalogCommand, level: u32) -> Result<(), MetaRejected> {
        let CatalogCommand { kind, name, expected, bytes, .. } = command;
        let present = self.get(*kind, name);
        if present.map(|document| document.version) != *expected {
            return Err(MetaRejected::DocumentChanged { name: name.clone() });
        }
        let all = self.bytes();
        let others = all - present.map_or(0, |document| size(name, &document.bytes));
        let bytes = others + bytes.as_ref().map_or(0, |bytes| size(name, bytes));
        let limit = match kind {
            Kind::Topic | Kind::Subscription => SharedLimit::CatalogBytes.total(level),
            Kind::Schema | Kind::Snapshot => SharedLimit::SchemaBytes.total(level),
        };
        if bytes > limit.max(all) { Err(MetaRejected::CatalogFull { bytes, limit }) } else { Ok(()) }
    }
}

fn size(name: &str, bytes: &[u8]) -> u64 {
    (name.len() + bytes.len() + DOCUMENT_OVERHEAD_BYTES) as u64
}

impl Measure<String> for Arc<Document> {
    fn measure(&self, name: &String) -> u64 {
        size(name, &self.bytes)
    }
}

impl Document {
    /// Whether the document stays in the catalog, because its owner exists.
    fn is_needed(&self, kind: Kind, name: &str, topics: &TopicTable, subscriptions: &SubscriptionTable) -> bool {
        match self.owner {
            Some(Owner::Topic(id)) => topics.contains(&id),
            Some(Owner::Subscription(id)) => subscriptions.get(name).is_some_and(|it| it.id == id),
            // A new subscription replaces a detached one with the same name.
            None => kind != Kind::Subscription || !subscriptions.contains_key(name),
        }
    }
}

impl CatalogCommand {
    /// The action for the audit log.
    pub(super) fn action(&self) -> &'static str {
        let [create, update, delete] = match self.kind {
            Kind::Topic => ["topics.create", "topics.update", "topics.delete"],
            Kind::Subscription => ["subscriptions.create", "subscriptions.update", "subscriptions.delete"],
            Kind::Snapshot => ["snapshots.create", "snapshots.update", "snapshots.delete"],
            Kind::Schema => ["schemas.create", "schemas.update", "schemas.delete"],
        };
        match (&self.change, &self.bytes, self.expected) {
            (_, None, _) => delete,
            (Some(ResourceChange::DeleteSubscription(_)), ..) => "subscriptions.detach",
            (Some(ResourceChange::UpdateTopic(_) | ResourceChange::UpdateSubscription(_)), ..) | (.., Some(_)) => {
                update
            }
            (.., None) => create,
        }
    }
}

impl MetaMachine {
    pub(super) fn change_catalog(&mut self, command: CatalogCommand) -> Result<MetaReply, MetaRejected> {
        self.catalog.check(&command, self.nodes.level)?;
        let CatalogCommand { kind, name, bytes, owner, change, .. } = command;
        let shares_version = self.nodes.level >= SINGLE_VERSION_DELETION_LEVEL
            && matches!(change, Some(ResourceChange::DeleteSubscription(_)));
        let owner = match change.map(|change| self.change_resource(change)).transpose()? {
            Some(MetaReply::TopicCreated { topic, .. } | MetaReply::TopicUpdated { topic }) => {
                Some(Owner::Topic(topic.id))
            }
            Some(
                MetaReply::SubscriptionCreated { subscription, .. } | MetaReply::SubscriptionUpdated { subscription },
            ) => Some(Owner::Subscription(subscription.id)),
            _ => owner,
        };
        // A deletion has already raised the version. Below `SINGLE_VERSION_DELETION_LEVEL`, the version is raised
        // once more, because older nodes do so, and all nodes must compute the same version.
        let reply = self.reply_with_version(!shares_version);

        let document = bytes.map(|bytes| Arc::new(Document { version: self.version, owner, bytes }));
        if document.as_ref().is_some_and(|it| !it.is_needed(kind, &name, &self.topics, &self.subscriptions.table)) {
            self.pruning.request();
        }
        let documents = &mut Arc::make_mut(&mut self.catalog).documents;
        documents.entry(kind).or_default().set(name, document);
        documents.retain(|_, of_kind| !of_kind.is_empty());
        Ok(reply)
    }

    pub(super) fn change_resource(&mut self, change: ResourceChange) -> Result<MetaReply, MetaRejected> {
        match change {
            ResourceChange::CreateTopic(new) => self.create_topic(new, false),
            ResourceChange::UpdateTopic(change) => self.update_topic(change),
            ResourceChange::RetireTopic(name) => self.retire_topic(name),
            ResourceChange::CreateSubscription(new) => self.create_subscription(new),
            ResourceChange::UpdateSubscription(change) => self.update_subscription(change),
            ResourceChange::DeleteSubscription(name) => self.delete_subscription("", &name),
        }
    }

    /// Renames a topic to `NAME-deleted-ID`, which the same `prefix.*` patterns of grants and quotas match.
    fn retire_topic(&mut self, name: TopicName) -> Result<MetaReply, MetaRejected> {
        let Some(topic) = self.topics.get(&name).cloned() else { return Err(MetaRejected::TopicNotFound { name }) };
        if let Some(route) = self.route_to(topic.id) {
            return Err(MetaRejected::TopicRouted { name, route: route.name.clone() });
        }
        let suffix = retired_suffix(topic.id);
        let stem: String = name.as_str().chars().take(NAME_BYTES_MAX - suffix.len()).collect();
        let Ok(retired) = TopicName::parse(&(stem + &suffix)) else { return Err(MetaRejected::TopicNotFound { name }) };
        if self.topics.contains_key(&retired) {
            return Err(MetaRejected::TopicExists { name: retired });
        }
        self.topics.remove(&name);
        self.topics.insert(retired.clone(), Arc::new(TopicState { name: retired, ..TopicState::clone(&topic) }));
        Arc::make_mut(&mut self.catalog).retired.insert(topic.id);
        self.pruning.request();
        Ok(MetaReply::TopicDeleted { topic: topic.id })
    }

    /// Deletes retired topics that nothing needs any more, and documents whose owner is gone.
    pub(super) fn prune_catalog(&mut self) {
        if self.catalog.is_empty() {
            return;
        }
        let unused = self.catalog.retired.iter().filter(|id| self.subscriptions.table.of_topic(**id).is_empty());
        let unused = unused.filter_map(|id| self.topics.with_id(*id));
        for name in unused.map(|topic| topic.name.clone()).collect::<Vec<_>>() {
            // The deletion fails, and is tried again later, while a subscription still publishes to the topic.
            let _ = self.delete_topic("", &name);
        }
        let catalog = Arc::make_mut(&mut self.catalog);
        catalog.retired.retain(|topic| self.topics.contains(topic));
        catalog.documents.retain(|kind, documents| {
            documents.retain(|name, document| document.is_needed(*kind, name, &self.topics, &self.subscriptions.table));
            !documents.is_empty()
        });
    }
}

/// The text that is appended to the name of a retired topic.
pub(super) fn retired_suffix(topic: TopicId) -> String {
    format!("-deleted-{topic}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterMap, MetaCommand, Reason};

    fn write(name: &str, expected: Option<u64>, bytes: Option<Vec<u8>>) -> CatalogCommand {
        CatalogCommand { kind: Kind::Schema, name: name.to_owned(), expected, bytes, owner: None, change: None }
    }

    #[test]
    fn catalog_formats_are_stable() {
        let command = MetaCommand::Catalog(Box::new(write("s", None, Some(vec![9]))));
        assert_eq!(command.encode()[..], [136, 16, 3, 1, b's', 0, 1, 1, 9, 0, 0]);
        let mut machine = MetaMachine::new();
        machine.apply(command);
        assert_eq!(ClusterMap::decode(&machine.cluster_map().encode()), Ok(machine.cluster_map()));
        assert_eq!(MetaMachine::restore(&machine.checkpoint()).as_ref(), Ok(&machine));

        // Format 6 ends with the catalog. The sections that follow it are empty here.
        let checkpoint = machine.checkpoint();
        let up_to_catalog = checkpoint.strip_suffix(&[0; 9]).expect("empty sections");
        assert!(up_to_catalog.ends_with(&[1, 3, 1, 1, b's', 1, 0, 1, 9, 0]), "{checkpoint:?}");
        assert_eq!(MetaMachine::restore(&[&[6], &up_to_catalog[1..]].concat().into()), Ok(machine));
    }

    #[test]
    fn a_refused_catalog_command_leaves_the_metadata_unchanged() {
        let mut machine = MetaMachine::new();
        machine.change_catalog(write("s", None, Some(vec![0; 5 << 20]))).expect("there is room");
        let before = machine.clone();
        let change = "gone".parse().ok().map(ResourceChange::RetireTopic);
        for (command, reason) in [
            (write("s", None, None), Reason::EtagMismatch),
            (write("t", None, Some(vec![0; 1 << 20])), Reason::CatalogFull),
            (CatalogCommand { change, ..write("s", Some(1), None) }, Reason::TopicNotFound),
        ] {
            assert_eq!(machine.change_catalog(command).map_err(|rejected| rejected.reason()), Err(reason));
            assert!(machine == before);
        }
    }
}
