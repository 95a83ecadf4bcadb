//! Routes: subscriptions whose messages the broker itself publishes to other topics.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::{SubscriptionId, TopicId};
use crate::limits::{ROUTE_BYTES_MAX, ROUTE_DESTINATIONS_MAX, ROUTE_WEIGHT_MAX};
use crate::meta::maps::SharedMap;
use crate::meta::{
    MetaMachine, MetaRejected, MetaReply, NewSubscription, SubscriptionChange, SubscriptionInfo, SubscriptionRejected,
};
use crate::names::{SubscriptionName, TopicName};

/// All routes, by the subscriptions that they belong to.
pub type Routes = SharedMap<SubscriptionId, Route>;

/// The destinations and transformations of a route. The expressions are CEL, which this crate stores but doesn't
/// evaluate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The destination topics.
    pub to: Vec<Destination>,
    /// How the destination of each message is chosen.
    pub strategy: Strategy,
    /// The attributes to set, each with the expression for its value.
    pub set: BTreeMap<String, String>,
    /// Attributes that are removed.
    pub remove: BTreeSet<String>,
    /// An expression for the new ordering key. Empty: unchanged.
    pub ordering_key: String,
    /// An expression for the new data. Empty: unchanged.
    pub data: String,
}

/// A destination topic of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    /// The topic.
    pub topic: TopicId,
    /// The destination's relative share of the messages, for [`Strategy::Weight`] and [`Strategy::Key`].
    pub weight: u32,
}

/// Which of a route's topics gets a message. A new variant needs a new tag for commands that contain it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Strategy {
    /// The first destination that has a leader.
    #[default]
    First,
    /// Round robin.
    Turns,
    /// Weighted random choice.
    Weight,
    /// Weighted choice that is fixed for each ordering key.
    Key,
    /// Every destination.
    All,
}

/// Changes routes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RouteCommand {
    /// Create a subscription that is a route.
    Create {
        /// The subscription.
        subscription: NewSubscription,
        /// The route's destinations and transformations.
        route: Route,
    },
    /// Change a subscription that is a route.
    Update {
        /// What changes about the subscription.
        change: SubscriptionChange,
        /// Replaces the present route.
        route: Route,
    },
}

impl Route {
    /// Runs the checks that need no cluster state.
    pub fn check(&self) -> Result<(), SubscriptionRejected> {
        let count = self.to.len() as u64;
        if count == 0 || self.to.len() > ROUTE_DESTINATIONS_MAX {
            return Err(SubscriptionRejected::RouteDestinations { count });
        }
        if let Some(to) = self.to.iter().find(|to| to.weight == 0 || to.weight > ROUTE_WEIGHT_MAX) {
            return Err(SubscriptionRejected::RouteWeight { weight: to.weight });
        }
        let set: usize = self.set.iter().map(|(name, value)| name.len() + value.len()).sum();
        let removed: usize = self.remove.iter().map(String::len).sum();
        let bytes = (set + removed + self.ordering_key.len() + self.data.len()) as u64;
        if bytes > ROUTE_BYTES_MAX {
            return Err(SubscriptionRejected::RouteTooLong { bytes });
        }
        Ok(())
    }
}

impl RouteCommand {
    /// The name of the subscription.
    pub fn subscription(&self) -> &SubscriptionName {
        match self {
            RouteCommand::Create { subscription, .. } => &subscription.name,
            RouteCommand::Update { change, .. } => &change.name,
        }
    }
}

impl MetaMachine {
    pub(in crate::meta) fn apply_to_routes(&mut self, command: RouteCommand) -> Result<MetaReply, MetaRejected> {
        match command {
            RouteCommand::Create { subscription, route } => {
                self.check_route(subscription.topic, &route)?;
                let reply = self.create_subscription(subscription)?;
                if let MetaReply::SubscriptionCreated { subscription, existing: false } = &reply {
                    Arc::make_mut(&mut self.routes).insert(subscription.id, route);
                }
                Ok(reply)
            }
            RouteCommand::Update { change, route } => self.update_route(change, route),
        }
    }

