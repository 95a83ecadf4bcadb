//! The typed parts of the metadata, which the cluster map and the checkpoint share.
//!
//! New metadata is a new part, and needs no new format. Only a command of the part's feature level may give it another
//! value than its default, because an older node can't decode its tag.

mod obsolete;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use self::obsolete::{Part, Resources};
use crate::access::Passwords;
use crate::codec::{self, CodecError};
use crate::ids::{NodeId, PartitionId, SubscriptionId, TopicId};
use crate::inventory::classify;
use crate::limits::CHECKPOINT_BYTES_MAX;
use crate::meta::cleanup::{CleanupByTopic, Erasure};
use crate::meta::hints::SagaSteps;
use crate::meta::maps::{SharedMap, SubscriptionTable, TopicTable};
use crate::meta::numbered::SettingsBySubscription;
use crate::meta::share_groups::ShareGroups;
use crate::meta::zones::Zones;
use crate::partition::Payload;

const WHAT: &str = "part of the metadata";

/// The tag of the passwords. In memory they belong to [`Access`](crate::access::Access), beside their keys.
const PASSWORDS: u8 = 1;

/// Declares the parts, each with its tag and its row of the inventory. Tags are never reused.
///
/// The type of a part must implement [`Part`], which decides what happens to it when a resource is deleted.
macro_rules! parts {
    ($($(#[$doc:meta])* $tag:literal => $name:ident: $type:ty, $state:ident;)*) => {
        /// All parts.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub(in crate::meta) struct Parts {
            $($(#[$doc])* pub(in crate::meta) $name: $type,)*
        }

        classify!(Parts { $($name: $state),* });

        impl Parts {
            /// Encodes the parts that differ from their default, each as its tag followed by its value.
            pub(in crate::meta) fn encode(&self, passwords: &Passwords) -> Vec<Payload> {
                let parts = [
                    (!passwords.is_empty()).then(|| codec::encode(PASSWORDS, passwords)),
                    $((self.$name != <$type>::default()).then(|| codec::encode($tag, &self.$name)),)*
                ];
                parts.into_iter().flatten().map(Payload).collect()
            }

            pub(in crate::meta) fn decode(encoded: &[Payload]) -> Result<(Self, Passwords), CodecError> {
                let (mut parts, mut passwords) = Default::default();
                let Self { $($name),* } = &mut parts;
                for Payload(part) in encoded {
                    match part.first() {
                        Some(&PASSWORDS) => passwords = codec::decode(WHAT, PASSWORDS, CHECKPOINT_BYTES_MAX, part)?,
                        $(Some($tag) => *$name = codec::decode(WHAT, $tag, CHECKPOINT_BYTES_MAX, part)?,)*
                        Some(&actual) => return Err(CodecError::Tag { what: WHAT, actual }),
                        None => return Err(CodecError::Empty { what: WHAT }),
                    }
                }
                Ok((parts, passwords))
            }

            /// Drops the entries of all topics and subscriptions that aren't in these tables. The parts are copied only
            /// if they have such an entry, so that an unchanged value stays shared with the previous cluster map.
            pub(in crate::meta) fn prune(
                parts: &mut Arc<Self>,
                topics: &TopicTable,
                subscriptions: &SubscriptionTable,
            ) {
                let resources = Resources { topics, subscriptions };
                $(
                    if let Some(kept) = Part::without_obsolete_entries(&parts.$name, resources) {
                        Arc::make_mut(parts).$name = kept;
                    }
                )*
            }
        }
    };
}

parts! {
    /// The numbered settings of subscriptions.
    2 => subscription_settings: SettingsBySubscription, Subscriptions;
    /// The settings of queues and compaction.
    3 => cleanup: CleanupByTopic, Topics;
    /// For each topic, the map version of the last request to compact it now.
    4 => compaction_requests: SharedMap<TopicId, u64>, Statistics;
    /// For each copied topic, the number that is added to Raft's terms to get its leader epochs. Kafka's clients ignore
    /// a leader whose epoch is below one that they saw in the original.
    5 => leader_epoch_bases: SharedMap<TopicId, u64>, Topics;
    /// The last erasure, and the interval of regular ones.
    6 => erasure: Erasure, Erasures;
    /// The *pinned* partitions, which the balancer leaves alone because an operator has placed or moved their replicas.
    7 => pins: BTreeSet<PartitionId>, Nodes;
    /// For each topic that holds the states of sagas, the steps that those states have named as their next one.
    8 => saga_steps: SharedMap<TopicId, SagaSteps>, Statistics;
    /// How the cluster uses its zones.
    9 => zones: Zones, Nodes;
    /// Whether 0.5.0 exports the push secrets to every caller who may export the metadata. Later versions never do.
    10 => exports_push_secrets: bool, Nodes;
    /// The mirrored subscriptions that have a push secret here, although the source hides its secret from the mirror.
    /// Only 0.5.0 reads this.
    11 => unseen_push_secrets: BTreeSet<SubscriptionId>, Statistics;
    /// What topics do with the jobs that no subscription takes.
    12 => unhandled: crate::meta::unhandled::UnhandledByTopic, Topics;
    /// The hashes of the request ids of the last erasures, the oldest first. They let a retry be recognised.
    13 => erasure_requests: Vec<u64>, Retries;
    /// Kafka's share groups.
    14 => share_groups: ShareGroups, Subscriptions;
    /// The definitions of schedules.
    15 => schedules: crate::meta::schedules::Schedules, Schedules;
    /// For each updated topic, a time since which it has had its number of partitions.
    16 => partitions_since_ms: SharedMap<TopicId, u64>, Statistics;
    /// For each schedule, the last periods in which it ran until it was paused or got a new timing.
    20 => ended_periods: crate::meta::schedules::PeriodsBySchedule, Statistics;
    /// The `tls.names` of each node that has any.
    21 => tls_names: BTreeMap<NodeId, Vec<String>>, Nodes;
    /// The topics that get the default replication factor once the cluster has enough nodes.
    22 => awaiting_nodes: BTreeSet<TopicId>, Topics;
}
