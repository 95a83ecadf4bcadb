//! [`Sequence`]: the steps of one run, and their form as a text file.
//!
//! ```text
//! # A comment.
//! cluster nodes=1
//! create-topic topic=t-1 queue=true
//! publish topic=t-1 count=2
//! ```

use std::fmt;
use std::str::FromStr;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::operations::Step;

/// The cluster in which a sequence runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Setup {
    pub(super) nodes: u64,
    /// The nodes' `limits.partitions_per_node`, unless it has its default.
    pub(super) partitions_per_node: Option<u32>,
    /// Whether the subscriptions of a step's topic are compared after each step, and not only in audits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) compares_every_step: bool,
}

/// The first line of a file.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Header {
    Cluster(Setup),
}

/// The steps of one run. Its text form can be read, edited and replayed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sequence {
    pub(super) setup: Setup,
    pub(super) steps: Vec<Step>,
}

impl Sequence {
    /// The number of steps.
    #[must_use]
    pub fn step_count(&self) -> usize {
        self.steps.len()
    }

    /// Returns the sequence with only those steps whose position `keeps` accepts.
    #[must_use]
    pub fn only(&self, keeps: impl Fn(usize) -> bool) -> Self {
        let kept = self.steps.iter().enumerate().filter(|(position, _)| keeps(*position));
        Self { setup: self.setup, steps: kept.map(|(_, step)| *step).collect() }
    }
}

/// Writes an enum's variant as its name, followed by `field=value` for each field that is set.
fn write_line(f: &mut fmt::Formatter<'_>, line: &impl Serialize) -> fmt::Result {
    let Ok(Value::Object(variant)) = serde_json::to_value(line) else { return Err(fmt::Error) };
    for (verb, fields) in &variant {
        f.write_str(verb)?;
        let mut fields = Vec::from_iter(fields.as_object().into_iter().flatten());
        fields.sort_by_key(|(field, _)| (*field != "name", *field != "topic", *field));
        for (field, value) in fields {
            match value {
                Value::Null => {}
                Value::String(text) => write!(f, " {field}={text}")?,
                other => write!(f, " {field}={other}")?,
            }
        }
    }
    Ok(())
}

fn parse_line<T: Serialize + DeserializeOwned>(line: &str) -> Result<T, String> {
    let mut words = line.split_whitespace();
    let verb = words.next().unwrap_or_default();
    let mut fields = Map::new();
    for word in words {
        let (field, text) = word.split_once('=').ok_or_else(|| format!("expected FIELD=VALUE, found {word:?}"))?;
        fields.insert(field.to_owned(), text.parse().unwrap_or_else(|_| Value::from(text)));
    }
    let parsed: T = serde_json::from_value(json!({ verb: fields })).map_err(|error| error.to_string())?;

    // Serde can't refuse unknown fields beside flattened ones, and a misspelt field must not be ignored.
    let written = serde_json::to_value(&parsed).map_err(|error| error.to_string())?;
    let is_unknown = |(field, value): &(&String, &Value)| written[verb].get(field).is_none() && **value != false;
    match fields.iter().find(is_unknown) {
        Some((field, _)) => Err(format!("{verb} has no field {field:?}")),
        None => Ok(parsed),
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_line(f, self)
    }
}

impl fmt::Display for Sequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_line(f, &Header::Cluster(self.setup))?;
        writeln!(f)?;
        self.steps.iter().try_for_each(|step| writeln!(f, "{step}"))
    }
}

impl FromStr for Sequence {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let numbered = (1..).zip(text.trim_start_matches('\u{feff}').lines().map(str::trim));
        let mut lines = numbered.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let at_line = |number: u32| move |error: String| format!("line {number}: {error}");

        let (number, first) = lines.next().ok_or("expected a first line such as `cluster nodes=1`")?;
        let Header::Cluster(setup) = parse_line(first).map_err(at_line(number))?;
        if ![1, 3].contains(&setup.nodes) {
            return Err(at_line(number)(format!("nodes is {}, expected 1 or 3", setup.nodes)));
        }
        let steps = lines.map(|(number, line)| parse_line(line).map_err(at_line(number)));
        Ok(Self { setup, steps: steps.collect::<Result<_, _>>()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reference::generator::draw;

    #[test]
    fn a_drawn_sequence_is_read_as_it_was_written() {
        for seed in 0..20 {
            let sequence = draw(seed, 100).sequence;
            assert_eq!(sequence.to_string().parse(), Ok(sequence));
        }
    }

    #[test]
    fn a_file_may_have_comments_a_byte_order_mark_and_windows_line_ends() {
        let sequence: Sequence = "\u{feff}# Why.\r\ncluster nodes=3\r\n\r\n  audit\r\n".parse().expect("a valid file");
        assert_eq!(sequence.to_string(), "cluster nodes=3\naudit\n");
    }

    #[test]
    fn an_error_names_its_line_and_the_cause() {
        let error = |steps: &str| format!("cluster nodes=1\n{steps}").parse::<Sequence>().expect_err("an invalid file");
        assert_eq!(error("create-topic topic=t-1 qeue=true"), "line 2: create-topic has no field \"qeue\"");
        assert_eq!(error("\npurge t-1"), "line 3: expected FIELD=VALUE, found \"t-1\"");
        assert!(error("purge topic=t-9").starts_with("line 2: unknown variant `t-9`, expected one of `t-1`"));
        assert_eq!(
            "cluster nodes=0".parse::<Sequence>().expect_err("an invalid file"),
            "line 1: nodes is 0, expected 1 or 3"
        );
    }
}
