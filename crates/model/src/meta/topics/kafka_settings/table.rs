//! The names, types and defaults of Kafka's topic settings.

use self::Kind::{Boolean, Int, List, Long, Ratio, Text, Word};
use super::{
    CLEANUP_POLICY, KEEP_SOURCE_PARTITION, MAX_MESSAGE_BYTES, RECORD_LIMITS, RETENTION_BYTES, RETENTION_MS,
    TIMESTAMP_TYPE,
};

/// The setting that chooses a new topic's partitioner. Kafka has no such setting.
pub const PARTITIONER: &str = "partitioner";
/// Kafka's setting for the number of replicas that must have stored a write before it is acknowledged.
pub const MIN_INSYNC_REPLICAS: &str = "min.insync.replicas";

/// The most characters of a client's text that an error message quotes.
const QUOTED_CHARACTERS_MAX: usize = 64;
/// The longest value, in bytes.
const VALUE_BYTES_MAX: usize = 1_024;
const LONG_MAX: &str = "9223372036854775807";

/// A topic setting.
pub struct Setting {
    /// Kafka's name.
    pub name: &'static str,
    /// The broker setting that gives the default; empty if there is none.
    pub synonym: &'static str,
    /// The allowed values.
    pub kind: Kind,
    /// The default value. `None`: it depends on the cluster, or `DescribeConfigs` lists the setting only once it is
    /// set.
    pub default: Option<&'static str>,
}

/// The values that a setting allows.
#[derive(Clone, Copy)]
pub enum Kind {
    /// `true` or `false`.
    Boolean,
    /// A 32-bit number from this minimum on.
    Int(i64),
    /// A 64-bit number from this minimum on.
    Long(i64),
    /// A number from 0 to 1.
    Ratio,
    /// One of these words.
    Word(&'static [&'static str]),
    /// A list of words between commas. Each must be one of these words. If none are given here, any word is allowed.
    List(&'static [&'static str]),
    /// Any text.
    Text,
}

const fn setting(name: &'static str, synonym: &'static str, kind: Kind, default: &'static str) -> Setting {
    Setting { name, synonym, kind, default: Some(default) }
}

const fn without_default(name: &'static str, synonym: &'static str, kind: Kind) -> Setting {
    Setting { name, synonym, kind, default: None }
}

const CODECS: &[&str] = &["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"];

