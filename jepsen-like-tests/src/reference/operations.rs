//! [`Step`]: the operations of a sequence.
//!
//! A step names a resource from a small pool, and a message by its position in its topic. So every subsequence of a
//! sequence is valid, which shrinking needs. Times are in minutes, and 0 lifts a limit.

use std::ops::Not;

use serde::{Deserialize, Serialize};

/// Declares a pool of names.
macro_rules! names {
    ($(#[$doc:meta])* $pool:ident: $($variant:ident $text:literal),+) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub(super) enum $pool {
            $(#[serde(rename = $text)] $variant,)+
        }

        impl $pool {
            pub(super) const ALL: &[Self] = &[$(Self::$variant),+];
        }

        impl std::fmt::Display for $pool {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(match self {
                    $(Self::$variant => $text,)+
                })
            }
        }
    };
}

names! {
    /// The name of a topic. There are few, so that any topic can receive routes and dead letters.
    TopicName: T1 "t-1", T2 "t-2", T3 "t-3"
}

names! {
    /// The name of a subscription, a schedule or a group. They share one pool, so that their names collide.
    Name: N1 "n-1", N2 "n-2", N3 "n-3", N4 "n-4"
}

names! {
    /// An ordering key.
    Key: K1 "k1", K2 "k2"
}

names! {
    /// The value of the attribute `kind`, which filters and routes read.
    Kind: A "a", B "b"
}

names! {
    /// A queue's setting `unhandled`.
    Unhandled: Report "report", Keep "keep", Drop "drop"
}

names! {
    /// A role on one topic.
    Role: Reader "reader", Publisher "publisher"
}

names! {
    /// The holder of an API key. The team owns all names of subscriptions, and has changing roles on the topics.
    Caller: Admin "admin", Team "team"
}

names! {
    /// The way in which a subscription's messages are consumed. Each way is a variant of the same operations.
    Consumer: Pull "pull", Stream "stream", PubSub "pubsub", ShareGroup "share-group", Push "push"
}

names! {
    /// The protocol of a publish.
    Protocol: Native "native", PubSub "pubsub", Kafka "kafka", Transaction "transaction"
}

names! {
    /// A subscription's filter. `fails-for-b` takes kind `a`, and fails for kind `b`. Only `has-a` and `has-kind` test
    /// whether a message has a kind.
    Filter: None "none", IsA "is-a", IsB "is-b", HasA "has-a", HasKind "has-kind", FailsForB "fails-for-b"
}

names! {
    /// An end of a log.
    LogEnd: Earliest "earliest", Latest "latest"
}

names! {
    /// A consumer's action on deliveries. `commit` acknowledges them in a transaction, and `abandon` lets their
    /// leases expire. With `abandon-in-transfer`, the leadership moves before they expire.
    Action: Ack "ack", Commit "commit", Nack "nack", Release "release", DeadLetter "dead-letter", Extend "extend",
        Abandon "abandon", AbandonInTransfer "abandon-in-transfer"
}

names! {
    /// A way to continue in another cluster.
    CopyMethod: Backup "backup", Mirror "mirror"
}

names! {
    /// A kind of resource whose number a quota can limit.
    Resource: Topics "topics", Partitions "partitions", Subscriptions "subscriptions"
}

names! {
    /// The start of a schedule's interval, seen from the step that sets it.
    IntervalStart: Past "past", Future "future"
}

/// The settings that a step gives to a topic. An absent setting stays as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TopicChange {
    pub(super) partitions: Option<u32>,
    pub(super) queue: Option<bool>,
    pub(super) compact: Option<bool>,
    pub(super) tiered: Option<bool>,
    pub(super) unhandled: Option<Unhandled>,
    pub(super) max_messages: Option<u64>,
    pub(super) age_minutes: Option<u64>,
    pub(super) acknowledged_minutes: Option<u64>,
}

/// The settings that a step gives to a subscription. An absent setting stays as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SubscriptionChange {
    pub(super) filter: Option<Filter>,
    /// Whether a failed attempt is followed by a pause.
    pub(super) backoff: Option<bool>,
    /// The attempts before a message becomes a dead letter. Without `dead_letters`, it removes the policy.
    pub(super) attempts: Option<u32>,
    pub(super) dead_letters: Option<TopicName>,
    pub(super) route_to: Option<TopicName>,
    /// With `route_to`: the route evaluates the attribute `kind`, and so fails for a message without one.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(super) transforms: bool,
}

