//! Compares a partition's directory in the store with its manifest. Reports missing and changed objects, and mends
//! those that can be written again.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_model::partition::tier::manifest::{Manifest, Object, ObjectName};
use quorate_model::{Offset, PartitionMachine};
use tokio::time::Instant;
use tracing::error;

use super::{TierPass, Unfinished};
use crate::delivery::owed::Scans;
use crate::features::tier::engine::Fault;
use crate::features::tier::engine::status::TierBlocker;
use crate::platform::error::ApiError;
use crate::platform::settings::StoredObject;

/// Before uploaded messages are purged from the local log, their objects are read back from the store. If that check
/// has to be repeated, an object that was found intact within this time isn't read again.
const READ_BACK_VALIDITY: Duration = Duration::from_secs(3_600);

/// The most damaged objects that a status names, and the most that one check reads.
const DAMAGED_MAX: usize = 10;
/// The time between two checks while an object is damaged or suspect. It is multiplied by the number of checks in a row
/// that have found damage, up to the factor below.
const RECHECK_PAUSE: Duration = Duration::from_secs(5);
const RECHECK_FACTOR_MAX: u32 = 120;
/// The longest time between two checks, whatever the grace period.
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(3_600);

/// The results of a leader's earlier checks.
#[derive(Default)]
pub(super) struct Checks {
    /// The objects that the check before a purge had found intact when the store failed, each with the time of its
    /// read. The next attempt skips them.
    read_back: BTreeMap<ObjectName, Instant>,
    last: Option<Instant>,
    /// The checks in a row that have found damage.
    rechecks: u32,
    /// The tier's version at the last check, and the newest modification time that the store listed then. An older
    /// object with a later modification time was changed by somebody else.
    seen: Option<(u64, u64)>,
    /// The damaged objects, each with its description for the status.
    pub(super) damaged: BTreeMap<ObjectName, String>,
}

pub(super) type Listing = BTreeMap<String, StoredObject>;