/// All settings, by name. The defaults are Kafka's, except where the broker always behaves otherwise.
pub const SETTINGS: &[Setting] = &[
    setting(CLEANUP_POLICY, "log.cleanup.policy", List(&["compact", "delete"]), "delete"),
    setting("compression.gzip.level", "compression.gzip.level", Int(-1), "-1"),
    setting("compression.lz4.level", "compression.lz4.level", Int(1), "9"),
    setting("compression.type", "compression.type", Word(CODECS), "producer"),
    setting("compression.zstd.level", "compression.zstd.level", Int(-131_072), "3"),
    setting("delete.retention.ms", "log.cleaner.delete.retention.ms", Long(0), "86400000"),
    setting("errors.deadletterqueue.group.enable", "", Boolean, "false"),
    setting("file.delete.delay.ms", "log.segment.delete.delay.ms", Long(0), "60000"),
    setting("flush.messages", "log.flush.interval.messages", Long(1), "1"),
    setting("flush.ms", "log.flush.interval.ms", Long(0), "0"),
    setting("follower.replication.throttled.replicas", "", List(&[]), ""),
    setting("index.interval.bytes", "log.index.interval.bytes", Int(0), "4096"),
    without_default(KEEP_SOURCE_PARTITION, "", Boolean),
    setting("leader.replication.throttled.replicas", "", List(&[]), ""),
    setting("local.retention.bytes", "log.local.retention.bytes", Long(-2), "-2"),
    setting("local.retention.ms", "log.local.retention.ms", Long(-2), "-2"),
    setting("max.compaction.lag.ms", "log.cleaner.max.compaction.lag.ms", Long(1), LONG_MAX),
    setting("max.decompressed.message.bytes", "", Int(0), "2147483639"),
    without_default(MAX_MESSAGE_BYTES, "message.max.bytes", Int(1)),
    without_default("message.downconversion.enable", "", Boolean),
    without_default("message.format.version", "", Text),
    setting("message.timestamp.after.max.ms", "log.message.timestamp.after.max.ms", Long(0), LONG_MAX),
    setting("message.timestamp.before.max.ms", "log.message.timestamp.before.max.ms", Long(0), LONG_MAX),
    without_default("message.timestamp.difference.max.ms", "", Long(0)),
    setting(TIMESTAMP_TYPE, "log.message.timestamp.type", Word(&["CreateTime", "LogAppendTime"]), "CreateTime"),
    setting("min.cleanable.dirty.ratio", "log.cleaner.min.cleanable.ratio", Ratio, "0.5"),
    setting("min.compaction.lag.ms", "log.cleaner.min.compaction.lag.ms", Long(0), "0"),
    without_default(MIN_INSYNC_REPLICAS, MIN_INSYNC_REPLICAS, Int(1)),
    without_default(PARTITIONER, "", Word(&["xxh3", "murmur2"])),
    setting("preallocate", "log.preallocate", Boolean, "false"),
    without_default(RECORD_LIMITS, "", Word(&["kafka", "native"])),
    setting("remote.copy.lag.bytes", "", Long(-1), "-1"),
    setting("remote.copy.lag.ms", "", Long(-1), "0"),
    setting("remote.log.copy.disable", "", Boolean, "false"),
    setting("remote.log.delete.on.disable", "", Boolean, "false"),
    setting("remote.storage.enable", "", Boolean, "false"),
    without_default(RETENTION_BYTES, "log.retention.bytes", Long(i64::MIN)),
    without_default(RETENTION_MS, "log.retention.ms", Long(-1)),
    setting("segment.bytes", "log.segment.bytes", Int(14), "1073741824"),
    setting("segment.index.bytes", "log.index.size.max.bytes", Int(4), "10485760"),
    setting("segment.jitter.ms", "log.roll.jitter.ms", Long(0), "0"),
    setting("segment.ms", "log.roll.ms", Long(1), "604800000"),
    setting("unclean.leader.election.enable", "unclean.leader.election.enable", Boolean, "false"),
];

impl Kind {
    /// The `config_type` in `DescribeConfigs`.
    pub fn code(self) -> i8 {
        match self {
            Boolean => 1,
            Word(_) | Text => 2,
            Int(_) => 3,
            Long(_) => 5,
            Ratio => 6,
            List(_) => 7,
        }
    }
}

