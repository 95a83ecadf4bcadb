//! Reads a file of resources, and checks what can be checked without a cluster.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;

use quorate_model::bus::BusTopic;
use quorate_model::{SubscriptionName, TopicName};
use serde::Deserialize;

use super::buses::DeclaredBus;
use super::routes::DeclaredRoute;
use super::schedules::DeclaredSchedule;
use super::schemas::DeclaredSchema;
use super::subscriptions::DeclaredSubscription;
use super::topics::DeclaredTopic;
use crate::failure::Failure;

/// Maximum size of the file, after its conversion to UTF-8.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The resources that a file declares. Each list has the order of the file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Resources {
    #[serde(default, rename = "schema")]
    pub(super) schemas: Vec<DeclaredSchema>,
    #[serde(default, rename = "bus")]
    pub(super) buses: Vec<DeclaredBus>,
    /// Those of the buses come last, unless they have tables of their own.
    #[serde(default, rename = "topic")]
    pub(super) topics: Vec<DeclaredTopic>,
    #[serde(default, rename = "subscription")]
    pub(super) subscriptions: Vec<DeclaredSubscription>,
    #[serde(default, rename = "route")]
    pub(super) routes: Vec<DeclaredRoute>,
    #[serde(default, rename = "schedule")]
    pub(super) schedules: Vec<DeclaredSchedule>,
}

impl Resources {
    /// Reads a file, or standard input for `-`.
    pub(crate) fn read(path: &Path) -> Result<Self, Failure> {
        let source = if path == Path::new("-") { "standard input".into() } else { path.to_string_lossy() };
        let failed = |why: String| Failure::new(format!("{source}: {why}"));
        let file = crate::text_file::open(path).map_err(|error| failed(error.to_string()))?;
        let resources = Self::parse(file).and_then(|mut resources| {
            let directory = path.parent().unwrap_or(path);
            resources.schemas.iter_mut().try_for_each(|schema| schema.read(directory)).map(|()| resources)
        });
        resources.map_err(|why| failed(why).advise("nothing was changed; see `quorate apply --help`"))
    }

    pub(super) fn parse(file: impl Read) -> Result<Self, String> {
        let text = crate::text_file::read_from(file, FILE_BYTES_MAX)?;
        let line_at = |offset: usize| 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        let mut resources: Self = toml::from_str(&text).map_err(|error| {
            let line = line_at(error.span().map_or(0, |span| span.start));
            let written = text.lines().nth(line - 1).unwrap_or_default();
            let quoted: String = written.trim().chars().take(100).collect();
            let hint = match quoted.as_str() {
                "[schema]" | "[bus]" | "[topic]" | "[subscription]" | "[route]" | "[schedule]" => {
                    format!("; write [{quoted}]")
                }
                _ if quoted.contains(['“', '”', '‘', '’']) => "; write straight quotes".to_owned(),
                _ => match written.chars().find(|char| is_invisible(*char)) {
                    Some(char) => format!("; it has the invisible character U+{:04X}", u32::from(char)),
                    None => String::new(),
                },
            };
            format!("line {line}, `{quoted}`: {}{hint}", error.message().trim_end())
        })?;
        resources.add_topics_of_buses()?;
        resources.check_names()?;
        Ok(resources)
    }

    fn add_topics_of_buses(&mut self) -> Result<(), String> {
        for bus in &self.buses {
            TopicName::parse_plain(&bus.name).map_err(|error| format!("bus: {error}"))?;
            for kind in BusTopic::ALL {
                let name = kind.name_in(&bus.name);
                let topic = match self.topics.iter().position(|topic| topic.name == name) {
                    Some(index) => &mut self.topics[index],
                    None => self.topics.push_mut(DeclaredTopic::named(name)),
                };
                if topic.bus.replace((bus.clone(), kind)).is_some() {
                    return Err(format!("bus {} is declared twice", bus.name));
                }
            }
        }
        Ok(())
    }

    /// Returns the names of the subscriptions and routes. A route is a kind of subscription, so they share one set of
    /// names.
    pub(super) fn subscription_names(&self) -> impl Iterator<Item = &str> {
        self.subscriptions.iter().map(|it| it.name.as_str()).chain(self.routes.iter().map(|it| it.name.as_str()))
    }

    fn check_names(&self) -> Result<(), String> {
        let mut seen = BTreeSet::new();
        for name in self.topics.iter().map(|topic| topic.name.as_str()) {
            TopicName::parse(name).map_err(|error| error.to_string())?;
            if !seen.insert(name) {
                return Err(format!("topic {name} is declared twice"));
            }
        }
        seen.clear();
        if let Some(schema) = self.schemas.iter().find(|schema| !seen.insert(&schema.name)) {
            return Err(format!("schema {} is declared twice", schema.name));
        }
        seen.clear();
        if let Some(schedule) = self.schedules.iter().find(|schedule| !seen.insert(&schedule.name)) {
            return Err(format!("schedule {} is declared twice", schedule.name));
        }
        seen.clear();
        for name in self.subscription_names() {
            SubscriptionName::parse(name).map_err(|error| error.to_string())?;
            if !seen.insert(name) {
                return Err(format!("subscription or route {name} is declared twice"));
            }
        }
        Ok(())
    }
}

/// Whether this is a space outside ASCII, such as the no-break spaces in text that is copied from a web page.
fn is_invisible(char: char) -> bool {
    (char.is_whitespace() && !char.is_ascii()) || matches!(char, '\u{200b}' | '\u{feff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_resource_file_is_reported_with_its_line_and_cause() {
        let cases: [(&[u8], &str); 12] = [
            (b"[[topic]]\nname = 'a'\npartition = 2", "line 3, `partition = 2`: unknown field `partition`, expected"),
            (b"[[topic]]\nname = 'a'\nretention = 7", "line 3, `retention = 7`: time unit needed"),
            (b"[[topic]]\nname = 'a'\npartitions = 0", "line 3, `partitions = 0`: invalid value"),
            (b"[topic]\nname = 'a'", "write [[topic]]"),
            ("[[topic]]\nname = “a”".as_bytes(), "write straight quotes"),
            ("[[topic]]\nname =\u{a0}'a'".as_bytes(), "invisible character U+00A0"),
            (b"[[topic]]\nname = 'bl\xe5'", "line 2 has a character that isn't UTF-8"),
            (b"[[topic]]\nname = 'a b'", "a b"),
            (b"[[topic]]\nname = 'a'\n[[topic]]\nname = 'a'", "topic a is declared twice"),
            (b"[[bus]]\nname = 'a'\n[[bus]]\nname = 'a'", "bus a is declared twice"),
            (b"[[subscription]]\nname = 's'", "missing field `topic`"),
            (b"[[route]]\nname = 'r'\nfrom = 'a'\nto = ['b']\nby = 'luck'", "write one of first, turns"),
        ];
        for (text, expected) in cases {
            let error = Resources::parse(text).expect_err("the file is invalid");
            assert!(error.contains(expected), "{error}");
        }
    }
}
