//! Parses the survey's table. The comment at the top of `benches/survey/rows.txt` describes its format.

use crate::failure::Failure;
use std::collections::BTreeMap;

/// The measurement that a row compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Figure {
    Rate,
    ServersCpu,
    ClientCpu,
}

/// One run of a driver.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Side {
    pub(super) interface: String,
    pub(super) load: String,
    pub(super) settings: BTreeMap<String, String>,
}

/// A row of the report. A line of the table has one for each interface and input.
#[derive(Debug)]
pub(super) struct Comparison {
    pub(super) section: String,
    pub(super) name: String,
    /// The side that is judged, and the one beside it.
    pub(super) sides: [Side; 2],
    pub(super) figure: Figure,
    pub(super) goal: Option<f64>,
}

impl Side {
    fn parse(text: &str) -> Option<Side> {
        let mut words = text.split_whitespace();
        let interface = words.next()?.to_owned();
        let load = words.next()?.to_owned();
        let setting = |word: &str| word.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
        Some(Side { interface, load, settings: words.map(setting).collect::<Option<_>>()? })
    }

    /// The name of the servers that the driver calls.
    pub(super) fn servers(&self) -> &str {
        let default = match self.interface.as_str() {
            "nats" | "nats-py" => "nats",
            "etcd" => "etcd",
            "celery" => "rabbitmq",
            _ => "quorate",
        };
        self.settings.get("at").map_or(default, String::as_str)
    }
}

pub(super) fn parse(text: &str) -> Result<Vec<Comparison>, Failure> {
    let mut comparisons = Vec::new();
    let mut section = "";
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(name) = line.strip_prefix('[') {
            section = name.trim_end_matches(']');
        } else {
            comparisons.extend(expand(section, line).ok_or_else(|| Failure::new(format!("malformed row: {line}")))?);
        }
    }
    Ok(comparisons)
}

fn expand(section: &str, line: &str) -> Option<Vec<Comparison>> {
    let [ours, beside, inputs, judged] = Vec::from_iter(line.split('|').map(str::trim)).try_into().ok()?;
    let (interfaces, load) = ours.split_once(' ')?;
    let (figure, goal) = match judged.split_once(", goal ") {
        Some((figure, goal)) => (figure, Some(goal.parse().ok()?)),
        None => (judged, None),
    };
    let figure = match figure {
        "rate" => Figure::Rate,
        "servers' CPU" => Figure::ServersCpu,
        "client's CPU" => Figure::ClientCpu,
        _ => return None,
    };

    let mut comparisons = Vec::new();
    for input in inputs.split(';').map(str::trim) {
        for interface in interfaces.split(',') {
            let ours = format!("{interface} {load}");
            let sides = [Side::parse(&format!("{ours} {input}"))?, Side::parse(&format!("{beside} {input}"))?];
            let name = format!("{section}: {ours} / {beside}; {input}; {judged}");
            comparisons.push(Comparison { section: section.to_owned(), name, sides, figure, goal });
        }
    }
    Some(comparisons)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_a_row_for_each_input_and_interface() {
        let rows = parse("[stores]\ngo,http put | nats put at=nats-fsync | size=1; size=2 | rate, goal 2");
        let rows = rows.expect("it is well-formed");
        assert_eq!(rows.len(), 4);
        assert_eq!(rows[3].name, "stores: http put / nats put at=nats-fsync; size=2; rate, goal 2");
        assert_eq!(rows[3].sides.each_ref().map(Side::servers), ["quorate", "nats-fsync"]);
        assert_eq!(rows[3].sides[1].settings["size"], "2");
        assert_eq!(rows[3].goal, Some(2.0));
    }

    #[test]
    fn a_malformed_line_is_refused_and_the_repositorys_table_has_none() {
        for line in ["go put | go get | size=1", "go put | go get | size | rate", "go put | go get | size=1 | speed"] {
            assert!(parse(line).is_err_and(|failure| failure.to_string().contains(line)));
        }
        assert!(!parse(include_str!("../../survey/rows.txt")).expect("it is well-formed").is_empty());
    }
}
