//! The part of a log that is in object storage (docs/design/tier.md). The state machine keeps only a pointer to its
//! manifest.
//!
//! ```text
//! offsets   log start        local start      end of the manifest      end
//!              ├── objects only ──┼── objects and log ──┼── log only ──▶
//! ```

pub mod manifest;

use serde::{Deserialize, Serialize};

use self::manifest::ManifestPointer;
use super::PartitionMachine;
use crate::ids::Offset;
use crate::invariant::{Violation, require};

/// The state of a partition's tier.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tier {
    /// The tier's version, which grows with each change. An object is named after the version at its upload, and only
    /// the change from that version can add it to the manifest. So if the present manifest lacks an object of an
    /// earlier version, no later manifest will list it, and the object can be deleted.
    pub version: u64,
    /// The pointer to the present manifest; `None`: there are no objects.
    pub manifest: Option<ManifestPointer>,
    /// Records before this offset are read from the objects.
    pub local_start: Offset,
    /// The bytes that had been appended before `local_start`.
    pub(super) moved_bytes: u64,
    /// The generation of the last rewrite for which the tier was cleaned: no object in the manifest holds a record that
    /// was deleted before that rewrite began.
    pub cleaned_generation: u64,
    /// The number of the last erasure that the tier has completed: no object holds a record that was deleted before
    /// that erasure.
    pub erased: u64,
}

/// A command that changes the [`Tier`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TierStep {
    /// Replace the manifest, if the version is `expected`.
    SetManifest {
        /// The version that the leader has seen.
        expected: u64,
        /// The new manifest. It must cover the retained offsets that the local log no longer has.
        manifest: Option<ManifestPointer>,
    },
    /// Purge the log segments that end at or before this offset, if the manifest covers them.
    Purge(Offset),
    /// Raise the version beyond both its present value and the given one. No object that was uploaded earlier can be
    /// added to the manifest afterwards.
    Fence(u64),
    /// Raise [`Tier::cleaned_generation`] and [`Tier::erased`], if the version is `expected`.
    #[allow(missing_docs, reason = "`Tier` describes the fields")]
    Cleaned { expected: u64, generation: u64, erasure: u64 },
}

impl Tier {
    /// Whether the partition may ever have had objects. A leader raises the version before its first upload.
    pub fn is_used(&self) -> bool {
        self.version > 0
    }

    /// The offset after the last object.
    pub fn end(&self) -> Offset {
        self.manifest.as_ref().map_or(Offset::ZERO, |it| it.offsets.end)
    }
}

impl PartitionMachine {
    /// The state of the tier.
    pub fn tier(&self) -> &Tier {
        &self.parts.tier
    }

    /// The oldest offset that replicas store themselves.
    pub fn local_start(&self) -> Offset {
        self.tier().local_start.max(self.log_start())
    }

    /// Bytes of the batches that replicas store themselves.
    pub fn local_bytes(&self) -> u64 {
        self.bytes().min(self.appended_bytes.saturating_sub(self.tier().moved_bytes))
    }

    /// Whether [`TierStep::Purge`] would free anything.
    pub fn has_to_purge(&self, offset: Offset) -> bool {
        let trimmed = self.log_segments.trimmed_index();
        let last = self.log_segments.last_before(offset).filter(|it| it.end >= self.local_start());
        last.is_some_and(|it| it.end > self.local_start() || Some(it.last_index) > trimmed)
    }

    /// Whether a manifest covers all offsets from the log start up to `end`.
    fn is_covered(&self, manifest: Option<&ManifestPointer>, end: Offset) -> bool {
        let start = self.log_start();
        end <= start || manifest.is_some_and(|it| it.offsets.start <= start && end <= it.offsets.end)
    }

    /// Applies a step to the tier. Returns whether it is accepted.
    pub(super) fn apply_tier_step(&mut self, step: TierStep) -> bool {
        let version = self.tier().version;
        match step {
            TierStep::SetManifest { expected, manifest } => {
                let is_applied = manifest.as_ref().is_none_or(|it| it.offsets.end <= self.stable_offset());
                if expected != version || !is_applied || !self.is_covered(manifest.as_ref(), self.local_start()) {
                    return false;
                }
                self.parts.tier.manifest = manifest;
            }
            TierStep::Purge(offset) => {
                // A new replica couldn't rebuild a stream index, and a running rewrite reads the local log.
                let is_needed = self.partition.topic.is_keyed() || self.rewrites().running.is_some();
                if is_needed || !self.has_to_purge(offset) || !self.is_covered(self.tier().manifest.as_ref(), offset) {
                    return false;
                }
                let Some(last) = self.log_segments.move_to_tier(offset) else { return false };
                self.parts.tier.local_start = last.end;
                self.parts.tier.moved_bytes = last.end_bytes;
                self.parts.rewrites.moved_below = self.parts.rewrites.moved_below.max(last.end);
            }
            TierStep::Fence(past) => self.parts.tier.version = version.max(past.min(u64::MAX / 2)),
            TierStep::Cleaned { expected, .. } if expected != version => return false,
            TierStep::Cleaned { generation, erasure, .. } => {
                let tier = &mut self.parts.tier;
                tier.cleaned_generation = generation.max(tier.cleaned_generation);
                tier.erased = erasure.max(tier.erased);
            }
        }
        self.parts.tier.version += 1;
        true
    }

    pub(super) fn check_tier(&self) -> Result<(), Violation> {
        let is_covered = self.is_covered(self.tier().manifest.as_ref(), self.local_start());
        require("the manifest covers the offsets before the local start", is_covered)
    }
}
