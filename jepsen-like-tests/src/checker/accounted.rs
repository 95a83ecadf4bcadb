//! Every acknowledged job is waiting, handled, removed on request, or counted (ADR 0104).
//!
//! The clients' history gives each job its fate. The broker's counter must equal the rest, within the operations whose
//! outcome is unknown. Nothing is excused for being before the log start.

mod copies;
mod exposure;

use std::collections::{BTreeMap, BTreeSet};

use self::exposure::Exposure;
use crate::history::{Action, Event, Feature, History, JobAction, JobTopic, Phase};

/// Whether something has happened to a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Known {
    #[default]
    No,
    Perhaps,
    Yes,
}

/// What the history says about one job in one topic.
#[derive(Default)]
struct Job {
    published: Known,
    /// The index of the event that began its publish.
    began: usize,
    is_scheduled: bool,
    handled: Known,
    deleted: Known,
}

type Jobs<'a> = BTreeMap<(JobTopic, &'a str), Job>;

fn actions(history: &History) -> impl Iterator<Item = (usize, &Event, &JobAction)> {
    history.events.iter().enumerate().filter_map(|(at, event)| match &event.action {
        Action::Job { job } => Some((at, event, job)),
        _ => None,
    })
}

fn raise(known: &mut Known, to: Known) {
    *known = to.max(*known);
}

fn jobs(history: &History) -> Jobs<'_> {
    let failed: BTreeSet<u64> =
        actions(history).filter(|(_, event, _)| event.phase == Phase::Fail).map(|(_, event, _)| event.op).collect();
    let mut jobs = Jobs::new();
    for (at, event, action) in actions(history).filter(|(_, event, _)| !failed.contains(&event.op)) {
        let outcome = if event.phase == Phase::Ok { Known::Yes } else { Known::Perhaps };
        match action {
            JobAction::Publish { job, is_due, expires } => {
                let handled = if *expires { Known::Perhaps } else { Known::No };
                let new = Job { began: at, is_scheduled: !is_due, handled, ..Job::default() };
                raise(&mut jobs.entry((JobTopic::First, job)).or_insert(new).published, outcome);
            }
            JobAction::Delivered(topic, job) => jobs.entry((*topic, job)).or_default().published = Known::Yes,
            JobAction::Stored { topic, jobs: stored, .. } => {
                stored.iter().for_each(|job| jobs.entry((*topic, job)).or_default().published = Known::Yes);
            }
            // A job that is given up is handled only once its dead letter is published.
            JobAction::Handle { successor: Some(JobTopic::Failed), .. } => {}
            JobAction::Handle { topic, job, successor } => {
                raise(&mut jobs.entry((*topic, job)).or_default().handled, outcome);
                if let Some(successor) = successor {
                    raise(&mut jobs.entry((*successor, job)).or_default().published, outcome);
                }
            }
            JobAction::Delete(job) => raise(&mut jobs.entry((JobTopic::First, job)).or_default().deleted, outcome),
            _ => {}
        }
    }
    // A route and the limit on attempts handle a job without a client. A redrive makes it unhandled again, and so
    // may the deletion of a subscription that is sending its letter.
    let may_return = actions(history)
        .any(|(_, _, action)| matches!(action, JobAction::Redrive | JobAction::Used(Feature::Recreate)));
    let moved = jobs.iter().filter(|((topic, _), it)| *topic != JobTopic::First && it.published == Known::Yes);
    let mut moved: Vec<_> = moved.map(|(key, _)| *key).collect();
    moved.sort_by_key(|(topic, _)| *topic == JobTopic::Failed);
    for (topic, name) in moved {
        let is_unsure = topic == JobTopic::Failed && may_return;
        jobs.entry((JobTopic::First, name)).or_default().handled = if is_unsure { Known::Perhaps } else { Known::Yes };
    }
    jobs
}

fn listed<'a>(names: impl Iterator<Item = &'a str>) -> String {
    names.take(8).collect::<Vec<_>>().join(", ")
}

