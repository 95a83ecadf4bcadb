//! The end of a test run: the output of failures, each suite's time, all that was skipped, and how to repeat a failure.

use super::queue::Outcome;
use crate::steps::{Failure, seconds};
use std::cmp::Reverse;
use std::collections::BTreeMap;

const EXPENSIVE_JOBS_SHOWN: usize = 30;

/// The lines to print. `skipped` has the tests that weren't started.
pub(super) fn summary(outcomes: &[Outcome], mut skipped: Vec<String>) -> Vec<String> {
    let mut lines = Vec::new();
    let mut suites = BTreeMap::<_, Vec<&Outcome>>::new();
    for outcome @ Outcome { job, passed, output, .. } in outcomes {
        suites.entry(job.suite).or_default().push(outcome);
        lines.extend((!passed).then(|| format!("\n--- {} {}\n{output}", job.suite, job.name)));
        // The first form is that of our tests and scripts, the second is pytest's.
        let own = output.lines().filter(|line| line.contains("skipped: ") || line.starts_with("SKIPPED "));
        skipped.extend(own.map(|line| format!("{} {}: {line}", job.suite, job.name)));
    }
    lines.extend(most_expensive(outcomes));
    lines.push(format!("\n{:<20}{:>8}{:>8}{:>14}{:>14}", "suite", "passed", "failed", "processor", "elapsed"));
    for (suite, jobs) in suites {
        let passed = jobs.iter().filter(|it| it.passed).count();
        let processor = seconds(jobs.iter().map(|it| it.processor_time).sum());
        let elapsed = seconds(jobs.iter().map(|it| it.time).sum());
        lines.push(format!("{suite:<20}{passed:>8}{:>8}{processor:>14}{elapsed:>14}", jobs.len() - passed));
    }
    lines.push(if skipped.is_empty() { "\nNo selected test was skipped." } else { "\nSkipped:" }.to_owned());
    lines.extend(skipped.iter().map(|line| format!("  {line}")));
    lines
}

/// A table of the jobs with the most processor time.
fn most_expensive(outcomes: &[Outcome]) -> Vec<String> {
    let mut sorted = Vec::from_iter(outcomes);
    sorted.sort_by_key(|outcome| Reverse(outcome.processor_time));

    let mut lines = vec![format!("\n{:>12}{:>14}  the most expensive jobs", "processor", "elapsed")];
    for Outcome { job, time, processor_time, .. } in sorted.into_iter().take(EXPENSIVE_JOBS_SHOWN) {
        lines.push(format!("{:>12}{:>14}  {} {}", seconds(*processor_time), seconds(*time), job.suite, job.name));
    }
    lines
}

/// Whether the output of a suite shows that no test has run. `go test` and rustdoc succeed nevertheless.
pub(super) fn ran_no_test(suite: &str, output: &str) -> bool {
    let (result, without_tests) = match suite {
        "go" => ("ok  \t", "[no tests to run]"),
        "docs" => ("test result: ", "ok. 0 passed;"),
        _ => return false,
    };
    output.lines().filter(|line| line.starts_with(result)).all(|line| line.contains(without_tests))
}

/// Fails with the commands that repeat the failed jobs.
pub(super) fn verdict(outcomes: &[Outcome]) -> Result<(), Failure> {
    let command = |Outcome { job, .. }: &Outcome| {
        let is_plain = job.name.chars().all(|it| it.is_ascii_alphanumeric() || "_:".contains(it));
        let filter = if is_plain { job.name.clone() } else { format!("'{}'", job.name.replace('\'', r"'\''")) };
        format!("\n  cargo xtask test {} {filter}", job.suite)
    };
    let commands: Vec<String> = outcomes.iter().filter(|it| !it.passed).map(command).collect();
    if commands.is_empty() {
        return Ok(());
    }
    Err(Failure::new(
        format!("{} of {} jobs failed.", commands.len(), outcomes.len()),
        format!("To repeat them:{}", commands.concat()),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suites::queue::{Sharing, tests::run_scripts};

    #[test]
    fn a_filter_must_match_a_test_in_one_go_package_or_one_crate() {
        let packages = "?   \tsdk/api\t[no test files]\nok  \tsdk\t0.4s [no tests to run]\n";
        assert!(ran_no_test("go", packages));
        assert!(!ran_no_test("go", &format!("{packages}ok  \tsdk/bus\t0.4s\n")));
        let crates = "test result: ok. 0 passed; 0 failed; 0 ignored; 0 measured; 7 filtered out\n";
        assert!(ran_no_test("docs", crates));
        assert!(!ran_no_test("docs", &format!("{crates}test result: ok. 10 passed; 0 failed\n")));
        assert!(!ran_no_test("python", packages), "pytest fails by itself if it runs no test");
    }

    #[test]
    fn the_thirty_jobs_with_the_most_processor_time_are_listed() {
        let scripts = Vec::from_iter((0..32).map(|number| format!("echo processor time in ms: {number}000")));
        let outcomes = run_scripts("costs", Sharing::Parallel, &Vec::from_iter(scripts.iter().map(String::as_str)));
        let lines = most_expensive(&outcomes);
        assert_eq!(lines.len(), 31);
        assert!(lines[1].ends_with("costs test 31") && lines[30].ends_with("costs test 2"), "{lines:#?}");
    }

    #[test]
    fn a_failure_stops_no_other_job_and_is_reported_with_its_command_and_all_skips() {
        let outcomes =
            run_scripts("mixed", Sharing::Background, &["echo broken; false", "echo skipped: no root", "true"]);
        let text = summary(&outcomes, vec!["go: needs Go".to_owned()]).join("\n");
        for expected in ["--- mixed test 0\nbroken", "   2       1  ", "go: needs Go", "mixed test 1: skipped: no root"]
        {
            assert!(text.contains(expected), "{expected:?} in {text}");
        }
        let failure = verdict(&outcomes).expect_err("one job fails").to_string();
        assert_eq!(failure, "1 of 3 jobs failed. To repeat them:\n  cargo xtask test mixed 'test 0'");
    }
}
