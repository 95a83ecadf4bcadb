//! Reads the times of a node's flushes and compactions from RocksDB's own log, which every version of Quorate keeps.

use crate::failure::Failure;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

/// In a line of the log, this text precedes an event in JSON.
const EVENT_PREFIX: &str = "EVENT_LOG_v1 ";
const EVENTS_OF_JOBS: [&str; 4] = ["flush_started", "flush_finished", "compaction_started", "compaction_finished"];

/// A flush or a compaction. Its times count from the epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Job {
    pub(super) began: Duration,
    pub(super) ended: Duration,
}

#[derive(Deserialize)]
struct Event {
    time_micros: u64,
    job: u64,
    #[serde(rename = "event")]
    name: String,
}

/// Returns the jobs of the node with this data directory.
pub(super) fn read(data_directory: &Path) -> Result<Vec<Job>, Failure> {
    let path = data_directory.join("db/LOG");
    let log = fs::read(&path).map_err(|error| Failure::new(format!("{}: {error}", path.display())))?;
    Ok(parse(&String::from_utf8_lossy(&log)))
}

fn parse(log: &str) -> Vec<Job> {
    let events = log.lines().filter_map(|line| serde_json::from_str::<Event>(line.split_once(EVENT_PREFIX)?.1).ok());
    let mut jobs = BTreeMap::new();

    // An atomic flush logs a start and an end for each table, all with one job number.
    for event in events.filter(|event| EVENTS_OF_JOBS.contains(&event.name.as_str())) {
        let time = Duration::from_micros(event.time_micros);
        let job = jobs.entry(event.job).or_insert(Job { began: time, ended: time });
        job.ended = job.ended.max(time);
    }
    jobs.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_lasts_from_its_first_start_to_its_last_end() {
        let log = r#"
            13:08:49.1 14 EVENT_LOG_v1 {"time_micros": 1, "job": 1, "event": "recovery_started"}
            13:08:49.2 14 EVENT_LOG_v1 {"time_micros": 2, "job": 2, "event": "flush_started", "num_memtables": 1}
            13:08:49.3 14 (Original Log Time 49.3) EVENT_LOG_v1 {"time_micros": 3, "job": 2, "event": "flush_finished"}
            13:08:49.4 14 EVENT_LOG_v1 {"time_micros": 4, "job": 2, "event": "flush_started"}
            13:08:49.5 15 EVENT_LOG_v1 {"time_micros": 5, "job": 3, "event": "compaction_started"}
            13:08:49.6 14 EVENT_LOG_v1 {"time_micros": 6, "job": 2, "event": "flush_finished"}
            13:08:49.7 14 [log] Level summary
            13:08:49.8 15 EVENT_LOG_v1 {"time_micros": 8, "job": 3, "event": "compaction_finished"}"#;
        let job = |began, ended| Job { began: Duration::from_micros(began), ended: Duration::from_micros(ended) };
        assert_eq!(parse(log), [job(2, 6), job(5, 8)]);
    }
}