pub(super) fn check(history: &History) -> Vec<String> {
    let (jobs, exposure, mut evidence) = (jobs(history), Exposure::of(history), Vec::new());
    let keeps = actions(history).any(|(_, _, action)| *action == JobAction::Used(Feature::Keep));
    for (_, _, action) in actions(history) {
        let JobAction::Stored { topic, jobs: stored, counted } = action else { continue };
        let stored: BTreeSet<&str> = stored.iter().map(String::as_str).collect();
        let of_topic = jobs.iter().filter(|((of, _), _)| of == topic).map(|((_, name), job)| (*name, job));
        let (kept, gone): (Vec<_>, Vec<_>) = of_topic.partition(|(name, _)| stored.contains(name));
        let fate = |job: &Job| job.handled.max(job.deleted);
        let is_lost = |job: &Job| job.published == Known::Yes && fate(job) == Known::No;
        let may_go = |name, job: &Job| *topic == JobTopic::First && !keeps && exposure.includes(name, job.began);

        let owed = gone.iter().filter(|(name, job)| is_lost(job) && !may_go(name, job));
        evidence.extend(owed.map(|(name, _)| format!("{name} is gone from {topic:?}, and nobody has handled it")));
        let lost = || gone.iter().filter(|(_, job)| is_lost(job)).map(|(name, _)| *name);
        let least = lost().count() as u64;
        let most = gone.iter().filter(|(name, job)| fate(job) < Known::Yes && may_go(name, job)).count() as u64;
        if *counted < least {
            evidence.push(format!("{topic:?} has counted {counted} of {least} removed jobs: {}", listed(lost())));
        } else if *counted > most {
            evidence.push(format!("{topic:?} has counted {counted} removed jobs, but at most {most} were unhandled"));
        }
        let returned = kept.iter().filter(|(_, job)| job.deleted == Known::Yes);
        evidence.extend(returned.map(|(name, _)| format!("{name} was deleted, and has returned")));
        if *topic == JobTopic::First {
            evidence.extend(check_waiting(history, &kept));
        }
    }
    evidence.extend(copies::check(history, &exposure, keeps));
    evidence
}

/// The stored jobs that nobody has handled must reach a new subscription, and only they may fill the queue.
fn check_waiting(history: &History, stored: &[(&str, &Job)]) -> Vec<String> {
    let mut evidence = Vec::new();
    for (_, _, action) in actions(history) {
        match action {
            JobAction::Recovered(recovered) => {
                let recovered: BTreeSet<&str> = recovered.iter().map(String::as_str).collect();
                for (name, job) in stored {
                    let waits = job.handled.max(job.deleted) == Known::No && !job.is_scheduled;
                    if waits && !recovered.contains(name) {
                        evidence.push(format!("{name} waits, but a new subscription doesn't get it"));
                    } else if job.handled == Known::Yes && recovered.contains(name) {
                        evidence.push(format!("{name} was handled, but a new subscription gets it"));
                    }
                }
            }
            JobAction::Refused(limit) => {
                let waiting = stored.iter().filter(|(_, job)| job.handled < Known::Yes).count() as u64;
                if waiting < *limit {
                    evidence.push(format!("the queue is full at {limit} jobs, but at most {waiting} wait"));
                }
            }
            _ => {}
        }
    }
    evidence
}

pub(super) fn missing(history: &History) -> Vec<String> {
    let happened = |wanted: fn(&JobAction) -> bool| {
        actions(history).any(|(_, event, action)| event.phase == Phase::Ok && wanted(action))
    };
    let all = [
        (happened(|it| matches!(it, JobAction::Handle { .. })), "handled job"),
        (happened(|it| matches!(it, JobAction::Stored { topic: JobTopic::First, .. })), "read of the stored jobs"),
        (happened(|it| matches!(it, JobAction::Recovered(_))), "last subscription"),
    ];
    all.into_iter().filter(|(happened, _)| !happened).map(|(_, what)| format!("no {what}")).collect()
}

#[cfg(test)]
mod tests {
    use JobAction::{Delete, Recovered, Redrive, Refused, Skip, Subscribe, Unsubscribe, Used};
    use JobTopic::{Failed, First, Next};
    use Phase::{Fail, Ok, Unknown};

    use super::*;
    use crate::checker::script::Script;

