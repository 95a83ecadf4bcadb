//! The ways in which a restored cluster is less safe or less complete than the original.

use std::collections::BTreeMap;

use quorate_model::ClusterMap;
use quorate_model::meta::catalog::Kind;
use quorate_model::meta::owned::OwnedResource;
use quorate_model::period::Period;

use super::Restorer;
use crate::access::AccessSummary;
use crate::cluster::groups;
use crate::original::Original;
use crate::settings::{binding, replication_factor, settings_of_copy};
use crate::{Error, Result};

/// The most topics or subscriptions that a warning lists by name.
const NAMES_MAX: usize = 5;

/// A cluster that was backed up at this feature level or a higher one had a record of handled jobs.
const FIRST_LEVEL_WITH_JOBS: u32 = 5;

impl Restorer<'_> {
    /// Refuses to make the topics of a secured cluster public. A restore with access control secures its target first.
    pub(super) async fn check_exposure(&self) -> Result<()> {
        let access = self.first_run().access.as_ref().filter(|access| access.is_closed());
        let Some(AccessSummary { is_included, .. }) = access else { return Ok(()) };
        if self.options.accept_exposure || self.options.with_access || self.target.is_secured().await? {
            return Ok(());
        }
        let with_access = if *is_included { "add --with-access, " } else { "" };
        Err(Error::Refused(format!(
            "nothing was restored: the backup is of a secured cluster, and anybody who reaches this one could read its \
             topics; secure this cluster first, {with_access}or add --accept-exposure"
        )))
    }

    /// Warns of messages that the source removed while they were backed up.
    pub(super) fn overtaken_topics(&self, originals: &[Original]) -> Option<String> {
        let is_overtaken = |group| self.parts(group)[0].is_some_and(|part| part.overtaken);
        let is_concerned = |original: &&Original| !original.is_renamed() && groups(&original.topic).any(is_overtaken);
        let overtaken = Vec::from_iter(originals.iter().filter(is_concerned).map(|original| original.name.to_string()));
        (!overtaken.is_empty()).then(|| {
            format!(
                "retention or compaction removed messages of {} during the backup; those that were moved to another \
                 topic meanwhile may be missing",
                listed(&overtaken, "topics")
            )
        })
    }

    /// Warns of push subscriptions whose secrets the backup lacks.
    pub(super) fn missing_push_secrets(&self, originals: &[Original]) -> Option<String> {
        let hidden = self.first_run().hidden_push_secrets.as_ref();
        let lacking = originals.iter().filter(|it| !it.is_renamed()).flat_map(|original| {
            original.subscriptions().filter(move |it| {
                let controls = original.map.controls(it.id);
                let looks_hidden = controls.paused && controls.push.as_ref().is_some_and(|push| !push.has_secret());
                hidden.map_or(looks_hidden, |hidden| hidden.contains(it.name.as_str()))
            })
        });
        let names = Vec::from_iter(lacking.map(|it| it.name.to_string()));
        let lacks = if hidden.is_some() { "lacks" } else { "may lack" };
        (!names.is_empty()).then(|| {
            format!(
                "the backup {lacks} the push secret or the URL's query of {}; set them with `quorate subscription \
                 update --push`, then resume the subscription",
                listed(&names, "subscriptions")
            )
        })
    }

    /// Describes the state that the run lacks, if a command line from before 0.4.0 wrote it from a newer cluster.
    pub(super) async fn older_command_note(&self) -> Result<Option<String>> {
        let run = self.first_run();
        if !run.is_of_older_command() || run.map(self.store).await?.writable_level() < FIRST_LEVEL_WITH_JOBS {
            return Ok(None);
        }

        let note = "a command from before 0.4.0 wrote this run from a newer cluster, so it has no schedules, no \
                    setting --unhandled, and no record of which jobs were handled and how they ended";
        Ok(Some(note.to_owned()))
    }

    /// Lists the access control state that this restore leaves out.
    pub(super) fn access_left_out(&self) -> Vec<String> {
        let Some(access) = &self.first_run().access else {
            return vec!["keys, grants, quotas and the access mode, if there were any".to_owned()];
        };
        let mut left_out = Vec::new();
        if access.is_used() && !self.options.with_access {
            let why = if access.is_included { "not asked for" } else { "not in the backup" };
            left_out.push(format!("keys, grants, quotas and the access mode {}: {why}", access.mode));
        }
        if access.is_used() && !self.options.with_ca {
            left_out.push("the certificate authority: that needs --with-ca, for the backup and here".to_owned());
        }
        if access.is_used() {
            left_out.push("the audit log: no backup has it".to_owned());
        }
        left_out
    }
}

/// Warns of topics that get fewer replicas than they had.
pub(super) fn lowered_replicas(originals: &[Original], target: &ClusterMap) -> Option<String> {
    let mut lowered = Vec::new();
    for original in originals {
        let wanted = original.topic.replication_factor;
        let copy = original.importing_in(target);
        let factor = copy.map_or_else(|| replication_factor(wanted, target), |copy| copy.replication_factor);
        if factor < wanted {
            lowered.push(format!("{} ({factor} of {wanted})", original.name));
        }
    }
    (!lowered.is_empty()).then(|| {
        format!(
            "this cluster has too few nodes for the replicas of {}; add nodes, then raise any factor that stays low \
             with `quorate topic update`",
            listed(&lowered, "topics")
        )
    })
}

/// Describes the original's schema, which a renamed copy doesn't get. With the schema attached, the copy would refuse
/// messages that renamed copies otherwise accept.
pub(super) fn dropped_schema(original: &Original, target: &ClusterMap) -> Option<String> {
    let schema = binding(&original.map, original.topic.name.as_str()).filter(|_| original.is_renamed())?;
    let remedy = if target.catalog.get(Kind::Schema, &schema.name).is_some() {
        "`quorate schema attach` gives it to"
    } else {
        "this cluster lacks it, so create it with `quorate schema put` before you attach it to"
    };
    Some(format!("the schema {} of the original; {remedy} {}", schema.name, original.name))
}

/// Describes the kept time of the original, if its copy doesn't get it.
pub(super) fn dropped_kept_time(original: &Original, target: &ClusterMap) -> Option<String> {
    let kept_ms = original.map.cleanup(original.topic.id).acknowledged_ms?;
    settings_of_copy(original, target).cleanup.acknowledged_ms.is_none().then(|| {
        format!(
            "the retention of acknowledged messages of {}, {}: it would remove messages that the original keeps",
            original.name,
            Period(kept_ms)
        )
    })
}

/// Describes the resources whose owners weren't restored, with one line for each `quorate` command that shows such
/// resources.
pub(super) fn lost_owners(resources: &[OwnedResource]) -> Vec<String> {
    let mut names = BTreeMap::<&str, Vec<String>>::new();
    for OwnedResource { kind, name, .. } in resources {
        let shown = if kind.is_subscription() { name.clone() } else { format!("{} {name}", kind.noun()) };
        names.entry(kind.command()).or_default().push(shown);
    }
    let lines = names.into_iter().map(|(command, names)| {
        let names = listed(&names, &format!("{command}s"));
        format!("the owners of {names}: they lack their grants in this cluster")
    });
    lines.collect()
}

fn listed(names: &[String], kind: &str) -> String {
    let more = names.len().checked_sub(NAMES_MAX).filter(|more| *more > 0);
    names[..names.len().min(NAMES_MAX)].join(", ")
        + &more.map(|more| format!(" and {more} more {kind}")).unwrap_or_default()
}
