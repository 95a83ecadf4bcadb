//! A route's compiled rule: how messages are transformed, and where they go.

use std::collections::BTreeSet;
use std::hash::Hasher;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_filter::{FilterError, FilterFailure, Message, Template};
use quorate_model::batch::kafka::partition_for_record;
use quorate_model::{
    ClusterMap, DeliveryOptions, Destination, Offset, PartitionId, Reason, Record, Route, Strategy, TopicId, TopicName,
    TopicState,
};

use crate::delivery::dispatch::content_bytes;
use crate::log::rules::{Origin, TopicRules};
use crate::platform::error::ApiError;
use crate::platform::limits::TRANSACTION_DATA_BYTES;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;

/// The most bytes of all copies of one message together. The largest message of a topic with default settings can go
/// to the most destinations that a route may have, and the copies still fit into the outbox.
const COPIES_BYTES_MAX: usize = 19 << 20;

/// A route's compiled expressions and destinations.
pub(crate) struct Rule {
    to: Vec<Destination>,
    strategy: Strategy,
    set: Vec<(String, Template)>,
    remove: Vec<String>,
    ordering_key: Option<Template>,
    data: Option<Template>,
    /// The destination whose turn it was last, with the strategy `Turns`.
    turn: usize,
    /// The cost of evaluating the expressions since the last [`Rule::take_cost`].
    cost: AtomicUsize,
    /// Topics that have leaders but take no messages now.
    pub(crate) blocked: BTreeSet<TopicId>,
    /// Topics that a failover route uses only if no other is usable.
    pub(crate) unhealthy: BTreeSet<TopicId>,
}

/// Why a message can't be routed. A retry with the same rule would fail in the same way.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unroutable {
    #[error("{expression}: {failure}")]
    Expression { expression: String, failure: FilterFailure },
    #[error("it has {bytes} bytes, the limit of a route is {TRANSACTION_DATA_BYTES}")]
    TooLarge { bytes: usize },
    #[error("all copies of it together have {bytes} bytes, the limit of a route is {limit}")]
    CopiesTooLarge { bytes: usize, limit: usize },
    /// The route has changed, and a destination of its earlier rule was deleted.
    #[error("a destination doesn't exist any more")]
    Outdated,
    /// The message can't be validated, for example because a destination's schema was deleted.
    #[error("{}", .0.message())]
    Unchecked(ApiError),
    #[error("topic {topic} doesn't take it: {}", .error.message())]
    Refused { topic: TopicName, error: ApiError },
}

/// The destinations that were chosen for a message.
#[derive(Default)]
pub(crate) struct Chosen {
    pub(crate) to: Vec<Partition>,
    /// Topics that refuse their copy while others take theirs.
    pub(crate) left_out: Vec<(TopicId, Unroutable)>,
}

impl Chosen {
    /// Leaves out the topics whose schema refuses the message.
    pub(crate) async fn validated(mut self, cluster: &Cluster, record: &Record) -> Result<Self, Unroutable> {
        let mut next = 0;
        while let Some(partition) = self.to.get(next) {
            let checked =
                TopicRules::of_partition(cluster, partition, Origin::Route).check_schema(cluster, record).await;
            match checked {
                Ok(()) => next += 1,
                Err(error) if error.reason() == Reason::SchemaViolation => {
                    let Partition { id, topic, .. } = self.to.remove(next);
                    self.left_out.push((id.topic, Unroutable::Refused { topic, error }));
                }
                Err(error) => return Err(Unroutable::Unchecked(error)),
            }
        }
        self.unless_empty()
    }

    /// Fails with a destination's refusal if no destination is left.
    fn unless_empty(mut self) -> Result<Self, Unroutable> {
        self.left_out.pop_if(|_| self.to.is_empty()).map_or(Ok(self), |(_, why)| Err(why))
    }
}

impl Unroutable {
    /// The text for the node's log, which must not quote a message.
    pub(crate) fn without_data(&self) -> String {
        match self {
            Self::Expression { expression, failure } => format!("{expression}: {}", failure.without_data()),
            Self::TooLarge { .. } | Self::CopiesTooLarge { .. } | Self::Outdated | Self::Unchecked(_) => {
                self.to_string()
            }
            Self::Refused { topic, error } => format!("topic {topic} doesn't take it: {}", error.reason()),
        }
    }
}

