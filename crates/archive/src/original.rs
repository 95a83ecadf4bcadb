//! The topics that are to be copied, and how their copies are found.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use quorate_model::access::is_redrive;
use quorate_model::meta::import::Origin;
use quorate_model::partition::import::Positions;
use quorate_model::{ClusterMap, SubscriptionInfo, TopicId, TopicName, TopicState};

use crate::cluster::groups;
use crate::{Error, Result};

/// Topic names; a trailing `*` matches a prefix. An empty list selects all topics.
#[derive(Clone, Debug, Default)]
pub struct Selection(pub Vec<String>);

/// A topic of the source, with the source's cluster map and the name of its copy.
#[derive(Clone)]
pub(crate) struct Original {
    pub(crate) map: Arc<ClusterMap>,
    pub(crate) topic: Arc<TopicState>,
    /// The name of the copy.
    pub(crate) name: TopicName,
    pub(crate) origin: Origin,
    /// The subscriptions whose push secrets the source has hidden. `None`: unknown, as in a backup.
    pub(crate) hidden_secrets: Option<Arc<BTreeSet<String>>>,
}

fn matches(pattern: &str, name: &TopicName) -> bool {
    pattern.strip_suffix('*').map_or(pattern == name.as_str(), |prefix| name.as_str().starts_with(prefix))
}

impl Selection {
    pub(crate) fn has(&self, name: &TopicName) -> bool {
        self.0.is_empty() || self.0.iter().any(|pattern| matches(pattern, name))
    }

    /// Fails if a pattern matches none of `names`. `kind` describes the names in the error message.
    pub(crate) fn check<'a>(&self, kind: &str, names: impl Iterator<Item = &'a TopicName>) -> Result<()> {
        let names: Vec<_> = names.collect();
        let unknown = self.0.iter().find(|pattern| !names.iter().any(|name| matches(pattern, name)));
        unknown.map_or(Ok(()), |pattern| Err(Error::Refused(format!("no {kind} matches {pattern:?}"))))
    }

    /// Returns the selected topics, and the topics that their routes and dead letters go to, directly or through other
    /// topics. Adds only the destinations for which `may_add` is true.
    pub(crate) fn with_destinations(&self, all: Vec<Original>, may_add: impl Fn(&Original) -> bool) -> Vec<Original> {
        let (mut next, others): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|it| self.has(&it.name) && !it.is_only_destination());
        let mut others: BTreeMap<_, _> = others.into_iter().filter(may_add).map(|it| (it.topic.id, it)).collect();
        let mut chosen = Vec::new();
        while let Some(original) = next.pop() {
            next.extend(original.destinations().iter().filter_map(|id| others.remove(id)));
            chosen.push(original);
        }
        chosen.sort_by(|one, other| one.name.cmp(&other.name));
        chosen
    }

    /// Adds the topics with these ids that `may_add` allows. Returns whether any was new.
    pub(crate) fn add(
        &mut self,
        ids: &BTreeSet<TopicId>,
        all: &[Original],
        may_add: impl Fn(&Original) -> bool,
    ) -> bool {
        let added = all.iter().filter(|it| ids.contains(&it.topic.id) && may_add(it) && !self.has(&it.name));
        let added: Vec<_> = added.map(|it| it.name.to_string()).collect();
        let has_added = !added.is_empty();
        self.0.extend(added);
        has_added
    }
}

impl Original {
    /// All topics of the map, except system topics.
    pub(crate) fn all(map: &Arc<ClusterMap>, until_ms: Option<u64>) -> Vec<Self> {
        let of = |topic: &Arc<TopicState>| {
            let origin = Origin { cluster: map.id?, group: groups(topic).next()?, until_ms };
            Some(Self {
                map: Arc::clone(map),
                topic: Arc::clone(topic),
                name: topic.name.clone(),
                origin,
                hidden_secrets: None,
            })
        };
        map.topics.values().filter(|topic| !topic.name.is_of_system()).filter_map(of).collect()
    }

