//! Deletes the objects that no manifest will list again.
//!
//! The object `unused` in a partition's directory has the time at which each unused object was first found, so that a
//! new leader continues its grace period. That list is only a hint: without it, the period starts again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_model::partition::tier::TierStep;
use quorate_model::partition::tier::manifest::ObjectName;
use quorate_model::sabotage::{Bug, is_planted};

use super::checking::Listing;
use super::{TierPass, Unfinished};
use crate::features::tier::engine::status::TierBlocker;

impl TierPass<'_> {
    /// Deletes the unused objects without a grace period.
    pub(super) async fn delete_all_unused(&self) -> Result<(), Unfinished> {
        if self.led.cluster.config.is_restored {
            let why =
                format!("node {} deletes no object while it has cluster.accept_older_data", self.led.cluster.node);
            return Err(TierBlocker::Configuration(why).into());
        }
        // A network share that isn't mounted looks like an empty directory, so an erasure would seem complete there.
        self.check_shared().await?;
        self.delete_unused(&self.list().await?, Duration::ZERO).await
    }

    /// Deletes the objects that have been unused for `grace`, and stores since when the others have been unused.
    pub(super) async fn delete_unused(&self, listing: &Listing, grace: Duration) -> Result<(), Unfinished> {
        let store = &self.tier.store;
        let unused = self.unused(listing).await?;
        let Some(now_ms) = self.led.now_ms().or(grace.is_zero().then_some(0)) else { return Ok(()) };
        let file = format!("{}/unused", ObjectName::directory(self.cluster, self.led.group.id()));
        let stored = if listing.contains_key(&file) { store.get(&file).await? } else { None };
        let known: BTreeMap<&str, u64> =
            stored.as_ref().and_then(|it| serde_json::from_slice(it).ok()).unwrap_or_default();
        let since = unused.into_iter().map(|name| (name, known.get(name).map_or(now_ms, |ms| now_ms.min(*ms))));
        let (due, waiting): (BTreeMap<_, _>, _) =
            since.partition(|(_, ms)| Duration::from_millis(now_ms - ms) >= grace);
        if !waiting.is_empty() && waiting != known {
            // A failure to write the hint is ignored: a full store refuses it, and only the deletions free space.
            _ = store.put(&file, serde_json::json!(waiting).to_string().into()).await;
        }
        let hints = listing.keys().filter(|name| name.starts_with(&file) && (waiting.is_empty() || **name != file));
        let names = Vec::from_iter(due.into_keys().chain(hints.map(String::as_str)));
        Ok(store.delete_all(&names).await?)
    }

    /// The listed objects that the present manifest doesn't name, and that no later manifest can name.
    async fn unused<'a>(&self, listing: &'a Listing) -> Result<Vec<&'a str>, Unfinished> {
        let newest = listing.keys().filter_map(|name| ObjectName::version_in(name)).max();
        let is_sabotaged = is_planted(Bug::TierKeepsOrphans) || is_planted(Bug::TierDeletesLaterVersions);
        if let Some(newest) = newest.filter(|newest| *newest >= self.state().version && !is_sabotaged) {
            // An object has a version that isn't committed: its upload was given up, or a restore has lost later
            // versions. The step `Fence` raises the tier's version beyond the object's, so that no later manifest can
            // name the object. A deposed leader can't commit that step, and fails here.
            self.propose(TierStep::Fence(newest)).await?;
        }
        let state = self.state();
        let (version, manifest) = self.manifest().await?;
        if state.version != version {
            return Err(self.interrupted());
        }
        let used = manifest.objects.iter().map(|it| it.name).chain(state.manifest.map(|it| it.name));
        let used: BTreeSet<String> = used.map(|name| name.to_string()).collect();
        let is_past = |of: u64| of < version || is_planted(Bug::TierDeletesLaterVersions);
        let names = listing.keys().map(String::as_str);
        Ok(names.filter(|name| !used.contains(*name) && ObjectName::version_in(name).is_some_and(is_past)).collect())
    }
}
