//! [`Values`]: a topic's settings by Kafka's names, and their conversion to and from the topic's own fields.

use std::collections::BTreeSet;

use quorate_broker::{KeptTimes as _, Session};
use quorate_kafka_wire::ErrorCode;
use quorate_model::limits::{MESSAGE_BYTES_CAP, MESSAGE_BYTES_DEFAULT};
use quorate_model::meta::kafka_settings::table::{Kind, MIN_INSYNC_REPLICAS, PARTITIONER, SETTINGS, Setting, items};
use quorate_model::meta::kafka_settings::{
    FOREVER_MS, KafkaSettings, MAX_MESSAGE_BYTES, RETENTION_BYTES, RETENTION_MS,
};
use quorate_model::{Partitioner, Retention, TopicState};

use super::refusal::Refusal;

/// The `config_source` of a value that was set on the topic.
pub(super) const SOURCE_TOPIC: i8 = 1;
/// The `config_source` of a value from the node's configuration.
pub(super) const SOURCE_NODE: i8 = 4;
/// The `config_source` of a default.
pub(super) const SOURCE_DEFAULT: i8 = 5;

/// The operation of `IncrementalAlterConfigs` that sets a value. The next three constants are its other operations.
pub(super) const SET: i8 = 0;
/// The operation that returns a setting to its default.
pub(super) const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// A setting's name, an operation, and its operand.
pub(super) type Change<'a> = (&'a str, i8, Option<&'a str>);

/// The settings of one topic.
pub(super) struct Values {
    /// The settings that don't follow their default, including the partitioner.
    set: KafkaSettings,
    default_retention: Retention,
    /// The kept time that replaces the default limit on age. It is shown as the default of `retention.ms`.
    kept_ms: Option<u64>,
    pub(super) replication_factor: u32,
}

impl Values {
    /// The settings of a topic that sets none.
    pub(super) fn new(default_retention: Retention, replication_factor: u32) -> Self {
        Self { set: KafkaSettings::default(), default_retention, kept_ms: None, replication_factor }
    }

    /// The settings of a topic. The topic's native fields, such as its retention, take precedence over its stored
    /// Kafka settings, because Quorate's own clients change only those fields.
    pub(super) fn of(session: &Session, topic: &TopicState) -> Self {
        let map = session.metadata();
        let mut values = Self::new(session.default_retention(topic.id.is_keyed()), topic.replication_factor);
        values.set = map.kafka_settings(topic.id).clone();
        let own_kept_ms = map.lifetime_ms(topic.id).filter(|_| topic.retention.age_ms.is_none());
        values.kept_ms = own_kept_ms.or(session.default_kept_ms().filter(|_| !topic.id.is_keyed()));

        let retention = values.retention();
        if own_kept_ms.is_some() {
            values.set.0.remove(RETENTION_MS);
        } else if values.kept_ms().is_some() {
            values.set.0.insert(RETENTION_MS.to_owned(), limit_text(topic.retention.age_ms));
        } else if !values.set.keeps_everything() {
            values.correct(RETENTION_MS, retention.age_ms, topic.retention.age_ms);
        }
        if !values.set.keeps_everything() {
            values.correct(RETENTION_BYTES, retention.bytes, topic.retention.bytes);
        }
        values.correct(MAX_MESSAGE_BYTES, Some(values.max_message_bytes()), Some(topic.max_message_bytes));
        if topic.id.partitioner() != Partitioner::default() {
            values.set.0.insert(PARTITIONER.to_owned(), topic.id.partitioner().to_string());
        }
        values
    }

    fn correct(&mut self, name: &str, derived: Option<u64>, actual: Option<u64>) {
        if derived != actual {
            self.set.0.insert(name.to_owned(), limit_text(actual));
        }
    }

    /// Returns all settings to their defaults, except the partitioner, which is fixed when a topic is created.
    pub(super) fn clear(&mut self) {
        self.set.0.retain(|name, _| name == PARTITIONER);
    }

