//! The command that creates or updates a topic together with the options that feature level 3 adds.

use serde::{Deserialize, Serialize};

use crate::command::MetaCommand;
use crate::ids::TopicId;
use crate::meta::cleanup::{CleanupChange, CleanupCommand};
use crate::meta::deduplication::{TopicCommand, WindowCommand};
use crate::meta::kafka_settings::KafkaSettings;
use crate::meta::{Attribution, ClusterMap, MetaMachine, MetaRejected, MetaReply, TopicChange, TopicSettingsChange};
use crate::partitioner::Partitioner;
use crate::reply::Reply;

/// The options of a topic that [`NewTopic`](crate::meta::NewTopic) and [`TopicChange`] lack, because
/// their encodings are released. `None` leaves an option as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicOptions {
    /// The deduplication window.
    pub window_ms: Option<u64>,
    /// The partitioner of a new topic. An update ignores it.
    pub partitioner: Partitioner,
    /// Replaces all Kafka settings.
    pub kafka: Option<KafkaSettings>,
    /// Changes the queue and compaction settings. It isn't encoded with the other options, but as a field of the
    /// [`CleanupCommand`].
    #[serde(skip)]
    pub cleanup: Option<CleanupChange>,
}

/// Creates or updates a topic, and sets its options, atomically.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OptionsCommand {
    /// The topic's other settings.
    pub topic: TopicCommand,
    /// The options.
    pub options: TopicOptions,
}

impl TopicCommand {
    /// Builds the command with the lowest feature level that can hold the options.
    pub fn with_options(self, mut options: TopicOptions) -> MetaCommand {
        if let Some(mut change) = options.cleanup.take() {
            return MetaCommand::Cleanup(Box::new(match change.unhandled.take() {
                Some(unhandled) => CleanupCommand::TopicWithUnhandled(self, options, change, unhandled),
                None => CleanupCommand::Topic(self, options, change),
            }));
        }
        if options.kafka.is_some() || options.partitioner != Partitioner::default() {
            return MetaCommand::Options(Box::new(OptionsCommand { topic: self, options }));
        }
        match (self, options.window_ms) {
            (topic, Some(window_ms)) => MetaCommand::Window(Box::new(WindowCommand { topic, window_ms })),
            (Self::Create(new), None) => MetaCommand::CreateTopic(new),
            (Self::CreateKeyed(new), None) => MetaCommand::CreateKeyedTopic(new),
            (Self::Update(change), None) => MetaCommand::UpdateTopic(change),
        }
    }

    /// Action, name and detail for the audit log.
    pub(in crate::meta) fn described(self, options: TopicOptions) -> (&'static str, String, String) {
        let (action, partitions, change) = match self {
            Self::Create(new) | Self::CreateKeyed(new) => {
                ("topics.create", Some(format!("{} partitions", new.partitions)), TopicChange::new(new.name))
            }
            Self::Update(change) => ("topics.update", None, change),
        };
        let name = change.name.to_string();
        let partitioner = options.partitioner;
        let settings = TopicSettingsChange::from_stored(change, options).described(partitioner);
        (action, name, Vec::from_iter(partitions.into_iter().chain(settings)).join(", "))
    }
}

impl MetaMachine {
    pub(in crate::meta) fn apply_with_options(
        &mut self,
        topic: TopicCommand,
        options: TopicOptions,
    ) -> Result<MetaReply, MetaRejected> {
        match topic {
            TopicCommand::Create(new) => self.create_topic_with(new, false, options),
            TopicCommand::CreateKeyed(new) => self.create_topic_with(new, true, options),
            TopicCommand::Update(change) => self.update_topic_with(change, options),
        }
    }
}

impl ClusterMap {
    /// Returns what a caller's command about a topic would yield on this map, including the quotas on counts. The ids
    /// of new topics, groups and replicas are meaningless.
    pub fn dry_run(&self, topic: TopicCommand, options: TopicOptions) -> Result<MetaReply, MetaRejected> {
        let mut machine = MetaMachine {
            topics: self.topics.clone(),
            access: self.access.clone(),
            details: self.details.of_topics().into(),
            ..MetaMachine::new()
        };
        machine.nodes.level = self.level;
        machine.nodes.known = self.nodes.clone();
        machine.nodes.draining = self.draining.clone();
        let last = self.topics.values().map(|topic| topic.id.unmarked()).max();
        machine.next_topic = TopicId::new(last.unwrap_or_default() + 1);
        let name = match &topic {
            TopicCommand::Create(new) | TopicCommand::CreateKeyed(new) => new.name.clone(),
            TopicCommand::Update(change) => change.name.clone(),
        };
        let command = topic.with_options(options);
        match machine.apply_attributed(command, &Attribution::default(), name.as_str(), &mut String::new()).reply {
            Reply::Meta(outcome) => outcome,
            _ => unreachable!("a decoded metadata command gets a metadata reply"),
        }
    }
}
