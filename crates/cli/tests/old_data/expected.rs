//! Compares a cluster's content with what the release printed for it.

use std::fs;

use quorate_model::period::{duration_text, parse_duration};
use serde::Deserialize;
use serde_json::Value;

use super::nodes::{FIXTURES, Nodes};

/// Fields to which a restore gives new values.
const ASSIGNED_BY_RESTORE: [&str; 3] = ["etag", "subscription_id", "topic_id"];

/// Fields whose keys are the user's data, so that a further key is a difference.
const MAPS: [&str; 2] = ["attributes", "labels"];

/// Where a cluster has its content from.
#[derive(Clone, Copy, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub(super) enum Source {
    Directories,
    Backup,
}

/// A line of `RELEASE.jsonl`.
#[derive(Deserialize)]
struct Check {
    command: String,
    sources: Vec<Source>,
    rows: Vec<Value>,
}

/// Runs the release's commands in their order. They consume what the subscriptions still had to deliver.
pub(super) fn compare(nodes: &Nodes, source: Source) {
    let lines = fs::read_to_string(format!("{FIXTURES}/{}.jsonl", nodes.release)).expect("the expected output");
    let checks = lines.lines().map(|line| serde_json::from_str::<Check>(line).expect("a check"));
    let checks = Vec::from_iter(checks.filter(|check| check.sources.contains(&source)));
    assert!(!checks.is_empty(), "nothing is expected of {}", nodes.release);

    for Check { command, mut rows, .. } in checks {
        let mut printed = nodes.line(&format!("{command} -o json")).ok().objects();
        // A queue's `report` now means `keep`, and the broker creates the subscriptions that hold dead letters.
        rows.iter_mut().filter(|row| row["unhandled"] == "report").for_each(|row| row["unhandled"] = "keep".into());
        printed.retain(|row| !row["name"].as_str().is_some_and(quorate_model::access::is_redrive));
        // Ages no longer have months.
        for age in rows.iter_mut().filter_map(|row| row.pointer_mut("/retention/age")) {
            *age = duration_text(parse_duration(age.as_str().expect("a text")).expect("a duration")).into();
        }
        if source == Source::Backup {
            // No backup has the audit log.
            for rows in [&mut rows, &mut printed] {
                rows.retain(|row| row["name"] != "_audit");
            }
            for row in &mut rows {
                row.as_object_mut().expect("an object").retain(|name, _| !ASSIGNED_BY_RESTORE.contains(&name.as_str()));
            }
        }

        // Partitions are read at the same time, so the order of the rows varies.
        for row in rows {
            let Some(index) = printed.iter().position(|other| includes(other, &row)) else {
                panic!("`{command}` doesn't print\n{row}\nbut\n{}", Value::from(printed));
            };
            printed.swap_remove(index);
        }
        assert!(printed.is_empty(), "`{command}` also prints {}", Value::from(printed));
    }
}

/// Whether `printed` equals `expected`, apart from the fields that later versions have added.
fn includes(printed: &Value, expected: &Value) -> bool {
    match (printed, expected) {
        (Value::Object(_), Value::Object(fields)) => fields.iter().all(|(name, value)| {
            if MAPS.contains(&name.as_str()) { printed[name] == *value } else { includes(&printed[name], value) }
        }),
        (Value::Array(printed), Value::Array(expected)) => {
            printed.len() == expected.len() && printed.iter().zip(expected).all(|(one, other)| includes(one, other))
        }
        _ => printed == expected,
    }
}
