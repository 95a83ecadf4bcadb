//! Findings about late or incomplete backups.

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
