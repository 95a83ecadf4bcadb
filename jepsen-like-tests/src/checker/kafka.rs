//! The properties of Kafka's transactions and committed offsets. The checkers of `log` cover its plain records.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Action, Event, History, KafkaAction, Phase, Seen};

fn actions(history: &History) -> impl Iterator<Item = (usize, &Event, &KafkaAction)> {
    history.events.iter().enumerate().filter_map(|(at, event)| match &event.action {
        Action::Kafka { kafka } => Some((at, event, kafka)),
        _ => None,
    })
}

pub(super) fn errors(history: &History) -> Vec<String> {
    let fatal = actions(history).filter_map(|(_, event, action)| match action {
        KafkaAction::FatalError { what } => Some(format!("{} ms: {} got {what}", event.at_ms, event.process)),
        _ => None,
    });
    fatal.collect()
}

/// The outcome and the records of each transaction that has ended, by its transactional id and its number.
type Transactions<'a> = BTreeMap<(&'a str, i64), (Phase, &'a [Seen])>;

/// The partition, offset and message of each record in the final read.
type Log<'a> = BTreeSet<(u32, u64, &'a str)>;

/// A read with the isolation level `read_committed`.
struct CommittedRead<'a> {
    process: &'a str,
    is_final: bool,
    seen: &'a [Seen],
}

/// Every read must be a prefix of one log, which has exactly the records of the committed transactions.
pub(super) fn transactions(history: &History) -> Vec<String> {
    let mut evidence = Vec::new();
    let mut ended = Transactions::new();
    let mut reads = Vec::new();
    let mut offsets = Vec::new();
    for (_, event, action) in actions(history).filter(|(_, event, _)| event.phase != Phase::Invoke) {
        match action {
            KafkaAction::Transaction { id, number, records } => {
                ended.insert((id.as_str(), *number), (event.phase, records.as_slice()));
            }
            KafkaAction::ReadCommitted { is_final, seen } => {
                reads.push(CommittedRead { process: &event.process, is_final: *is_final, seen });
            }
            KafkaAction::TransactionOffset { id, last, offset } => offsets.push((id.as_str(), *last, *offset)),
            KafkaAction::Hanging { partition, offset } => {
                evidence.push(format!("a transaction hangs at partition {partition} offset {offset}"));
            }
            _ => {}
        }
    }

    evidence.extend(uncommitted_records(&ended, &reads));
    let Some(last_read) = reads.iter().find(|read| read.is_final) else { return evidence };
    let log: Log<'_> = last_read.seen.iter().map(key).collect();

    // A transaction counts as committed if the log has one of its records, and then the log must have all of them.
    let mut committed = BTreeSet::new();
    for (&(id, number), (phase, records)) in &ended {
        let found = records.iter().filter(|record| log.contains(&key(record))).count();
        let all = records.len();
        if found > 0 {
            committed.insert((id, number));
        }
        if found < all && (found > 0 || *phase == Phase::Ok) {
            evidence
                .push(format!("transaction {id}/{number} ended as {phase:?}; {found} of its {all} records are there"));
        }
    }
    evidence.extend(reads.iter().flat_map(|read| deviations(read, &log)));

    for (id, last, offset) in offsets {
        let expected = committed.range((id, 0)..=(id, last)).next_back().map_or(-1, |(_, number)| *number);
        if offset != expected {
            evidence.push(format!("after transaction {id}/{last} its group has the offset {offset}, not {expected}"));
        }
    }
    evidence
}

/// Reports each record that was read although its transaction has failed, or although no transaction wrote it.
fn uncommitted_records(ended: &Transactions<'_>, reads: &[CommittedRead<'_>]) -> Vec<String> {
    let committable = ended.values().filter(|(phase, _)| *phase != Phase::Fail).flat_map(|(_, records)| records.iter());
    let committable: BTreeSet<_> = committable.map(key).collect();

    let mut evidence = Vec::new();
    for CommittedRead { process, seen, .. } in reads {
        for (partition, offset, it) in seen.iter().map(key).filter(|record| !committable.contains(record)) {
            evidence.push(format!(
                "{process} read {it} at partition {partition} offset {offset}, where no transaction committed it"
            ));
        }
    }
    evidence
}

/// Reports each partition in which a read isn't a prefix of the log, or in which a final read is shorter than the log.
fn deviations(read: &CommittedRead<'_>, log: &Log<'_>) -> Vec<String> {
    let CommittedRead { process, is_final, seen } = *read;
    let partitions = log.iter().map(|(partition, ..)| *partition).chain(seen.iter().map(|it| it.partition));

    let mut evidence = Vec::new();
    for partition in partitions.collect::<BTreeSet<_>>() {
        let whole: Vec<_> = log.iter().copied().filter(|record| record.0 == partition).collect();
        let read: Vec<_> = seen.iter().map(key).filter(|record| record.0 == partition).collect();
        if !whole.starts_with(&read) || (is_final && read.len() < whole.len()) {
            let agreeing = whole.iter().zip(&read).take_while(|(one, other)| one == other).count();
            let expected = whole.get(agreeing);
            let got = read.get(agreeing);
            evidence.push(format!("{process} read {got:?} where the log has {expected:?}"));
        }
    }
    evidence
}

fn key(record: &Seen) -> (u32, u64, &str) {
    (record.partition, record.offset, &record.message)
}