    /// Whether the copy has another name. A renamed copy gets only the messages, without subscriptions.
    pub(crate) fn is_renamed(&self) -> bool {
        self.name != self.topic.name
    }

    /// Whether a Pub/Sub client has deleted the topic, and the source keeps it only for subscriptions.
    pub(crate) fn is_retired(&self) -> bool {
        !self.is_renamed() && self.map.catalog.is_retired(self.topic.id)
    }

    /// Whether the topic is retired, and exists only for the dead letters of other topics.
    fn is_only_destination(&self) -> bool {
        self.is_retired() && self.subscriptions().next().is_none()
    }

    /// Whether the topic is itself a copy that was never complete.
    pub(crate) fn is_partial(&self) -> bool {
        self.map.imports.get(&self.topic.id).is_some_and(|it| !it.is_finished && it.synced_ms == 0)
    }

    /// Whether the copy leaves offsets unused, given the count that the user has asked for. A renamed copy needn't,
    /// because its messages have new ids anyway.
    pub(crate) fn skips(&self, wanted: Option<u64>) -> bool {
        wanted != Some(0) && !self.is_renamed()
    }

    pub(crate) fn subscriptions(&self) -> impl Iterator<Item = &Arc<SubscriptionInfo>> {
        let all = self.map.subscriptions_of(self.topic.id).iter();
        all.filter(|it| !self.is_renamed() && self.origin.until_ms.is_none_or(|until_ms| it.created_ms <= until_ms))
    }

    /// The subscription that marks which of the topic's dead letters were redriven.
    pub(crate) fn redrive_marks(&self) -> Option<&Arc<SubscriptionInfo>> {
        self.subscriptions().find(|it| is_redrive(it.name.as_str()))
    }

    /// Whether the topic has more partitions or destinations in a later map.
    pub(crate) fn has_grown_in(&self, later: &Arc<ClusterMap>) -> bool {
        later.topic_by_id(self.topic.id).is_some_and(|now| now.partition_count() > self.topic.partition_count())
            || !Self { map: Arc::clone(later), ..self.clone() }.destinations().is_subset(&self.destinations())
    }

    /// The topics that this topic's routes and dead letters go to.
    pub(crate) fn destinations(&self) -> BTreeSet<TopicId> {
        let routes = self.subscriptions().filter_map(|it| self.map.routes.get(&it.id)).flat_map(|route| &route.to);
        let dead_letters = self.subscriptions().filter_map(|it| Some(it.dead_letter.as_ref()?.topic));
        routes.map(|to| to.topic).chain(dead_letters).collect()
    }

    /// Finds the topic's copy in the target. Fails if an unrelated topic has its name.
    pub(crate) fn copy_in<'a>(&self, target: &'a ClusterMap) -> Result<Option<&'a Arc<TopicState>>> {
        // Retiring a topic renames it, so the copy of a retired topic is found by its id.
        let by_id = target.topic_by_id(self.topic.id).filter(|_| self.is_retired());
        match by_id.or(target.topics.get(&self.name)) {
            Some(other) if target.imports.get(&other.id).is_none_or(|import| import.origin != self.origin) => {
                Err(Error::NameTaken(self.name.clone()))
            }
            copy => Ok(copy),
        }
    }

    /// Finds the topic's copy in the target, if it still accepts imports.
    pub(crate) fn importing_in<'a>(&self, target: &'a ClusterMap) -> Option<&'a Arc<TopicState>> {
        self.copy_in(target).ok()?.filter(|copy| target.is_importing(copy.id))
    }

    /// Encodes positions with the subscription ids of the target.
    pub(crate) fn translate(&self, mut positions: Positions, target: &ClusterMap) -> Bytes {
        let states = self
            .subscriptions()
            .filter_map(|it| Some((target.subscriptions.get(&it.name)?.id, positions.subscriptions.remove(&it.id)?)));
        positions.subscriptions = states.collect();
        positions.encode()
    }
}
