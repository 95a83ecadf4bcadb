//! Turns the collected delivery outcomes into settlements for the caller to propose. The answers to acks and nacks are
//! released once their settlement is committed.

use super::pending::{Answer, OnCommit, Pending};
use super::{Dispatcher, WaiterId};
use crate::partition::subscription::Settlement;
use crate::partition::trace::Notes;

impl Dispatcher {
    /// Takes the next settlement to propose; `None` while another is uncommitted. Skipped messages wait for the next
    /// urgent change, unless `all` is set.
    pub fn settlement(&mut self, all: bool) -> Option<Settlement> {
        if self.proposed.is_some() || self.pending.is_empty() || !(all || self.pending.urgent) {
            return None;
        }
        let Pending { settled, retries, dead, acknowledged, expired, on_commit, observed, cancelled, .. } =
            std::mem::take(&mut self.pending);
        assert_eq!(on_commit.dead_letters, dead.len(), "every dead letter counts towards the limit");
        assert_eq!(on_commit.scheduled.len(), retries.len(), "every retry is scheduled once it is committed");
        self.proposed = Some(on_commit);
        self.observed = observed;
        self.cancellations = cancelled;
        let subscription = self.subscription;
        let generation = self.generation;
        Some(Settlement { subscription, generation, settled, retries, dead, acknowledged, expired })
    }

    /// Takes the delivery times and outcomes for message traces that belong to the last [`Dispatcher::settlement`].
    /// `now_ms` is the time of its proposal.
    pub fn notes(&mut self, now_ms: u64) -> Notes {
        Notes::new(now_ms, std::mem::take(&mut self.observed))
    }

    /// Reports that the proposed settlement is committed.
    pub fn confirmed(&mut self) {
        let Some(OnCommit { scheduled, freed, answers, .. }) = self.proposed.take() else { return };
        for position in scheduled {
            self.retry_committed(position);
        }
        for (key, position) in freed {
            self.key_queues.settled(key, position);
            self.release_key(key);
        }
        self.answers.extend(answers);
    }

    /// Takes the answers that are ready to be sent.
    pub fn answers(&mut self) -> Vec<Answer> {
        std::mem::take(&mut self.answers)
    }

    /// Whether any changes await a proposal, urgent or not.
    pub fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Whether the next settlement may unblock an ordering key for which a message waits.
    pub fn has_pending_keys(&self) -> bool {
        self.rules.ordered && !self.pending.on_commit.freed.is_empty() && self.key_queues.blocked() > 0
    }

    /// Consumes the dispatcher, and returns the requests that were still waiting for a commit.
    pub fn unanswered(self) -> impl Iterator<Item = WaiterId> {
        let proposed = self.proposed.into_iter().flat_map(|on_commit| on_commit.answers);
        proposed.chain(self.pending.on_commit.answers).map(|answer| answer.waiter)
    }
}