/// A commit of an offset. Times are indexes of the history.
struct Commit {
    generation: i32,
    /// A later generation was known when it began.
    is_fenced: bool,
    phase: Phase,
    began: usize,
    ended: usize,
}

/// A set of confirmed commits of one partition.
#[derive(Clone, Copy, Default)]
struct Confirmed {
    /// The highest generation among them.
    generation: i32,
    /// The latest beginning among them; `None` if there is none.
    began: Option<usize>,
}

impl Confirmed {
    fn and(self, other: Self) -> Self {
        Self { generation: self.generation.max(other.generation), began: self.began.max(other.began) }
    }
}

/// A fetched offset must come from a commit that wasn't refused, fenced, or overwritten before the fetch began. The
/// commits of a generation take effect before the next one begins, however late they are confirmed.
pub(super) fn offsets(history: &History) -> Vec<String> {
    let mut evidence = Vec::new();
    let mut commits = BTreeMap::<&str, Commit>::new();
    let mut newest = 0;
    let mut confirmed = BTreeMap::<u32, Confirmed>::new();
    let mut by_generation = BTreeMap::<(u32, i32), Confirmed>::new();
    let mut floors = BTreeMap::new();
    let mut fetches = Vec::new();

    for (at, event, action) in actions(history) {
        match (action, event.phase) {
            (KafkaAction::Joined { generation }, _) => newest = newest.max(*generation),
            (KafkaAction::CommitOffset { generation, note, .. }, Phase::Invoke) => {
                let is_fenced = *generation < newest;
                let generation = *generation;
                commits.insert(note, Commit { generation, is_fenced, phase: Phase::Unknown, began: at, ended: at });
            }
            (KafkaAction::CommitOffset { partition, note, .. }, phase) => {
                let Some(commit) = commits.get_mut(note.as_str()) else { continue };
                commit.phase = phase;
                commit.ended = at;
                if phase == Phase::Ok {
                    let this = Confirmed { generation: commit.generation, began: Some(commit.began) };
                    let of_generation = by_generation.entry((*partition, commit.generation)).or_default();
                    for all in [confirmed.entry(*partition).or_default(), of_generation] {
                        *all = all.and(this);
                    }
                    evidence.extend(commit.is_fenced.then(|| format!("commit {note} of a fenced member was accepted")));
                }
            }
            (KafkaAction::FetchOffset { partition, .. }, Phase::Invoke) => {
                floors.insert(event.op, (confirmed.get(partition).copied().unwrap_or_default(), newest));
            }
            (KafkaAction::FetchOffset { partition, note }, Phase::Ok) => {
                fetches.push((event, *partition, note, floors.remove(&event.op).unwrap_or_default()));
            }
            _ => {}
        }
    }

    for (event, partition, note, (floor, generation)) in fetches {
        let ended = by_generation.range((partition, 0)..(partition, generation));
        let floor = ended.fold(floor, |floor, (_, commits)| floor.and(*commits));
        let Some(wrong) = why_fetch_is_wrong(note, commits.get(note.as_str()), floor) else { continue };
        evidence.push(format!("{} ms: {} fetched the offset {note:?}, which {wrong}", event.at_ms, event.process));
    }
    evidence
}

/// Says why a fetch must not have returned the offset with this note, or `None` if it may. `commit` is the commit that
/// wrote the note, and `floor` stands for the commits that had taken effect before the fetch began.
fn why_fetch_is_wrong(note: &str, commit: Option<&Commit>, floor: Confirmed) -> Option<&'static str> {
    match commit {
        None if note.is_empty() && floor.began.is_none() => None,
        None => Some("isn't that of a commit"),
        Some(commit) if commit.phase == Phase::Fail => Some("was refused"),
        Some(commit) if commit.is_fenced || commit.generation < floor.generation => Some("is that of a fenced member"),
        Some(commit) if commit.phase == Phase::Ok && Some(commit.ended) < floor.began => Some("had been overwritten"),
        Some(_) => None,
    }
}

/// The coverage that a run lacks.
pub(super) fn missing(history: &History) -> Vec<String> {
    use KafkaAction::{CommitOffset, FetchOffset, ReadCommitted, Transaction};
    let healed = history.events.iter().position(|event| event.action == Action::Healed).unwrap_or(usize::MAX);
    let any = |from: usize, phase: Phase, wanted: fn(&KafkaAction) -> bool| {
        actions(history).any(|(at, event, action)| at >= from && event.phase == phase && wanted(action))
    };
    let all = [
        (any(healed, Phase::Ok, |it| matches!(it, Transaction { .. })), "transaction committed after the faults"),
        (any(0, Phase::Fail, |it| matches!(it, Transaction { records, .. } if !records.is_empty())), "aborted record"),
        (any(0, Phase::Ok, |it| matches!(it, ReadCommitted { is_final: true, .. })), "final read of transactions"),
        (any(healed, Phase::Ok, |it| matches!(it, CommitOffset { .. })), "offset committed after the faults"),
        (any(0, Phase::Fail, |it| matches!(it, CommitOffset { .. })), "commit of an offset that was refused"),
        (any(healed, Phase::Ok, |it| matches!(it, FetchOffset { .. })), "offset read after the faults"),
    ];
    all.into_iter().filter(|(happened, _)| !happened).map(|(_, what)| format!("no {what}")).collect()
}