impl Setting {
    /// Looks a setting up.
    pub fn named(name: &str) -> Result<&'static Self, String> {
        let unknown = || format!("{} is not a topic setting", quoted(name));
        SETTINGS.iter().find(|setting| setting.name == name).ok_or_else(unknown)
    }

    /// Checks a value, and returns it in its canonical form.
    pub fn parse(&self, value: &str) -> Result<String, String> {
        let invalid = |expected: &str| format!("{} is {}; expected {expected}", self.name, quoted(value));
        if value.len() > VALUE_BYTES_MAX || value.trim().contains(char::is_control) {
            return Err(invalid(&format!("at most {VALUE_BYTES_MAX} bytes without control characters")));
        }
        let text = value.trim();
        let number = |min: i64, max: i64| match text.parse::<i64>() {
            Ok(number) if (min..=max).contains(&number) => Ok(number.to_string()),
            _ => Err(invalid(&format!("a whole number from {min} to {max}"))),
        };
        match self.kind {
            Int(min) => number(min, i32::MAX.into()),
            Long(min) => number(min, i64::MAX),
            Boolean => {
                text.to_ascii_lowercase().parse::<bool>().map(|it| it.to_string()).map_err(|_| invalid("true or false"))
            }
            Ratio if text.parse::<f64>().is_ok_and(|ratio| (0.0..=1.0).contains(&ratio)) => Ok(text.to_owned()),
            Ratio => Err(invalid("a number from 0 to 1")),
            Word(words) if words.contains(&text) => Ok(text.to_owned()),
            Word(words) => Err(invalid(&format!("one of {}", words.join(", ")))),
            List(words) if words.is_empty() || items(text).iter().all(|item| words.contains(item)) => {
                Ok(items(text).join(","))
            }
            List(words) => Err(invalid(&format!("a list of {}", words.join(", ")))),
            Text => Ok(text.to_owned()),
        }
    }

    /// The setting's description, for `DescribeConfigs`.
    pub fn documentation(&self) -> &'static str {
        match self.name {
            CLEANUP_POLICY => "`delete` applies retention. `compact` requires keys, and keeps the last record of each.",
            MAX_MESSAGE_BYTES => "The limit of each uncompressed record, or with record.limits=kafka of the batch.",
            RECORD_LIMITS => "`kafka` gives the limits on size and timestamps Kafka's meaning.",
            KEEP_SOURCE_PARTITION => "Whether routed messages and dead letters keep the number of their partition.",
            name if super::TIMESTAMP_LIMITS.contains(&name) => "Has an effect with record.limits=kafka.",
            name if super::effects::OF_COMPACTION.contains(&name) => "Decides when a compacted topic is compacted.",
            name if super::tier::OF_TIER.contains(&name) => "Decides when records move to the nodes' tier.store.",
            TIMESTAMP_TYPE => "Whether the records of Kafka producers keep their time, or get the leader's.",
            RETENTION_BYTES => "The size of a partition above which its oldest records are deleted; -1: no limit.",
            RETENTION_MS => "How long records are kept after their append; -1: forever.",
            PARTITIONER => "The hash by which native publishers place keys. It is chosen at creation.",
            _ => "Has no effect.",
        }
    }
}

/// Quotes the beginning of a client's text.
pub fn quoted(text: &str) -> String {
    let beginning: String = text.chars().take(QUOTED_CHARACTERS_MAX).collect();
    format!("{beginning:?}{}", if beginning.len() < text.len() { "..." } else { "" })
}

/// The distinct items of a list, in order.
pub fn items(list: &str) -> Vec<&str> {
    let mut items = Vec::new();
    for item in list.split(',').map(str::trim).filter(|item| !item.is_empty()) {
        if !items.contains(&item) {
            items.push(item);
        }
    }
    items
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(name: &str, value: &str) -> Result<String, String> {
        Setting::named(name).and_then(|setting| setting.parse(value))
    }

    #[test]
    fn the_settings_are_sorted_and_their_defaults_are_valid() {
        assert!(SETTINGS.is_sorted_by(|one, other| one.name < other.name));
        for (setting, default) in SETTINGS.iter().filter_map(|it| Some((it, it.default?))) {
            assert_eq!(setting.parse(default).as_deref(), Ok(default), "{}", setting.name);
        }
    }

    #[test]
    fn values_get_their_canonical_form() {
        assert_eq!(parse(CLEANUP_POLICY, " delete , compact,delete\r\n").as_deref(), Ok("delete,compact"));
        assert_eq!(parse(RETENTION_MS, "+007 ").as_deref(), Ok("7"));
        assert_eq!(parse("preallocate", "TRUE").as_deref(), Ok("true"));
    }

    #[test]
    fn an_error_names_the_setting_its_value_and_the_limit() {
        for (name, value, message) in [
            ("retention.hours", "1", r#""retention.hours" is not a topic setting"#),
            (MAX_MESSAGE_BYTES, "0", r#"is "0"; expected a whole number from 1 to 2147483647"#),
            (CLEANUP_POLICY, "Compact", r#"cleanup.policy is "Compact"; expected a list of compact, delete"#),
            ("min.cleanable.dirty.ratio", "NaN", "expected a number from 0 to 1"),
            (
                "message.format.version",
                "a\u{1b}b",
                r#""a\u{1b}b"; expected at most 1024 bytes without control characters"#,
            ),
        ] {
            assert!(parse(name, value).is_err_and(|error| error.ends_with(message)), "{:?}", parse(name, value));
        }
    }
}
