//! Begins rewrites, and decides when their copying may start. A rewrite removes messages from the middle of a log: it
//! copies the others to a new log, and drops the old one.

use std::time::Duration;

use futures::future::join_all;
use quorate_consensus::DiskSpace;
use quorate_model::limits::DELETED_RANGES_MAX;
use quorate_model::meta::cleanup::CompactionRules;
use quorate_model::partition::rewrite::{CleanupStep, Purpose, Requests, Rewrite};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{NodeId, Offset, PartitionMachine};
use tokio::time::Instant;
use tracing::{debug, info};

use super::leftovers::SearchResult;
use super::rewrite_plan::{LogFacts, RewritePlan, plan_rewrite};
use super::{LedPartition, RewriteState, Rewriter};
use crate::features::retention::engine::Blocker;
use crate::platform::error::ApiError;
use crate::routing::status::status_of;

/// For how long an erasure waits until the partition has sent the outbox entries that are older than the erasure.
const OUTBOX_WAIT_MS: u64 = 5_000;
/// An importer's replacement of the log is aborted after this time without new copies. The second limit applies while
/// an erasure waits for the replacement.
const REPLACEMENT_IDLE_MAX: Duration = Duration::from_secs(20 * 60);
const REPLACEMENT_IDLE_IN_ERASURE_MAX: Duration = Duration::from_secs(60);

impl Rewriter {
    /// Takes the next step of a partition's rewrite. Returns the reason why the rewrite waits, if it does.
    pub(crate) async fn advance(
        &self,
        led: &LedPartition<'_>,
        state: &mut RewriteState,
    ) -> Result<Option<Blocker>, ApiError> {
        let requests = led.map.rewrite_requests(led.id.topic, led.group.id());
        led.drop_error_texts().await?;
        if led.has_to_track_staged() {
            led.propose(CleanupStep::TrackStaged).await?;
        }
        if led.running().is_none() {
            led.begin_if_due(requests, state).await?;
        }
        let Some(rewrite) = led.running() else { return Ok(None) };
        if led.look(PartitionMachine::is_being_replaced) {
            return led.watch_replacement(&rewrite, requests, state).await;
        }

        let is_copying = self.ready.lock().front().is_some_and(|it| it.id() == led.group.id());
        let abort = CleanupStep::Abort { generation: rewrite.generation, has_failed: false };

        if rewrite.purpose.compacts && !led.map.cleanup(led.id.topic).compacts {
            return led.propose(abort).await.map(|()| None);
        }
        if is_copying {
            return Ok(None);
        }
        if rewrite.purpose.compacts
            && let Some(blocker) = led.compaction_blocker(&rewrite, &self.dispatch).await?
        {
            // The worker must not choose the survivors while the compaction is made partial.
            let may_limit = !self.ready.lock().iter().any(|it| it.id() == led.group.id());
            if !led.end_wait(&rewrite, &blocker, may_limit, &self.dispatch, state).await? {
                return Ok(Some(blocker));
            }
        }

        let lacks_bytes = self.cluster.cleanup.update(led.group.id(), |work| work.lacks_bytes);
        let blocker =
            if led.group.progress().borrow().stable < rewrite.end && !is_planted(Bug::RewriteIgnoresOpenTransaction) {
                Some(Blocker::Transaction)
            } else if led.group.is_changing() {
                // A replica is being added. The end of the rewrite would purge the old log while that replica still
                // receives it.
                Some(Blocker::Replica)
            } else if led.purgeable_until_ms() < rewrite.purpose.time_ms {
                Some(Blocker::Deduplication)
            } else if led.look(PartitionMachine::rewrite_awaiting_tier).is_some() {
                Some(Blocker::Tier)
            } else if self.bytes_per_second == 0 {
                Some(Blocker::Paused)
            } else if let Some(bytes) = lacks_bytes {
                led.node_without_space(bytes).await.map(|node| Blocker::Disk(bytes, node))
            } else {
                None
            };
        Ok(blocker.or_else(|| self.enqueue(led.group)))
    }
}