impl Rule {
    pub(crate) fn of(route: &Route) -> Result<Self, FilterError> {
        let optional = |text: &str| (!text.is_empty()).then(|| Template::compile(text)).transpose();
        let set = route.set.iter().map(|(name, text)| Ok((name.clone(), Template::compile(text)?)));
        let mut rule = Self {
            to: route.to.clone(),
            strategy: route.strategy,
            set: set.collect::<Result<_, FilterError>>()?,
            remove: route.remove.iter().cloned().collect(),
            ordering_key: optional(&route.ordering_key)?,
            data: optional(&route.data)?,
            turn: 0,
            cost: AtomicUsize::new(0),
            blocked: BTreeSet::new(),
            unhealthy: BTreeSet::new(),
        };
        let attributes = rule.set.iter_mut().map(|(_, template)| template);
        Template::share_parsing(attributes.chain(&mut rule.ordering_key).chain(&mut rule.data));
        Ok(rule)
    }

    /// The route's destination topics.
    pub(crate) fn topics(&self) -> impl Iterator<Item = TopicId> {
        self.to.iter().map(|to| to.topic)
    }

    /// Whether the route does more than copy messages.
    pub(crate) fn changes_messages(&self) -> bool {
        !self.set.is_empty() || !self.remove.is_empty() || self.ordering_key.is_some() || self.data.is_some()
    }

    /// The cost of evaluating the expressions since the last call. The worker paces itself by it.
    pub(crate) fn take_cost(&self) -> usize {
        self.cost.swap(0, Ordering::Relaxed)
    }

    /// Applies the rule's expressions to a message. All of them see the original message.
    pub(crate) fn transform(
        &self,
        topic: &str,
        partition: PartitionId,
        offset: Offset,
        record: Record,
    ) -> Result<Record, Unroutable> {
        let message = Message::new(topic, partition, offset, &record);
        let failed = |expression: &str| {
            let expression = expression.to_owned();
            move |failure| Unroutable::Expression { expression, failure }
        };
        let key = self.ordering_key.as_ref().map(|key| key.text(&message).map_err(failed("ordering_key"))).transpose();
        let data = self.data.as_ref().map(|data| data.apply(&message).map_err(failed("data"))).transpose();
        let set = self.set.iter().map(|(name, value)| Ok((name.clone(), value.text(&message).map_err(failed(name))?)));
        let set = set.collect::<Result<Vec<_>, Unroutable>>();
        self.cost.fetch_add(message.cost(), Ordering::Relaxed);
        drop(message);
        let key = key?;
        let data = data?;
        let set = set?;

        let Record { timestamp_ms, ordering_key, mut attributes, data: old, options, publisher } = record;
        // Clear the delay, which has passed.
        let options = DeliveryOptions { deliver_at_ms: 0, ..options };
        let is_replaced =
            |name: &str| self.remove.iter().any(|old| old == name) || set.iter().any(|(new, _)| new == name);
        attributes.retain(|(name, _)| !is_replaced(name));
        let has_new_key = key.as_ref().is_some_and(|key| key.as_bytes() != ordering_key);
        let has_new_data = data.as_ref().is_some_and(|data| !data.is_empty());
        quorate_model::batch::kafka::drop_outdated_forms(&mut attributes, has_new_key, has_new_data, is_replaced);
        attributes.extend(set);
        let key = key.map_or(ordering_key, Into::into);
        let changed = Record { options, publisher, ..Record::new(timestamp_ms, key, attributes, data.unwrap_or(old)) };
        let bytes = content_bytes(&changed);
        if bytes > TRANSACTION_DATA_BYTES {
            return Err(Unroutable::TooLarge { bytes });
        }
        Ok(changed)
    }

    fn place(
        &self,
        map: &ClusterMap,
        topic: &TopicState,
        source: PartitionId,
        record: &Record,
    ) -> Result<Partition, ApiError> {
        let count = topic.partition_count().max(1);
        let by_key = if self.ordering_key.is_none() && map.keeps_source_partition(topic.id) {
            None
        } else {
            partition_for_record(topic.id, record, count)
        };
        Partition::of(topic, by_key.unwrap_or(source.index % count))
    }