/// The properties of published messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MessageOptions {
    pub(super) key: Option<Key>,
    pub(super) kind: Option<Kind>,
    pub(super) priority: Option<u32>,
    pub(super) delay_minutes: Option<u64>,
    /// Counted from the time at which the message is due.
    pub(super) expiry_minutes: Option<u64>,
}

/// The options of a new subscription that can't be changed later.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SubscriptionOptions {
    pub(super) consumer: Option<Consumer>,
    pub(super) start: Option<LogEnd>,
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(super) ordered: bool,
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(super) paused: bool,
    pub(super) by: Option<Caller>,
}

/// One operation of the client. `message` is a position among the topic's stored messages, modulo their number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Step {
    CreateTopic {
        topic: TopicName,
        #[serde(default, skip_serializing_if = "Not::not")]
        keyed: bool,
        #[serde(flatten)]
        change: TopicChange,
    },
    UpdateTopic {
        topic: TopicName,
        #[serde(flatten)]
        change: TopicChange,
    },
    Compact {
        topic: TopicName,
    },
    DeleteTopic {
        topic: TopicName,
    },

    CreateSubscription {
        name: Name,
        topic: TopicName,
        #[serde(flatten)]
        options: SubscriptionOptions,
        #[serde(flatten)]
        change: SubscriptionChange,
    },
    UpdateSubscription {
        name: Name,
        #[serde(flatten)]
        change: SubscriptionChange,
    },
    Pause {
        name: Name,
    },
    Resume {
        name: Name,
    },
    Adopt {
        name: Name,
    },
    Seek {
        name: Name,
        to: LogEnd,
    },
    SeekToTime {
        name: Name,
        minutes_ago: u64,
        #[serde(default, skip_serializing_if = "Not::not")]
        force: bool,
    },
    SeekToMessage {
        name: Name,
        message: usize,
    },
    Snapshot {
        name: Name,
    },
    SeekToSnapshot {
        name: Name,
    },
    Redrive {
        name: Name,
    },
    DeleteSubscription {
        name: Name,
        #[serde(default, skip_serializing_if = "Not::not")]
        force: bool,
    },

    /// Messages without a key go to `partition`, modulo the number of partitions.
    Publish {
        topic: TopicName,
        count: u32,
        partition: Option<u32>,
        via: Option<Protocol>,
        #[serde(flatten)]
        options: MessageOptions,
    },
    /// Publishes one message, with the same deduplication id each time.
    PublishOnce {
        topic: TopicName,
    },
    /// Stores a half message.
    Hold {
        topic: TopicName,
    },
    /// Decides the oldest half message.
    Decide {
        publish: bool,
    },
    Cancel {
        name: Name,
        message: usize,
        #[serde(default, skip_serializing_if = "Not::not")]
        even_if_running: bool,
    },
    DeleteMessage {
        topic: TopicName,
        message: usize,
    },
    Purge {
        topic: TopicName,
    },

    Pull {
        name: Name,
        count: u32,
    },
    /// Acts on all deliveries that the consumer holds, or only on the one at this position.
    Settle {
        name: Name,
        action: Action,
        only: Option<usize>,
    },

    PutSchedule {
        name: Name,
        topic: TopicName,
        by: Option<Caller>,
        start: Option<IntervalStart>,
    },
    PauseSchedule {
        name: Name,
    },
    ResumeSchedule {
        name: Name,
    },
    RunSchedule {
        name: Name,
    },
    DeleteSchedule {
        name: Name,
    },

    /// Moves a Kafka consumer group to the end of a topic.
    SetGroupOffsets {
        name: Name,
        topic: TopicName,
    },
    /// Deletes a consumer group. For a share group, a native worker pulls first, and Kafka's `DeleteGroups` follows.
    DeleteGroup {
        name: Name,
    },

    SetMode {
        closed: bool,
    },
    Grant {
        topic: TopicName,
        role: Role,
    },
    Revoke {
        topic: TopicName,
        role: Role,
    },
    /// Limits the number of all resources of a kind.
    SetQuota {
        of: Resource,
        limit: u32,
    },

    Erase {},
    /// Stops and starts the nodes gracefully, one after another.
    Restart {},
    /// Kills all nodes, and starts them again.
    Kill {},
    TransferLeaders {
        topic: TopicName,
    },
    /// Copies the cluster, and continues in the copy.
    Copy {
        method: CopyMethod,
        /// Whether the schedules and push subscriptions start paused.
        #[serde(default, skip_serializing_if = "Not::not")]
        paused: bool,
    },

    /// Lets the pause after a failed attempt pass.
    Wait {},
    /// Moves all clocks forward.
    Advance {
        minutes: u64,
    },
    /// Compares everything that the cluster shows with the model.
    Audit {},
}
