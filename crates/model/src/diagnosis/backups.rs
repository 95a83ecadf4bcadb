//! Findings about backups: late or incomplete ones, callers that get push secrets in them, and older commands that lose
//! state when they write or restore one.

use std::time::Duration;

use super::{Facts, Finding, Rule, Subject};
use crate::period::duration_text;

pub(super) fn faults(facts: &Facts) -> Vec<Finding> {
    const AGE: &str = "quorate_backup_age_seconds";
    // Each node reports the last backup that it knows of. The node that reports the youngest one has the newest cluster
    // map.
    let nodes = facts.metrics.values().filter(|node| node.value(AGE) > 0.0);
    let Some(node) = nodes.min_by(|one, other| one.value(AGE).total_cmp(&other.value(AGE))) else {
        return Vec::new();
    };
    let age = node.value(AGE);
    let limit = node.value("quorate_backup_alert_after_seconds");
    let incomplete = node.value("quorate_backup_incomplete_partitions");
    let mut causes = Vec::new();
    if limit > 0.0 && incomplete > 0.0 {
        causes.push(Subject::Cluster.found(
            Rule::BackupIncomplete,
            format!("the last backup lacks the newest messages of some partitions ({incomplete})"),
            "the output of `quorate backup create` names them, and says why. If they lack a leader, see `quorate \
             diagnose publishing`; then run the backup again",
        ));
    }
    if limit > 0.0 && age > limit {
        let shown = |seconds| duration_text(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX));
        causes.push(Subject::Cluster.found(
            Rule::BackupLate,
            format!("no backup has been complete for {}; the limit is {}", shown(age), shown(limit)),
            "read the output of the job that runs `quorate backup create`; its --alert-after sets the limit",
        ));
    }
    causes
}

pub(super) fn push_secrets(facts: &Facts) -> Vec<Finding> {
    let finding = |caller: &String| {
        Subject::Cluster.found(
            Rule::PushSecretsExported,
            format!(
                "{caller} gets push secrets in backups and mirrors, although it may not change their subscriptions"
            ),
            "grant `owner` on those subscriptions to the callers that need the secrets, then run `quorate access \
             restrict-push-secrets`",
        )
    };
    facts.push_secret_exporters.iter().map(finding).collect()
}

pub(super) fn older_commands(facts: &Facts) -> Vec<Finding> {
    let findings = facts.older_exporters.iter().map(|(caller, (queue, age))| {
        Subject::Topic(queue.clone()).found(
            Rule::OlderCopyCommand,
            format!(
                "{caller} copied queue {queue} {} ago with a command from before 0.4.0, so the copy lacks the record \
                 of which jobs were handled, and how they ended",
                duration_text(*age)
            ),
            "upgrade the `quorate` that runs this backup or mirror",
        )
    });
    findings.collect()
}

pub(super) fn limited_exports(facts: &Facts) -> Vec<Finding> {
    let findings = facts.limited_exports.iter().map(|((topic, reads_jobs), age)| {
        let subject = Subject::Topic(topic.clone());
        let cause = format!(
            "{} ago, an export of topic {topic} couldn't mark all cancelled and skipped messages as settled",
            duration_text(*age)
        );

        if *reads_jobs {
            subject.found(
                Rule::RestoreNeedsNewCommand,
                format!("{cause}, so a `restore` from before 0.4.0 may deliver them"),
                "restore with a command of 0.4.0 or later, into a cluster of such a version",
            )
        } else {
            subject.found(
                Rule::CopyRepeatsMessages,
                format!("{cause}, so the copy that a command from before 0.4.0 has made may deliver them"),
                "upgrade the `quorate` that runs the backup or mirror, and run it again",
            )
        }
    });
    findings.collect()
}
