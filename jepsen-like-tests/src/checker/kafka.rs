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

/// Every read must be a prefix of one log, which has exactly the records of the committed transactions.
pub(super) fn transactions(history: &History) -> Vec<String> {
    let mut evidence = Vec::new();
    let mut ended = BTreeMap::new();
    let mut reads = Vec::new();
    let mut offsets = Vec::new();
    for (_, event, action) in actions(history).filter(|(_, event, _)| event.phase != Phase::Invoke) {
        match action {
            KafkaAction::Transaction { id, number, records } => _ = ended.insert((id, *number), (event.phase, records)),
            KafkaAction::ReadCommitted { is_final, seen } => reads.push((&event.process, *is_final, seen)),
            KafkaAction::TransactionOffset { id, last, offset } => offsets.push((id, *last, *offset)),
            KafkaAction::Hanging { partition, offset } => {
                evidence.push(format!("a transaction hangs at partition {partition} offset {offset}"));
            }
            _ => {}
        }
    }
    let committable = ended.values().filter(|(phase, _)| *phase != Phase::Fail).flat_map(|(_, records)| records.iter());
    let committable: BTreeSet<_> = committable.map(key).collect();
    for (process, _, seen) in &reads {
        evidence.extend(seen.iter().map(key).filter(|record| !committable.contains(record)).map(
            |(partition, offset, it)| {
                format!(
                    "{process} read {it} at partition {partition} offset {offset}, where no transaction committed it"
                )
            },
        ));
    }
    let Some((_, _, last_read)) = reads.iter().find(|(_, is_final, _)| *is_final) else { return evidence };
    let log: BTreeSet<_> = last_read.iter().map(key).collect();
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
    for (process, is_final, seen) in reads {
        for partition in log
            .iter()
            .map(|(partition, ..)| *partition)
            .chain(seen.iter().map(|it| it.partition))
            .collect::<BTreeSet<_>>()
        {
            let whole: Vec<_> = log.iter().copied().filter(|record| record.0 == partition).collect();
            let read: Vec<_> = seen.iter().map(key).filter(|record| record.0 == partition).collect();
            if !whole.starts_with(&read) || (is_final && read.len() < whole.len()) {
                let agreeing = whole.iter().zip(&read).take_while(|(one, other)| one == other).count();
                let expected = whole.get(agreeing);
                let got = read.get(agreeing);
                evidence.push(format!("{process} read {got:?} where the log has {expected:?}"));
            }
        }
    }
    for (id, last, offset) in offsets {
        let expected = committed.range((id, 0)..=(id, last)).next_back().map_or(-1, |(_, number)| *number);
        if offset != expected {
            evidence.push(format!("after transaction {id}/{last} its group has the offset {offset}, not {expected}"));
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
        let wrong = match commits.get(note.as_str()) {
            None if note.is_empty() && floor.began.is_none() => continue,
            None => "isn't that of a commit",
            Some(commit) if commit.phase == Phase::Fail => "was refused",
            Some(commit) if commit.is_fenced || commit.generation < floor.generation => "is that of a fenced member",
            Some(commit) if commit.phase == Phase::Ok && Some(commit.ended) < floor.began => "had been overwritten",
            Some(_) => continue,
        };
        evidence.push(format!("{} ms: {} fetched the offset {note:?}, which {wrong}", event.at_ms, event.process));
    }
    evidence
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
