//! A copy has every job that was acknowledged before its run or sync began, unless that job was done before the copy
//! ended. Its table has only values that the source had between those two moments.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::actions;
use super::exposure::Exposure;
use crate::history::{Copied, Feature, History, JobAction, JobTopic, Phase};

pub(super) fn check(history: &History, exposure: &Exposure, keeps: bool) -> Vec<String> {
    let mut evidence = Vec::new();
    for (_, _, action) in actions(history) {
        let JobAction::Copied(kind, copy) = action else { continue };
        let Some(window) = window(history, *kind) else { continue };
        let found = check_jobs(history, (exposure, keeps), copy, &window).into_iter();
        let found = found.chain(check_table(history, copy, &window));
        evidence.extend(found.map(|what| format!("{kind:?}: {what}")));
    }
    evidence
}

/// The events from the beginning of the last complete run or sync to the end of the copy.
fn window(history: &History, kind: Feature) -> Option<Range<usize>> {
    let complete = actions(history).filter(|(_, event, it)| event.phase == Phase::Ok && **it == JobAction::Copy(kind));
    let (_, last, _) = complete.last()?;
    let (start, ..) = actions(history).find(|(_, event, it)| event.op == last.op && **it == JobAction::Copy(kind))?;
    Some(start..actions(history).find(|(_, _, it)| **it == JobAction::CopyEnded(kind))?.0)
}

fn check_jobs(
    history: &History,
    (exposure, keeps): (&Exposure, bool),
    copy: &Copied,
    window: &Range<usize>,
) -> Vec<String> {
    let failed =
        BTreeSet::from_iter(actions(history).filter(|(_, it, _)| it.phase == Phase::Fail).map(|(_, it, _)| it.op));
    let (mut began, mut owed, mut done, mut evidence) = (BTreeMap::new(), Vec::new(), BTreeSet::new(), Vec::new());
    for (at, event, action) in actions(history).filter(|(at, event, _)| *at < window.end && !failed.contains(&event.op))
    {
        let is_covered = event.phase == Phase::Ok && at < window.start;
        match action {
            JobAction::Publish { job, is_due, expires: false } => {
                let began = *began.entry(job).or_insert(at);
                owed.extend(is_covered.then_some((job, began, *is_due)));
            }
            // A job that has a successor is done only once that is.
            JobAction::Handle { job, successor: None, topic: JobTopic::First | JobTopic::Next } => _ = done.insert(job),
            JobAction::Delete(job) => {
                done.insert(job);
                evidence.extend(
                    (is_covered && copy.stored.contains(job)).then(|| format!("{job} was deleted, and is back")),
                );
            }
            _ => {}
        }
    }
    for (job, began, is_due) in owed {
        let (is_exposed, is_stored) = (exposure.includes(job, began), copy.stored.contains(job));
        let waits = copy.delivered.contains(job) || (is_stored && (!is_due || is_exposed || !copy.has_subscription));
        if !waits && !copy.moved.contains(job) && !done.contains(job) && (keeps || !is_exposed) {
            evidence.push(format!("{job} is neither waiting nor moved, and nobody had handled it"));
        }
    }
    evidence
}

fn check_table(history: &History, copy: &Copied, window: &Range<usize>) -> Vec<String> {
    let tables = Vec::from_iter(actions(history).filter_map(|(at, _, action)| match action {
        JobAction::Table(values) => Some((at, values)),
        _ => None,
    }));
    // The change between two reads may have had its effect at any moment between them.
    let first = tables.partition_point(|(at, _)| *at < window.start);
    let states =
        &tables[first.saturating_sub(1)..tables.len().min(tables.partition_point(|(at, _)| *at < window.end) + 1)];
    let unknown = actions(history).filter_map(|(_, event, action)| match action {
        JobAction::Put(value) if event.phase == Phase::Unknown => Some(value),
        _ => None,
    });
    let allowed: BTreeSet<&String> = states.iter().flat_map(|(_, values)| *values).chain(unknown).collect();
    let revived = copy.table.iter().filter(|value| !allowed.contains(value));
    let mut evidence =
        Vec::from_iter(revived.map(|value| format!("the table has {value}, which the source had removed")));
    let keys =
        |values: &[String]| BTreeSet::from_iter(values.iter().filter_map(|it| Some(it.split_once('=')?.0.to_owned())));
    let always = states.iter().map(|(_, values)| keys(values)).reduce(|one, other| &one & &other).filter(|_| first > 0);
    let lacking = &always.unwrap_or_default() - &keys(&copy.table);
    evidence.extend(lacking.iter().map(|key| format!("the table lacks {key}, which the source had throughout")));
    evidence
}

#[cfg(test)]
mod tests {
    use JobAction::{Copy, CopyEnded, Delete, Table};

    use super::*;
    use crate::checker::script::Script;
    use crate::history::Action;

    /// The number of violations in a copy of the job `a1`, with operations before, during and after the copy.
    fn violations([before, during, after]: [&[JobAction]; 3], copy: Copied) -> usize {
        let publish = JobAction::Publish { job: "a1".into(), is_due: true, expires: false };
        let (began, ended) = ([Copy(Feature::Backup)], [CopyEnded(Feature::Backup)]);
        let copied = [JobAction::Copied(Feature::Backup, Box::new(copy))];
        let record = |script: Script, job| match job {
            JobAction::Copied(..) | CopyEnded(_) | Table(_) => script.remark(Action::Job { job }),
            job => script.ended("c", Action::Job { job }, Phase::Ok),
        };
        let all = [&[publish], before, &began, during, &ended, after, &copied].concat();
        let history = all.into_iter().fold(Script::new(), record).history();
        check(&history, &Exposure::of(&history), false).len()
    }

    fn job() -> BTreeSet<String> {
        ["a1".to_owned()].into()
    }

    #[test]
    fn a_copy_has_a_job_in_one_of_its_topics_unless_it_was_done_in_time() {
        let empty = Copied { has_subscription: true, ..Copied::default() };
        let handle = |successor| [JobAction::Handle { topic: JobTopic::First, job: "a1".into(), successor }];
        assert_eq!(violations([&[]; 3], empty.clone()), 1);
        assert_eq!(violations([&[]; 3], Copied { delivered: job(), ..empty.clone() }), 0);
        assert_eq!(violations([&[], &handle(None), &[]], empty.clone()), 0);
        assert_eq!(violations([&[], &[], &handle(None)], empty.clone()), 1);
        let moving = handle(Some(JobTopic::Next));
        assert_eq!(violations([&[], &moving, &[]], Copied { stored: job(), ..empty.clone() }), 1);
        assert_eq!(violations([&[], &moving, &[]], Copied { moved: job(), ..empty.clone() }), 0);
        assert_eq!(violations([&[Delete("a1".into())], &[], &[]], Copied { stored: job(), ..empty }), 1);
    }

    #[test]
    fn a_copy_has_only_the_values_that_its_source_had_meanwhile() {
        let table = |value: &str| Table(vec![value.to_owned()]);
        let (before, after) = ([table("k=1"), table("k=2")], [table("k=3"), table("k=4")]);
        let with = |values: &[&str]| {
            let table = values.iter().map(|it| (*it).to_owned()).collect();
            violations([&before, &[], &after], Copied { delivered: job(), table, ..Copied::default() })
        };
        assert_eq!([&["k=1"][..], &["k=2"], &["k=3"], &["k=4"], &[]].map(with), [1, 0, 0, 1, 1]);
    }
}
