//! Parses the output of `kafka-topics --describe` and of `kafka-configs --describe --all`.

use std::collections::{BTreeMap, BTreeSet};

use quorate_model::meta::kafka_settings::table::quoted;

use super::tool_output::each_line;

/// A topic's counts and settings, from all files.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Description {
    /// The numbers of partitions and of replicas.
    pub(super) counts: Option<(u32, u32)>,
    /// The effective settings, including those that the broker's settings decide.
    pub(super) settings: BTreeMap<String, String>,
    /// The settings that were set on the topic itself.
    pub(super) overridden: BTreeSet<String>,
}

/// Parses one file, and merges what it says about each topic into `topics`.
pub(super) fn parse(text: &str, topics: &mut BTreeMap<String, Description>) -> Result<(), String> {
    let mut section = None;
    let mut is_empty = true;
    each_line(text, |line| {
        match Vec::from_iter(line.split_whitespace())[..] {
            ["All", "configs", "for", "topic", name, "are:"] => {
                topics.entry(section.insert(name.to_owned()).clone()).or_default();
            }
            ["Dynamic", "configs", ..] | ["Configs", "for", ..] => {
                return Err("it lacks the settings that topics inherit; run kafka-configs.sh with --all".to_owned());
            }
            [first, ..] if first.starts_with("Topic:") => add_counts(line, topics)?,
            _ => add_setting(line, section.as_ref().and_then(|name| topics.get_mut(name)))?,
        }
        is_empty = false;
        Ok(())
    })?;
    if is_empty { Err("it describes no topic".to_owned()) } else { Ok(()) }
}

/// Parses the line of a topic or of a partition. Older releases write no blank after a colon.
fn add_counts(line: &str, topics: &mut BTreeMap<String, Description>) -> Result<(), String> {
    let words = Vec::from_iter(line.split(|it: char| it == ':' || it.is_whitespace()).filter(|it| !it.is_empty()));
    let [_, name, fields @ ..] = &words[..] else { return Err(unknown(line)) };
    let field = |label| fields.windows(2).find(|pair| pair[0] == label).and_then(|pair| pair[1].parse().ok());
    let topic = topics.entry((*name).to_owned()).or_default();
    if field("Partition").is_some() {
        return Ok(());
    }
    let counts = field("PartitionCount").zip(field("ReplicationFactor")).ok_or_else(|| unknown(line))?;
    if topic.counts.replace(counts).is_some_and(|earlier| earlier != counts) {
        return Err(format!("topic {name} was described before, with other numbers"));
    }
    Ok(())
}

/// Parses `NAME=VALUE sensitive=false synonyms={…}`.
fn add_setting(line: &str, topic: Option<&mut Description>) -> Result<(), String> {
    let (setting, sources) = line.split_once("sensitive=").ok_or_else(|| unknown(line))?;
    let (topic, (name, value)) = topic.zip(setting.trim().split_once('=')).ok_or_else(|| unknown(line))?;
    if sources.contains("sensitive=") {
        return Err("it has several settings; the file has lost its line ends".to_owned());
    }
    if sources.contains("DYNAMIC_TOPIC_CONFIG") {
        topic.overridden.insert(name.to_owned());
    }
    match topic.settings.insert(name.to_owned(), value.to_owned()) {
        Some(earlier) if earlier != value => {
            Err(format!("{name} is {}, but was {} before", quoted(value), quoted(&earlier)))
        }
        _ => Ok(()),
    }
}

fn unknown(line: &str) -> String {
    format!(
        "{} isn't a line of `kafka-topics.sh --describe`, or of `kafka-configs.sh --describe --all` for topics; save \
         their output unchanged, without wrapping lines",
        quoted(line)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutation;

    #[test]
    fn mutated_descriptions_never_panic_and_accepted_ones_name_a_topic() {
        let valid = [
            "Topic: a\tPartitionCount: 2\tReplicationFactor: 3\tConfigs:\n\tTopic: a\tPartition: 0\tLeader: 1",
            "All configs for topic a are:\n  retention.ms=5 sensitive=false synonyms={DYNAMIC_TOPIC_CONFIG:x=5}",
        ];
        assert_eq!(parse(&valid.join("\n"), &mut BTreeMap::new()), Ok(()));
        proptest::proptest!(mutation::config(500), |(text in mutation::text(&valid))| {
            let mut topics = BTreeMap::new();
            assert!(parse(&text, &mut topics).is_err() || !topics.is_empty());
        });
    }
}