impl LedPartition<'_> {
    pub(crate) fn running(&self) -> Option<Rewrite> {
        self.look(|machine| machine.rewrites().running.clone())
    }

    pub(super) fn rules(&self) -> CompactionRules {
        self.map.kafka_settings(self.id.topic).compaction_rules()
    }

    /// Whether the partition has used its outbox, but doesn't track yet which log entries have outbox entries. Without
    /// that, every erasure needs a rewrite.
    pub(super) fn has_to_track_staged(&self) -> bool {
        self.look(|it| !it.tracks_staged() && !it.outgoing().is_unused() && !it.is_importing())
    }

    /// Aborts a replacement of the log if its importer has stopped sending copies, or if a disk has no space left.
    async fn watch_replacement(
        &self,
        rewrite: &Rewrite,
        requests: Requests,
        state: &mut RewriteState,
    ) -> Result<Option<Blocker>, ApiError> {
        let progress = (rewrite.generation, rewrite.cursor);
        let known = state.replaced.filter(|(known, _)| *known == progress);
        let (_, since) = *state.replaced.insert(known.unwrap_or((progress, Instant::now())));
        let erases = self.look(|machine| requests.erasure > machine.rewrites().fulfilled.erasure);
        let is_idle = since.elapsed() >= if erases { REPLACEMENT_IDLE_IN_ERASURE_MAX } else { REPLACEMENT_IDLE_MAX };
        if is_idle || !self.look(PartitionMachine::is_importing) || self.node_without_space(1).await.is_some() {
            self.propose(CleanupStep::Abort { generation: rewrite.generation, has_failed: false }).await?;
            return Ok(None);
        }
        Ok(Some(Blocker::Import))
    }

    /// Whether the erasure is new, and the outbox still has an entry from before it. The entry is probably about to be
    /// confirmed, and a rewrite that began now would keep it in its checkpoint.
    fn awaits_outbox(&self) -> bool {
        let requested_ms = self.map.erasure().time_ms;
        self.cluster.env.wall_clock_ms().abs_diff(requested_ms) < OUTBOX_WAIT_MS
            && self.look(|it| it.outgoing().staged().next().is_some_and(|(_, entry)| entry.time_ms <= requested_ms))
    }

    /// Whether the partition tracks so many deleted ranges that a rewrite should free them. A mirror's copy gets freed
    /// ranges again from its source, so it rewrites only if it stores many deleted messages.
    pub(super) fn needs_ranges(&self, machine: &PartitionMachine) -> bool {
        let has_enough = || self.group.progress().borrow().deleted_and_stored >= DELETED_RANGES_MAX as u64 / 4;
        machine.has_ranges_to_free() && !self.is_partial_copy() && (!machine.is_importing() || has_enough())
    }

    /// Begins a rewrite if the log or an operator's request needs one. Otherwise marks the requests as fulfilled.
    async fn begin_if_due(&self, requests: Requests, state: &mut RewriteState) -> Result<(), ApiError> {
        let fulfilled = self.look(|machine| machine.rewrites().fulfilled);
        let erases = requests.erasure > fulfilled.erasure;
        let is_asked = requests.compaction > fulfilled.compaction;
        if self.topic.name.is_of_system() {
            return if erases { self.propose(CleanupStep::Skip(requests)).await } else { Ok(()) };
        }
        if self.look(|machine| machine.has_given_up(requests)) {
            return Ok(());
        }

        if erases || is_asked {
            // A request covers every deletion that was acknowledged before it, so this leader must have applied them
            // all.
            self.read_barrier().await?;
        }
        if erases && self.awaits_outbox() {
            return Ok(());
        }
        let has_staged =
            erases && self.look(PartitionMachine::may_store_staged) && !is_planted(Bug::ErasureSkipsStaged);
        if has_staged && !self.look(PartitionMachine::tracks_staged) {
            // From now on, the partition tracks which log entries hold outbox entries or half messages. The next
            // erasure then needs no rewrite for them, unless the partition has stored further ones.
            self.propose(CleanupStep::TrackStaged).await?;
        }

        let rules = self.rules();
        let now_ms = self.now_ms();
        let log = self.log_facts(&rules, now_ms, has_staged).await;
        let mut plan = plan_rewrite(requests, fulfilled, log, state.skips_compaction);

        // A leftover of a removed message is a further reason for a rewrite, but finding one takes a long search.
        if erases && !plan.needs_rewrite {
            match self.search_leftovers(requests.erasure, state).await? {
                SearchResult::Unfinished => return Ok(()),
                SearchResult::Found => plan.needs_rewrite = true,
                SearchResult::NoneFor(erasure) => plan.requests.erasure = erasure,
            }
        }

        self.propose_plan(plan, fulfilled, &rules, now_ms).await?;
        state.skips_compaction = false;
        Ok(())
    }

    async fn log_facts(&self, rules: &CompactionRules, now_ms: Option<u64>, has_staged: bool) -> LogFacts {
        let may_compact = self.map.cleanup(self.id.topic).compacts && !self.is_partial_copy();
        let has_compact_policy = self.map.kafka_settings(self.id.topic).is_compacted();
        let oldest_ms = if may_compact { self.oldest_uncompacted_ms().await } else { None };

        let log = self.look(|machine| {
            let has_expired = now_ms.is_some_and(|now| machine.has_expired_tombstones(rules, now));
            LogFacts {
                can_compact: may_compact && (machine.uncompacted_bytes() > 0 || has_expired),
                is_compaction_due: may_compact && machine.is_compaction_due(rules, oldest_ms, now_ms),
                has_uncompacted: has_compact_policy && machine.uncompacted_bytes() > 0,
                has_deleted: machine.may_store_deleted() || self.group.aborted_count() > 0,
                needs_ranges: self.needs_ranges(machine),
                ..LogFacts::default()
            }
        });
        LogFacts { has_staged, ..log }
    }

    /// Begins the planned rewrite. If none is needed, records that the plan's new requests are fulfilled without one.
    async fn propose_plan(
        &self,
        plan: RewritePlan,
        fulfilled: Requests,
        rules: &CompactionRules,
        now_ms: Option<u64>,
    ) -> Result<(), ApiError> {
        let RewritePlan { needs_rewrite, compacts, requests } = plan;
        if needs_rewrite {
            let expired = now_ms.map(|now| self.look(|machine| machine.tombstones_expire_before(rules, now)));
            let tombstones_before =
                if is_planted(Bug::TombstoneGoesAtOnce) { Some(Offset::new(u64::MAX)) } else { expired };
            let time_ms = self.cluster.env.wall_clock_ms();
            let purpose =
                Purpose { time_ms, compacts, tombstones_before: tombstones_before.unwrap_or_default(), requests };
            self.propose(CleanupStep::Begin(purpose)).await?;
            debug!(partition = self.label(), ?purpose, "a rewrite begins");
        } else if requests.is_beyond(fulfilled) {
            self.propose(CleanupStep::Skip(requests)).await?;
        }
        if requests.erasure_without_compaction > 0 {
            info!(partition = self.label(), "the erasure leaves replaced messages, because compaction has to wait");
        }
        Ok(())
    }

    /// Checks whether the leader and a majority of the replicas have the space for `bytes`. If not, returns a node that
    /// lacks it. A rewrite may use half of a disk's reserve, so that a full node can recover. Below level 7, a follower
    /// may run 0.5.0, which takes no copies below its reserve.
    pub(crate) async fn node_without_space(&self, bytes: u64) -> Option<NodeId> {
        let members = self.group.members();
        let own = self.cluster.env.disk_space(&self.cluster.config.data_dir);
        // A status has no reserve, so assume that the other nodes are configured like this one.
        let max_reserve = own.and_then(|space| space.max_reserve);
        let lacks = members.iter().map(async |replica| {
            let is_leader = replica.node == self.cluster.node;
            let space = match is_leader {
                true => own?,
                false => status_of(self.cluster, replica.node).await.map(|it| DiskSpace {
                    total: it.disk_bytes,
                    free: it.disk_free_bytes,
                    max_reserve,
                })?,
            };
            let may_use_reserve = is_leader || self.map.writable_level() >= 7;
            let reserve = if may_use_reserve { space.reserve() / 2 } else { space.reserve() };
            (space.total > 0 && space.free.saturating_sub(reserve) < bytes).then_some(replica.node)
        });
        let lacking: Vec<NodeId> = join_all(lacks.collect::<Vec<_>>()).await.into_iter().flatten().collect();
        let blocks = lacking.contains(&self.cluster.node) || 2 * lacking.len() >= members.len();
        lacking.first().copied().filter(|_| blocks)
    }
}
