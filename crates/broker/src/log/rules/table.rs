//! The effect of each rule on a message of each origin. No match has a wildcard, so a new rule or origin
//! doesn't compile until each pair is decided. `docs/guides/publishing.md` has this table for users.

/// The path on which a new message reaches a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Single messages, over gRPC, HTTP or Pub/Sub.
    Publish,
    /// A batch that an SDK has built.
    Batch,
    /// The message that names an uploaded blob.
    Blob,
    /// A Kafka producer's batch.
    Kafka,
    /// A client's transaction, or its append to a stream or a store.
    Transaction,
    Route,
    DeadLetter,
    /// The broker's question to a producer about a half message that is still undecided. The question carries the key
    /// and the data of the first message that is held back.
    CheckBack,
    /// The message that a schedule publishes at one of its times.
    Schedule,
    /// An event of the audit log, whose topic only the broker writes.
    Audit,
}

/// A condition that a topic sets for its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// The message is within the topic's size limit, and within the limits for keys and attributes.
    Size,
    /// Retention by age doesn't remove the message before it is due.
    Delay,
    /// In a topic whose older messages move to the tier, the message has no priority and no delay.
    Tier,
    /// In a compacted topic, the message has a key, and no priority, delay or expiry.
    Compaction,
    /// In a keyed topic, or in one whose partitioner isn't the default, the message is in its key's partition.
    KeyPlacement,
    /// The message matches the topic's schema.
    Schema,
}

/// The effect of a rule on a message that breaks it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Refuse,
    /// The parser of the message's batch refuses it, so that the rules needn't decode the batch.
    RefuseInParser,
    /// Only a keyed topic refuses the message, because Kafka's producers choose partitions themselves.
    RefuseIfKeyed,
    /// The message is changed so that it obeys the rule.
    Adapt,
    /// The rule isn't checked: either the message is stored anyway, or no message of this origin can break the rule.
    None,
}

impl Rule {
    /// All rules, in the order in which they are checked.
    pub(super) const ALL: [Self; 6] =
        [Self::Size, Self::Delay, Self::Tier, Self::Compaction, Self::KeyPlacement, Self::Schema];

    pub(super) fn effect(self, origin: Origin) -> Effect {
        use Origin::{Audit, Batch, Blob, CheckBack, DeadLetter, Kafka, Publish, Route, Schedule, Transaction};

        // No rule refuses a dead letter, a check-back or an audit event: it has no sender to tell, and no other place
        // to go.
        match self {
            Self::Size => match origin {
                Publish | Blob | Transaction | Route | Schedule => Effect::Refuse,
                Batch | Kafka => Effect::RefuseInParser,
                DeadLetter | CheckBack | Audit => Effect::None,
            },
            Self::Delay => match origin {
                Publish | Batch | Blob | Transaction => Effect::Refuse,
                // These messages have no delay.
                Kafka | Route | DeadLetter | CheckBack | Schedule | Audit => Effect::None,
            },
            Self::Tier => match origin {
                Publish | Batch | Blob | Transaction | Schedule => Effect::Refuse,
                Route | DeadLetter => Effect::Adapt,
                // These messages have no priority.
                Kafka | CheckBack | Audit => Effect::None,
            },
            Self::Compaction => match origin {
                Publish | Batch | Blob | Transaction | Route | Schedule => Effect::Refuse,
                Kafka => Effect::RefuseInParser,
                DeadLetter | CheckBack | Audit => Effect::None,
            },
            Self::KeyPlacement => match origin {
                Publish | Batch | Blob | Transaction | Route => Effect::Refuse,
                Kafka => Effect::RefuseIfKeyed,
                // The broker places these by their keys.
                DeadLetter | CheckBack | Schedule | Audit => Effect::None,
            },
            Self::Schema => match origin {
                Publish | Batch | Blob | Kafka | Transaction | Route | Schedule => Effect::Refuse,
                DeadLetter | CheckBack | Audit => Effect::None,
            },
        }
    }
}
