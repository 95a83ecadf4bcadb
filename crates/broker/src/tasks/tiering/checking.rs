//! Compares a partition's directory with its manifest: deletes unused objects, and reports missing and changed ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_model::partition::tier::TierStep;
use quorate_model::partition::tier::manifest::{Manifest, ObjectName};
use quorate_model::sabotage::{Bug, is_planted};
use tokio::time::Instant;
use tracing::error;

use super::{Pass, Stop};
use crate::error::ApiError;
use crate::routing::tier_status::TierBlocker;
use crate::settings::StoredObject;
use crate::tier::Fault;

/// The most damaged objects that a status names, and the most that one check reads.
const DAMAGED_MAX: usize = 10;
/// The time between two checks while an object is damaged or suspect.
const RECHECK_PAUSE: Duration = Duration::from_secs(5);
/// The longest time between two checks, whatever the grace period.
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(3_600);

/// The results of a leader's earlier checks.
#[derive(Default)]
pub(super) struct Checks {
    last: Option<Instant>,
    /// The unused objects, and when each was first found so.
    unused: BTreeMap<String, Instant>,
    /// The tier's version and the newest modification time at the last check.
    seen: Option<(u64, u64)>,
    damaged: BTreeMap<ObjectName, String>,
}

type Listing = BTreeMap<String, StoredObject>;