    /// Chooses a message's destination partitions. Within a topic, messages with the same key go to the same partition,
    /// as do keyless messages from the same source partition.
    pub(crate) fn partitions(
        &mut self,
        cluster: &Cluster,
        source: PartitionId,
        record: &Record,
    ) -> Result<Chosen, Unroutable> {
        let map = cluster.map.current();
        let known = self
            .to
            .iter()
            .map(|to| Some((self.place(&map, map.topic_by_id(to.topic)?, source, record).ok()?, to.weight)));
        let known: Option<Vec<(Partition, u32)>> = known.collect();
        let mut known = known.filter(|known| !known.is_empty()).ok_or(Unroutable::Outdated)?;

        let usable = || {
            known.iter().map(|(partition, _)| {
                cluster.has_working_leader(partition) && !self.blocked.contains(&partition.id.topic)
            })
        };
        let chosen = match self.strategy {
            Strategy::All => return all_that_accept(cluster, known, record),
            Strategy::Key => by_key(&known, record, source),
            Strategy::First => usable()
                .zip(&known)
                .position(|(is_usable, (to, _))| is_usable && !self.unhealthy.contains(&to.id.topic))
                .or_else(|| usable().position(|is_usable| is_usable)),
            Strategy::Turns => {
                self.turn = (self.turn + 1) % known.len();
                let usable: Vec<bool> = usable().collect();
                (self.turn..known.len()).chain(0..self.turn).find(|at| usable[*at])
            }
            Strategy::Weight => {
                let weights = usable().zip(&known).map(|(is_usable, (_, weight))| if is_usable { *weight } else { 0 });
                by_weight(&weights.collect::<Vec<_>>())
            }
        };

        // If no destination is usable, the message waits in the outbox for the first one.
        let (partition, _) = known.swap_remove(chosen.unwrap_or(0));
        Ok(Chosen { to: vec![accepted(cluster, partition, record)?], left_out: Vec::new() })
    }
}

/// Chooses all topics that accept the message. A topic that refuses it, for example as too large, doesn't block the
/// other topics.
fn all_that_accept(cluster: &Cluster, known: Vec<(Partition, u32)>, record: &Record) -> Result<Chosen, Unroutable> {
    let mut chosen = Chosen::default();
    for (partition, _) in known {
        let topic = partition.id.topic;
        match accepted(cluster, partition, record) {
            Ok(partition) => chosen.to.push(partition),
            Err(why) => chosen.left_out.push((topic, why)),
        }
    }
    let bytes = chosen.to.len() * content_bytes(record);
    if bytes > COPIES_BYTES_MAX {
        return Err(Unroutable::CopiesTooLarge { bytes, limit: COPIES_BYTES_MAX });
    }
    chosen.unless_empty()
}

fn by_weight(weights: &[u32]) -> Option<usize> {
    let total = weights.iter().sum();
    let mut left = if total > 0 { fastrand::u32(0..total) } else { return None };
    weights.iter().position(|weight| {
        let is_here = left < *weight;
        left = left.saturating_sub(*weight);
        is_here
    })
}

fn accepted(cluster: &Cluster, partition: Partition, record: &Record) -> Result<Partition, Unroutable> {
    let checked = TopicRules::of_partition(cluster, &partition, Origin::Route).check(record, None);
    match checked {
        Ok(()) => Ok(partition),
        Err(error) => Err(Unroutable::Refused { topic: partition.topic, error }),
    }
}

/// Chooses by rendezvous hashing: adding or removing a topic moves no keys between the others.
fn by_key(known: &[(Partition, u32)], record: &Record, source: PartitionId) -> Option<usize> {
    let score = |(partition, weight): &(Partition, u32)| {
        let mut hasher = xxhash_rust::xxh3::Xxh3::new();
        hasher.write_u64(partition.id.topic.get());
        hasher.write(&record.ordering_key);
        if record.ordering_key.is_empty() {
            hasher.write_u32(source.index);
        }
        // The hash as a number that is uniformly distributed between 0 and 1, both excluded.
        let hash = ((hasher.finish() >> 12) as f64 + 0.5) / (1_u64 << 52) as f64;
        -f64::from(*weight) / hash.ln()
    };
    let scores = known.iter().map(score).enumerate();
    scores.max_by(|(_, one), (_, other)| one.total_cmp(other)).map(|(at, _)| at)
}