    /// The number of violations after the publishes of `a1` and `b1`, and these operations.
    fn violations(operations: &[(Phase, JobAction)]) -> usize {
        let publishes = ["a1", "b1"].map(|job| JobAction::Publish { job: job.into(), is_due: true, expires: false });
        let all = publishes.map(|it| (Ok, it)).into_iter().chain(operations.iter().cloned());
        let record = |script: Script, (phase, job)| match job {
            JobAction::Stored { .. } | Recovered(_) | Refused(_) => script.remark(Action::Job { job }),
            job => script.ended("c", Action::Job { job }, phase),
        };
        check(&all.fold(Script::new(), record).history()).len()
    }

    fn stored(topic: JobTopic, jobs: &[&str], counted: u64) -> (Phase, JobAction) {
        (Ok, JobAction::Stored { topic, jobs: jobs.iter().map(|it| (*it).to_owned()).collect(), counted })
    }

    fn handle(phase: Phase, successor: Option<JobTopic>) -> (Phase, JobAction) {
        (phase, JobAction::Handle { topic: First, job: "a1".into(), successor })
    }

    fn subscribe(name: &str, kind: Option<char>) -> (Phase, JobAction) {
        (Ok, Subscribe(name.into(), kind))
    }

    #[test]
    fn a_job_may_be_gone_only_if_it_may_be_handled_or_deleted() {
        assert_eq!(violations(&[stored(First, &["a1", "b1"], 0)]), 0);
        assert_eq!(violations(&[stored(First, &["b1"], 0)]), 2);
        for (phase, expected) in [(Ok, 0), (Unknown, 0), (Fail, 2)] {
            assert_eq!(violations(&[handle(phase, None), stored(First, &["b1"], 0)]), expected);
            assert_eq!(violations(&[(phase, Delete("a1".into())), stored(First, &["b1"], 0)]), expected);
        }
        assert_eq!(violations(&[(Ok, Delete("a1".into())), stored(First, &["a1", "b1"], 0)]), 1);
    }

    #[test]
    fn the_counter_equals_the_removed_jobs_that_no_subscription_took() {
        for (counted, expected) in [(0, 1), (1, 0), (2, 1)] {
            assert_eq!(violations(&[subscribe("s", Some('a')), stored(First, &["a1"], counted)]), expected);
        }
        assert_eq!(violations(&[subscribe("s", Some('a')), stored(First, &["b1"], 1)]), 2);
        assert_eq!(violations(&[(Ok, Used(Feature::Keep)), subscribe("s", Some('a')), stored(First, &["a1"], 1)]), 2);
        assert_eq!(violations(&[subscribe("s", None), (Unknown, Skip), stored(First, &[], 2)]), 0);
        let (removal, end) = ((Ok, Unsubscribe("s".into())), stored(First, &["b1"], 1));
        assert_eq!(violations(&[subscribe("s", None), removal.clone(), subscribe("t", None), end.clone()]), 2);
        assert_eq!(violations(&[subscribe("s", None), subscribe("t", None), removal, end]), 0);
    }

    #[test]
    fn the_successor_of_a_job_needs_a_fate_too() {
        for topic in [Next, Failed] {
            let with = |jobs| violations(&[handle(Ok, Some(topic)), stored(First, &["b1"], 0), stored(topic, jobs, 0)]);
            assert_eq!((with(&["a1"]), with(&[])), (0, 2));
            assert_eq!(violations(&[stored(First, &["b1"], 0), stored(topic, &["a1"], 0)]), 0);
        }
    }

    #[test]
    fn a_new_subscription_gets_exactly_the_waiting_jobs_and_only_they_fill_the_queue() {
        let with = |last: &[(Phase, JobAction)]| {
            violations(&[&[stored(Failed, &["a1"], 0), stored(First, &["a1", "b1"], 0)], last].concat())
        };
        let recovered = |jobs: &[&str]| (Ok, Recovered(jobs.iter().map(|it| (*it).to_owned()).collect()));
        assert_eq!([&["b1"][..], &[], &["a1", "b1"]].map(|jobs| with(&[recovered(jobs)])), [0, 1, 1]);
        assert_eq!(with(&[(Ok, Redrive), recovered(&["a1", "b1"])]), 0);
        assert_eq!([1, 2].map(|limit| with(&[(Ok, Refused(limit))])), [0, 1]);
    }
}
