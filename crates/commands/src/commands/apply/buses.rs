//! The `[[bus]]` tables in the file of `quorate apply`. Each declares all topics of a bus. Its services create the
//! subscriptions and schedules themselves.

use std::num::NonZeroU32;

use quorate_model::bus::{BusTopic, RESULT_RETENTION_DEFAULT, bus_of_schedule};
use serde::Deserialize;

use super::values::AgeLimit;
use crate::commands::topic::settings::Settings;
use crate::values::Limit;

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DeclaredBus {
    pub(super) name: String,
    partitions: Option<NonZeroU32>,
    replication_factor: Option<NonZeroU32>,
    result_retention: Option<AgeLimit>,
}

impl DeclaredBus {
    /// Completes the settings of a topic that is to be created.
    pub(super) fn complete_new(&self, topic: BusTopic, settings: &mut Settings) {
        self.complete_existing(topic, settings);
        settings.partitions = settings.partitions.or(self.partitions.map(NonZeroU32::get));
        if topic.is_queue() && *settings.queue.get_or_insert(true) {
            settings.retention_acknowledged = settings.retention_acknowledged.or(topic.kept_time().map(Limit::AtMost));
        }
        if topic.is_store() {
            settings.compact.get_or_insert(true);
            settings.retention.get_or_insert(Limit::AtMost(RESULT_RETENTION_DEFAULT));
        }
    }

    /// Completes the settings of an existing topic, with only the keys that the table has. A keyed topic keeps its
    /// number of partitions.
    pub(super) fn complete_existing(&self, topic: BusTopic, settings: &mut Settings) {
        if !topic.is_keyed() {
            settings.partitions = settings.partitions.or(self.partitions.map(NonZeroU32::get));
        }
        settings.replication_factor = settings.replication_factor.or(self.replication_factor.map(NonZeroU32::get));
        if topic.is_store() {
            settings.retention = settings.retention.or(self.result_retention.as_ref().map(|age| age.0));
        }
    }

    /// Whether this is the subscription of one of the bus's events or tasks.
    pub(super) fn has_subscription(&self, name: &str, topic: &str) -> bool {
        let Some(rest) = self.within(name) else { return false };
        (rest.contains(".on.") && topic == BusTopic::Events.name_in(&self.name))
            || (rest.starts_with("task.") && topic == BusTopic::Tasks.name_in(&self.name))
    }

    /// Whether this schedule submits one of the bus's tasks.
    pub(super) fn has_schedule(&self, name: &str, topic: &str) -> bool {
        bus_of_schedule(name, topic) == Some(&self.name)
    }

    /// Whether this topic holds the dead letters of one of the bus's services.
    pub(super) fn has_dead_letters_in(&self, topic: &str) -> bool {
        self.within(topic).is_some_and(|rest| rest.ends_with(".failed"))
    }

    /// The rest of a name that begins with the bus's name and a dot.
    fn within<'a>(&self, name: &'a str) -> Option<&'a str> {
        name.strip_prefix(&self.name)?.strip_prefix('.')
    }
}