    /// Applies the changes of a request.
    pub(super) fn change(&mut self, changes: &[Change<'_>]) -> Result<(), Refusal> {
        let mut seen = BTreeSet::new();
        let invalid_config = |text| Refusal::new(ErrorCode::INVALID_CONFIG, text);
        for &(name, operation, operand) in changes {
            let setting = match Setting::named(name) {
                // MirrorMaker deletes every setting that has its default, also those of a newer Kafka.
                Err(_) if operation == DELETE => continue,
                found => found.map_err(invalid_config)?,
            };
            let invalid = |code, text: &str| Err(Refusal::new(code, format!("{name} {text}")));
            if !seen.insert(name) {
                return invalid(ErrorCode::INVALID_REQUEST, "occurs more than once");
            }

            let parse = |text: &str| setting.parse(text).map_err(invalid_config);
            let value = match (operation, operand) {
                (DELETE, _) => {
                    self.set.0.remove(name);
                    continue;
                }
                (SET | APPEND | SUBTRACT, None) => return invalid(ErrorCode::INVALID_CONFIG, "has a null value"),
                (SET, Some(operand)) => parse(operand)?,
                (APPEND | SUBTRACT, Some(operand)) if matches!(setting.kind, Kind::List(_)) => {
                    let present = self.value(setting).unwrap_or_default().0;
                    let operand = parse(operand)?;
                    let mut list = items(&present);
                    let operand = items(&operand);
                    if operation == APPEND {
                        list.extend(operand);
                    } else {
                        list.retain(|item| !operand.contains(item));
                    }
                    parse(&list.join(","))?
                }
                (APPEND | SUBTRACT, _) => {
                    return invalid(ErrorCode::INVALID_CONFIG, "isn't a list, so it can only be set or deleted");
                }
                _ => return invalid(ErrorCode::INVALID_REQUEST, &format!("has the unknown operation {operation}")),
            };

            self.set.0.insert(name.to_owned(), value);
        }
        Ok(())
    }

    /// The kept time that the settings ask for. A given `retention.ms` is a limit instead, and so is the default of a
    /// topic with `compact,delete`.
    pub(super) fn kept_ms(&self) -> Option<u64> {
        self.kept_ms.filter(|_| !self.set.0.contains_key(RETENTION_MS) && !self.set.is_compacted())
    }

    /// The limits of age and size that the settings ask for.
    pub(super) fn retention(&self) -> Retention {
        if self.set.keeps_everything() {
            return Retention::UNLIMITED;
        }
        // A negative value means that there is no limit. 0 becomes 1, which is the lowest limit that the broker
        // accepts.
        let limit = |name: &str| self.set.0.get(name).map(|text| text.parse::<u64>().ok().map(|it| it.max(1)));
        let age_ms = limit(RETENTION_MS).map(|ms| ms.filter(|ms| *ms < FOREVER_MS));
        Retention {
            age_ms: age_ms.unwrap_or(self.default_retention.age_ms.filter(|_| self.kept_ms().is_none())),
            bytes: limit(RETENTION_BYTES).unwrap_or(self.default_retention.bytes),
            messages: self.default_retention.messages,
        }
    }

    /// The size limit for a message. A value above the broker's maximum is capped instead of refused, because after a
    /// refusal MirrorMaker's producer would create the topic with the default settings.
    pub(super) fn max_message_bytes(&self) -> u64 {
        self.set
            .0
            .get(MAX_MESSAGE_BYTES)
            .and_then(|text| text.parse().ok())
            .unwrap_or(MESSAGE_BYTES_DEFAULT)
            .min(MESSAGE_BYTES_CAP)
    }

    pub(super) fn partitioner(&self) -> Partitioner {
        self.set.0.get(PARTITIONER).and_then(|text| text.parse().ok()).unwrap_or_default()
    }

    /// The settings to store in the cluster map. The partitioner is left out, because it is part of the topic's id.
    pub(super) fn stored(&self) -> KafkaSettings {
        let mut stored = self.set.clone();
        stored.0.remove(PARTITIONER);
        stored
    }

    /// The settings that have a value, each with its value and that value's source.
    pub(super) fn described(&self) -> impl Iterator<Item = (&'static Setting, String, i8)> {
        SETTINGS.iter().filter_map(|setting| self.value(setting).map(|(value, source)| (setting, value, source)))
    }

    fn value(&self, setting: &Setting) -> Option<(String, i8)> {
        let set = self.set.0.get(setting.name).map(|value| (value.clone(), SOURCE_TOPIC));
        set.or_else(|| Some((self.default(setting)?, SOURCE_DEFAULT)))
    }

    pub(super) fn default(&self, setting: &Setting) -> Option<String> {
        match setting.name {
            RETENTION_MS => Some(limit_text(self.kept_ms().or(self.default_retention.age_ms))),
            RETENTION_BYTES => Some(limit_text(self.default_retention.bytes)),
            MAX_MESSAGE_BYTES => Some(MESSAGE_BYTES_DEFAULT.to_string()),
            // The value is a majority of the replicas, because every write waits for a majority.
            MIN_INSYNC_REPLICAS => Some((self.replication_factor / 2 + 1).to_string()),
            _ => setting.default.map(str::to_owned),
        }
    }
}

/// A limit as the text of a Java `long`, in which -1 means that there is no limit.
fn limit_text(limit: Option<u64>) -> String {
    limit.map_or(-1, |limit| i64::try_from(limit).unwrap_or(i64::MAX)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(changes: &[Change<'_>]) -> Result<Values, ErrorCode> {
        let mut values = Values::new(Retention::default(), 3);
        values.change(changes).map(|()| values).map_err(|refusal| refusal.code)
    }

    #[test]
    fn retention_follows_the_limits_and_the_cleanup_policy() {
        let age = |changes: &[Change<'_>]| after(changes).map(|values| values.retention().age_ms);
        for (text, age_ms) in [("0", Some(1)), ("5", Some(5)), ("-1", None), ("9223372036854775807", None)] {
            assert_eq!(age(&[(RETENTION_MS, SET, Some(text))]), Ok(age_ms));
        }
        let policy = |operation, operand| age(&[("cleanup.policy", operation, Some(operand))]);
        assert_eq!(policy(SET, "compact"), Ok(None));
        assert_eq!(policy(SUBTRACT, "delete"), Ok(None));
        assert_eq!(policy(APPEND, "compact"), Ok(Retention::default().age_ms));
        assert_eq!(policy(DELETE, "ignored"), Ok(Retention::default().age_ms));
    }

    #[test]
    fn malformed_changes_are_refused() {
        let code = |changes: &[Change<'_>]| after(changes).err();
        assert_eq!(code(&[("unknown", SET, Some("1"))]), Some(ErrorCode::INVALID_CONFIG));
        assert_eq!(code(&[("unknown", DELETE, None)]), None);
        assert_eq!(code(&[(RETENTION_MS, SET, None)]), Some(ErrorCode::INVALID_CONFIG));
        assert_eq!(code(&[(RETENTION_MS, APPEND, Some("1"))]), Some(ErrorCode::INVALID_CONFIG));
        assert_eq!(code(&[(RETENTION_MS, 4, Some("1"))]), Some(ErrorCode::INVALID_REQUEST));
        assert_eq!(code(&[(RETENTION_MS, DELETE, None); 2]), Some(ErrorCode::INVALID_REQUEST));
    }
}