    fn update_route(&mut self, change: SubscriptionChange, route: Route) -> Result<MetaReply, MetaRejected> {
        let Some(present) = self.subscriptions.table.get(&change.name).map(Arc::clone) else {
            return Err(SubscriptionRejected::NotFound { name: change.name }.into());
        };
        if !self.routes.contains_key(&present.id) {
            return Err(SubscriptionRejected::NoRoute { name: change.name }.into());
        }
        if self.subscriptions.was_changed_by(&change)? {
            return self.update_subscription(change);
        }
        self.check_route(present.topic, &route)?;
        let reply = self.update_subscription(change)?;
        let MetaReply::SubscriptionUpdated { subscription } = &reply else { return Ok(reply) };
        if self.routes.get(&present.id) == Some(&route) {
            return Ok(reply);
        }
        Arc::make_mut(&mut self.routes).insert(present.id, route);
        // Pruning drops the owner of the access to an earlier destination. It also deletes that topic if it is retired,
        // and was kept only for this route.
        self.pruning.request();
        if subscription.etag != present.etag {
            return Ok(reply);
        }
        // The subscription's etag covers its route too.
        self.version += 1;
        let subscription = Arc::new(SubscriptionInfo { etag: self.version, ..SubscriptionInfo::clone(subscription) });
        self.subscriptions.table.insert(subscription.name.clone(), Arc::clone(&subscription));
        Ok(MetaReply::SubscriptionUpdated { subscription })
    }

    fn check_route(&self, from: TopicId, route: &Route) -> Result<(), SubscriptionRejected> {
        route.check()?;
        let mut seen = BTreeSet::new();
        for Destination { topic: id, .. } in &route.to {
            let topic = self.topic_name(*id).ok_or(SubscriptionRejected::RouteTopicMissing { topic: *id })?;
            if !seen.insert(id) {
                return Err(SubscriptionRejected::RouteTwice { topic });
            }
            if *id == from || self.leads_to(*id, from, true) {
                return Err(SubscriptionRejected::RouteLoop { topic });
            }
        }
        Ok(())
    }

    pub(in crate::meta) fn topic_name(&self, topic: TopicId) -> Option<TopicName> {
        self.topics.with_id(topic).map(|present| present.name.clone())
    }

    /// Checks that dead letters of a topic can't return to it by a route.
    pub(in crate::meta) fn check_dead_letter_route(
        &self,
        from: TopicId,
        to: TopicId,
    ) -> Result<(), SubscriptionRejected> {
        let closes_circle = !self.routes.is_empty() && self.leads_to(to, from, false);
        match self.topic_name(to).filter(|_| closes_circle) {
            Some(topic) => Err(SubscriptionRejected::RouteLoop { topic }),
            None => Ok(()),
        }
    }

    /// Whether messages can flow from `from` to `to` through routes and dead-lettering, using at least one route.
    /// `routed` means that they already reached `from` through a route.
    fn leads_to(&self, from: TopicId, to: TopicId, routed: bool) -> bool {
        let mut seen = BTreeSet::from([(from, routed)]);
        let mut rest = vec![(from, routed)];
        while let Some((topic, routed)) = rest.pop() {
            if topic == to && routed {
                return true;
            }
            for subscription in self.subscriptions.table.of_topic(topic) {
                let dead = subscription.dead_letter.iter().map(|policy| (policy.topic, routed));
                let routes = self.routes.get(&subscription.id).into_iter().flat_map(|route| &route.to);
                for next in dead.chain(routes.map(|to| (to.topic, true))) {
                    if seen.insert(next) {
                        rest.push(next);
                    }
                }
            }
        }
        false
    }

    /// Finds a route that publishes to a topic, and returns its subscription.
    pub(in crate::meta) fn route_to(&self, topic: TopicId) -> Option<&Arc<SubscriptionInfo>> {
        let leads_there = |it: &&Arc<SubscriptionInfo>| {
            let route = self.routes.get(&it.id).filter(|_| it.topic != topic);
            route.is_some_and(|route| route.to.iter().any(|to| to.topic == topic))
        };
        self.subscriptions.table.values().find(leads_there)
    }

    /// Forgets the routes whose subscriptions are gone.
    pub(in crate::meta) fn prune_routes(&mut self) {
        let present = &self.subscriptions.table;
        if self.routes.keys().any(|id| !present.contains(id)) {
            Arc::make_mut(&mut self.routes).retain(|id, _| present.contains(id));
        }
    }
}