impl Pass<'_> {
    pub(super) async fn check_if_due(&self, checks: &mut Checks) -> Result<(), Stop> {
        let (state, grace, group) = (self.state(), self.tier.limits.grace, self.led.group.id());
        let is_urgent = !checks.damaged.is_empty() || self.tier.suspects().contains_key(&group);
        let pause = (grace / 2).min(if is_urgent { RECHECK_PAUSE } else { CHECK_PAUSE_MAX });
        if !state.is_used() || checks.last.is_some_and(|last| last.elapsed() < pause) {
            return Ok(());
        }
        let listing = self.list().await?;
        let (mut manifest, mut damaged) = (Manifest::default(), BTreeMap::new());
        if let Some(pointer) = &state.manifest {
            match self.tier.read_manifest(pointer).await {
                Ok(read) => manifest = read,
                Err(fault) => {
                    let fault =
                        listed_fault(&listing, pointer.name, pointer.extent.end).map_or_else(|| damage(fault), Ok)?;
                    damaged.insert(pointer.name, format!("{fault}; it is the manifest of all objects"));
                }
            }
        }
        let is_manifest_damaged = !damaged.is_empty();
        if !is_manifest_damaged {
            damaged = self.damaged_objects(&manifest, &listing, checks, is_urgent).await?;
        }
        if !damaged.is_empty() {
            // A later leader may have replaced and deleted them.
            self.led.read_barrier().await?;
        }
        if self.state().version != state.version {
            return Err(self.interrupted());
        }
        for (_, why) in damaged.iter().filter(|(name, _)| !checks.damaged.contains_key(name)) {
            error!(partition = self.led.label(), why, "the tier is damaged");
        }
        self.led.cluster.cleanup.tiers.set_damage(group, damaged.values().cloned().collect());
        checks.seen = Some((state.version, listing.values().map(|it| it.modified_ms).max().unwrap_or(0)));
        (checks.last, checks.damaged) = (Some(Instant::now()), damaged);
        if is_manifest_damaged {
            // The leader may still have it in memory.
            let (version, known) = self.manifest().await?;
            return self.commit(version, Manifest::clone(&known)).await;
        }
        // An unused object may have the records of a damaged one, or belong to the history that a restore has lost.
        if checks.damaged.is_empty() && !self.led.cluster.is_restored {
            self.delete_unused(&listing, checks, grace).await?;
        }
        Ok(())
    }

    async fn list(&self) -> Result<Listing, ApiError> {
        let listed = self.tier.store.list(&ObjectName::directory(self.cluster, self.led.group.id())).await?;
        Ok(listed.into_iter().map(|object| (object.name.clone(), object)).collect())
    }

    /// Compares the sizes of all objects. Reads those that are suspect or were modified, and one at random.
    async fn damaged_objects(
        &self,
        manifest: &Manifest,
        listing: &Listing,
        checks: &Checks,
        is_urgent: bool,
    ) -> Result<BTreeMap<ObjectName, String>, Stop> {
        let (objects, suspect) =
            (manifest.objects_from(self.log_start()), self.tier.suspects().get(&self.led.group.id()).copied());
        let sample = fastrand::choice(objects).filter(|_| checks.last.is_some() && !is_urgent).map(|it| it.name);
        let modified_ms = |name: ObjectName| listing.get(&name.to_string()).map_or(0, |it| it.modified_ms);
        // Objects are older than their manifest.
        let of_manifest = || (u64::MAX, self.state().manifest.map_or(0, |it| modified_ms(it.name)));
        let (seen_version, seen_ms) = checks.seen.unwrap_or_else(of_manifest);
        let (mut damaged, mut modified_reads) = (BTreeMap::new(), 0..DAMAGED_MAX);
        for object in objects {
            let name = object.name;
            let is_modified =
                name.version < seen_version && modified_ms(name) > seen_ms && modified_reads.next().is_some();
            let mut fault = listed_fault(listing, name, object.index.end);
            if fault.is_none()
                && (is_modified || checks.damaged.contains_key(&name) || [sample, suspect].contains(&Some(name)))
            {
                let _turn = self.node.objects_in_memory.acquire().await;
                fault = self.tier.verify(object, |_| Ok(())).await.err().map(damage).transpose()?;
            }
            let (first, last) = (object.offsets.start, object.offsets.end.get() - 1);
            damaged.extend(fault.map(|fault| (name, format!("{fault}; it holds offsets {first} to {last}"))));
            if damaged.len() == DAMAGED_MAX {
                break;
            }
        }
        self.tier.suspects().retain(|_, name| Some(*name) != suspect);
        Ok(damaged)
    }

    /// Deletes the unused objects without a grace period.
    pub(super) async fn delete_all_unused(&self, checks: &mut Checks) -> Result<(), Stop> {
        if self.led.cluster.is_restored {
            let why =
                format!("node {} deletes no object while it has cluster.accept_older_data", self.led.cluster.node);
            return Err(TierBlocker::Configuration(why).into());
        }
        // The directory of a share that isn't mounted is empty.
        self.check_shared().await?;
        self.delete_unused(&self.list().await?, checks, Duration::ZERO).await
    }

    async fn delete_unused(&self, listing: &Listing, checks: &mut Checks, grace: Duration) -> Result<(), Stop> {
        let newest = listing.keys().filter_map(|name| ObjectName::version_in(name)).max();
        if newest >= Some(self.state().version)
            && !is_planted(Bug::TierKeepsOrphans)
            && !is_planted(Bug::TierDeletesLaterVersions)
        {
            // An attempt was given up, or a restore has lost later versions. A deposed leader fails here.
            self.propose(TierStep::Fence(newest.unwrap_or(0))).await?;
        }
        let (state, (version, manifest)) = (self.state(), self.manifest().await?);
        if state.version != version {
            return Err(self.interrupted());
        }
        let used = manifest.objects.iter().map(|it| it.name).chain(state.manifest.map(|it| it.name));
        let used: BTreeSet<String> = used.map(|name| name.to_string()).collect();
        let is_past = |of: u64| of < version || is_planted(Bug::TierDeletesLaterVersions);
        let unused =
            listing.keys().filter(|name| !used.contains(*name) && ObjectName::version_in(name).is_some_and(is_past));
        checks.unused =
            unused.map(|name| (name.clone(), checks.unused.get(name).copied().unwrap_or_else(Instant::now))).collect();
        let due = checks.unused.iter().filter(|(_, since)| since.elapsed() >= grace).map(|(name, _)| name.as_str());
        Ok(self.tier.store.delete_all(&Vec::from_iter(due)).await?)
    }
}

/// The damage that the listing shows.
fn listed_fault(listing: &Listing, name: ObjectName, bytes: u64) -> Option<Fault> {
    match listing.get(&name.to_string()) {
        None => Some(Fault::Missing(name)),
        Some(listed) => (listed.bytes != bytes).then_some(Fault::Changed(name)),
    }
}

/// Fails if the fault says nothing about the object.
fn damage(fault: Fault) -> Result<Fault, Stop> {
    match fault {
        Fault::Missing(_) | Fault::Changed(_) => Ok(fault),
        Fault::Unavailable(why) => Err(TierBlocker::Store(why).into()),
        Fault::Unreadable(why) => Err(TierBlocker::Configuration(why).into()),
    }
}