impl TierPass<'_> {
    /// Looks for damaged objects, if the pause since the last check is over. Then repairs them, or deletes unused
    /// objects if there is no damage.
    pub(super) async fn check_if_due(&self, checks: &mut Checks) -> Result<(), Unfinished> {
        let state = self.state();
        let grace = self.tier.limits.grace;
        let group = self.led.group.id();
        let is_urgent = !checks.damaged.is_empty() || self.tier.suspects().contains_key(&group);
        let pause = (grace / 2).min(if is_urgent {
            RECHECK_PAUSE * checks.rechecks.clamp(1, RECHECK_FACTOR_MAX)
        } else {
            CHECK_PAUSE_MAX
        });
        if !state.is_used() || checks.last.is_some_and(|last| last.elapsed() < pause) {
            return Ok(());
        }
        let listing = self.list().await?;
        let mut manifest = Manifest::default();
        let mut damaged = BTreeMap::new();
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
            // The barrier fails if this node no longer leads. A later leader may have replaced and deleted the objects
            // that seem damaged.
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
        checks.last = Some(Instant::now());
        checks.damaged = damaged;

        if !checks.damaged.is_empty() {
            checks.rechecks += 1;
            // No unused object is deleted now, because it may have the only intact records of a damaged object.
            return self.repair(checks, is_manifest_damaged).await;
        }
        checks.rechecks = 0;
        // A node that was restored from older data deletes nothing. The objects that seem unused may hold the newer
        // messages that it has lost.
        if self.led.cluster.config.is_restored { Ok(()) } else { self.delete_unused(&listing, grace).await }
    }

    pub(super) async fn list(&self) -> Result<Listing, ApiError> {
        let listed = self.tier.store.list(&ObjectName::directory(self.cluster, self.led.group.id())).await?;
        Ok(listed.into_iter().map(|object| (object.name.clone(), object)).collect())
    }

    /// Finds the damaged objects. Compares the size of every object with the manifest. Also reads the objects that are
    /// suspect, damaged or modified since the last check, and sometimes one at random.
    async fn damaged_objects(
        &self,
        manifest: &Manifest,
        listing: &Listing,
        checks: &Checks,
        is_urgent: bool,
    ) -> Result<BTreeMap<ObjectName, String>, Unfinished> {
        let objects = manifest.objects_from(self.log_start());
        let suspect = self.tier.suspects().get(&self.led.group.id()).copied();
        let sample = checks.last.filter(|_| !is_urgent).and_then(|last| self.sample(objects, last.elapsed()));
        let modified_ms = |name: ObjectName| listing.get(&name.to_string()).map_or(0, |it| it.modified_ms);
        // Every object is written before its manifest, so a leader's first check takes an object with a later time as
        // modified.
        let of_manifest = || (u64::MAX, self.state().manifest.map_or(0, |it| modified_ms(it.name)));
        let (seen_version, seen_ms) = checks.seen.unwrap_or_else(of_manifest);
        let mut damaged = BTreeMap::new();
        let mut modified_reads = 0..DAMAGED_MAX;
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
            let first = object.offsets.start;
            let last = object.offsets.end.get() - 1;
            damaged.extend(fault.map(|fault| (name, format!("{fault}; it holds offsets {first} to {last}"))));
            if damaged.len() == DAMAGED_MAX {
                break;
            }
        }
        self.tier.suspects().retain(|_, name| Some(*name) != suspect);
        Ok(damaged)
    }

    /// Chooses an object at random, if the node's budget allows reading it. `pause` has passed since the last check.
    fn sample(&self, objects: &[Object], pause: Duration) -> Option<ObjectName> {
        let object = fastrand::choice(objects)?;
        let mut budget = self.node.check_budget.lock();
        let chance = budget.chance(object.index.end, self.node.workers.load(Ordering::Relaxed), pause);
        let is_read = fastrand::f64() < chance && budget.spend(object.index.end, Instant::now());
        if is_read {
            self.led.cluster.metrics.tier.checked_bytes.inc_by(object.index.end);
        }
        is_read.then_some(object.name)
    }

    /// Mends the damage where that loses no message. If all messages that are only in the tier are deleted, the
    /// manifest is dropped. Otherwise a damaged object is written again if the local log has all its readable messages,
    /// and a damaged manifest is written again from the leader's memory.
    async fn repair(&self, checks: &Checks, is_manifest_damaged: bool) -> Result<(), Unfinished> {
        let led = &self.led;
        let local_start = self.led.look(PartitionMachine::local_start);
        if led.look(|it| it.deleted().first_kept(it.log_start())) >= local_start {
            if self.log_start() < local_start {
                // The removed messages are all deleted, so the count needs no cached verdicts.
                let scans = Scans::new(tokio::runtime::Handle::current());
                Box::pin(scans.trim_and_count(led, local_start)).await.map_err(Unfinished::Interrupted)?;
            }
            return self.commit(self.state().version, Manifest::default()).await;
        }
        let (version, old) = self.manifest().await?;
        let mut manifest = Manifest::clone(&old);
        for object in old.objects.iter().filter(|it| checks.damaged.contains_key(&it.name)) {
            if led.group.first_kept(object.offsets.start.max(self.log_start())) >= local_start.min(object.offsets.end) {
                self.write_object(version, object.offsets.clone(), u64::MAX, &mut manifest).await?;
            }
        }
        if is_manifest_damaged || manifest != *old { self.commit(version, manifest).await } else { Ok(()) }
    }

    /// Fails unless the objects whose messages are still in the local log are intact, so that a purge loses nothing.
    /// Reads the objects that begin before `unread_end`, which may have been uploaded days ago. For later objects it
    /// only compares the sizes: they were just read back, or aren't about to be purged.
    pub(super) async fn check_unpurged(&self, checks: &mut Checks, unread_end: Offset) -> Result<(), Unfinished> {
        let (_, manifest) = self.manifest().await?;
        let listing = self.list().await?;
        let objects = manifest.objects_from(self.state().local_start.max(self.log_start())).iter();
        let mut sizes = objects
            .clone()
            .map(|it| (it.name, it.index.end))
            .chain(self.state().manifest.map(|it| (it.name, it.extent.end)));
        let is_damaged = |(name, bytes): &(_, u64)| {
            checks.damaged.contains_key(name) || listed_fault(&listing, *name, *bytes).is_some()
        };
        let damaged = match sizes.find(is_damaged) {
            Some((name, _)) => Some(name),
            None => {
                let unread = Vec::from_iter(objects.take_while(|it| it.offsets.start < unread_end));
                self.first_changed(&unread, &mut checks.read_back).await?
            }
        };
        let Some(name) = damaged else { return Ok(()) };
        self.tier.suspects().insert(name.group, name);
        Err(TierBlocker::Store(format!("object {name} is damaged, so its messages stay on the nodes")).into())
    }

    /// Reads some objects and their manifest, and returns the first that is damaged. After a failure of the store,
    /// `read_back` has the objects that the next call needn't read again.
    async fn first_changed(
        &self,
        objects: &[&Object],
        read_back: &mut BTreeMap<ObjectName, Instant>,
    ) -> Result<Option<ObjectName>, Unfinished> {
        read_back.retain(|_, at| at.elapsed() < READ_BACK_VALIDITY);
        for object in objects {
            if read_back.contains_key(&object.name) {
                continue;
            }
            let _turn = self.node.objects_in_memory.acquire().await;
            if let Err(fault) = self.tier.verify(object, |_| Ok(())).await {
                return damage(fault).map(|_| Some(object.name));
            }
            read_back.insert(object.name, Instant::now());
        }
        read_back.clear();
        let Some(pointer) = self.state().manifest.filter(|_| !objects.is_empty()) else { return Ok(None) };
        self.tier.read_manifest(&pointer).await.err().map(|fault| damage(fault).map(|_| pointer.name)).transpose()
    }
}

/// The fault of an object that the store's listing lacks, or lists with another size than `bytes`.
fn listed_fault(listing: &Listing, name: ObjectName, bytes: u64) -> Option<Fault> {
    match listing.get(&name.to_string()) {
        None => Some(Fault::Missing(name)),
        Some(listed) => (listed.bytes != bytes).then_some(Fault::Changed(name)),
    }
}

/// Returns the fault if it shows that the object is damaged. Turns a fault of the store, or of this node's
/// configuration, into a blocker.
fn damage(fault: Fault) -> Result<Fault, Unfinished> {
    match fault {
        Fault::Missing(_) | Fault::Changed(_) => Ok(fault),
        Fault::Unavailable(why) => Err(TierBlocker::Store(why).into()),
        Fault::Unreadable(why) => Err(TierBlocker::Configuration(why).into()),
    }
}
