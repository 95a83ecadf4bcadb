//! Decides whether a partition needs a rewrite, whether that rewrite compacts, and which requests it fulfils.
//!
//! The function here reads no partition. `schedule` collects its inputs, and proposes the result.

use quorate_model::partition::rewrite::Requests;

/// The reasons that a partition's log gives for a rewrite.
#[derive(Clone, Copy, Default)]
pub(super) struct LogFacts {
    /// Whether the partition may compact, and has uncompacted records or expired tombstones.
    pub(super) can_compact: bool,
    /// Whether the topic's settings of compaction ask for a compaction now.
    pub(super) is_compaction_due: bool,
    /// Whether the topic's `cleanup.policy` has `compact`, and the log has uncompacted records. Unlike `can_compact`,
    /// this also holds if compaction was never started for the topic, and in a partial copy.
    pub(super) has_uncompacted: bool,
    /// Whether the stored log may hold deleted messages, or records of aborted Kafka transactions.
    pub(super) has_deleted: bool,
    /// Whether the partition tracks so many deleted ranges that a rewrite should free them.
    pub(super) needs_ranges: bool,
    /// Whether an erasure is requested, and the stored log may hold outbox entries or discarded half messages.
    pub(super) has_staged: bool,
}

/// The result of [`plan_rewrite`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RewritePlan {
    pub(super) needs_rewrite: bool,
    pub(super) compacts: bool,
    /// The requests that are fulfilled once the rewrite has finished, or at once if no rewrite is needed.
    pub(super) requests: Requests,
}

/// Plans the next rewrite of a partition in which none is running.
///
/// `would_compaction_wait` is whether a compaction is known to wait for its lag or for a subscription. An erasure must
/// not wait with it, so the erasure's rewrite then leaves the replaced records, and its requests say so.
pub(super) fn plan_rewrite(
    requests: Requests,
    fulfilled: Requests,
    log: LogFacts,
    would_compaction_wait: bool,
) -> RewritePlan {
    let erases = requests.erasure > fulfilled.erasure;
    let is_asked = requests.compaction > fulfilled.compaction;

    // A rewrite that frees deleted ranges never compacts.
    let is_wanted = log.is_compaction_due || is_asked || erases;
    let is_postponed = log.needs_ranges || (erases && would_compaction_wait);
    let compacts = log.can_compact && is_wanted && !is_postponed;

    let requests = Requests {
        erasure: requests.erasure,
        // A request for a compaction stays open until a rewrite compacts, unless there is nothing to compact.
        compaction: if compacts || !log.can_compact { requests.compaction } else { 0 },
        erasure_without_compaction: if erases && log.has_uncompacted && !compacts { requests.erasure } else { 0 },
    };
    let needs_rewrite = compacts || log.needs_ranges || (erases && log.has_deleted) || log.has_staged;
    RewritePlan { needs_rewrite, compacts, requests }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: Requests = Requests { erasure: 0, compaction: 0, erasure_without_compaction: 0 };
    const ERASURE: Requests = Requests { erasure: 3, ..NONE };
    const COMPACTION: Requests = Requests { compaction: 2, ..NONE };

    fn uncompacted() -> LogFacts {
        LogFacts { can_compact: true, has_uncompacted: true, ..LogFacts::default() }
    }

    #[test]
    fn uncompacted_log_is_compacted_when_that_is_due_or_requested_or_for_an_erasure() {
        let compaction = |requests: Requests| RewritePlan { needs_rewrite: true, compacts: true, requests };
        let due = LogFacts { is_compaction_due: true, ..uncompacted() };

        assert_eq!(plan_rewrite(NONE, NONE, due, true), compaction(NONE));
        assert_eq!(plan_rewrite(COMPACTION, NONE, uncompacted(), true), compaction(COMPACTION));
        assert_eq!(plan_rewrite(ERASURE, NONE, uncompacted(), false), compaction(ERASURE));
        assert!(!plan_rewrite(COMPACTION, COMPACTION, uncompacted(), false).needs_rewrite);
    }

    #[test]
    fn requests_are_fulfilled_without_a_rewrite_if_the_log_has_nothing_to_remove() {
        let requests = ERASURE.with(COMPACTION);

        let plan = plan_rewrite(requests, NONE, LogFacts::default(), false);
        assert_eq!(plan, RewritePlan { needs_rewrite: false, compacts: false, requests });
    }

    #[test]
    fn deleted_messages_cause_a_rewrite_only_for_a_new_erasure() {
        let deleted = LogFacts { has_deleted: true, ..LogFacts::default() };
        let staged = LogFacts { has_staged: true, ..LogFacts::default() };

        assert!(!plan_rewrite(ERASURE, ERASURE, deleted, false).needs_rewrite);
        assert!(plan_rewrite(ERASURE, NONE, deleted, false).needs_rewrite);
        assert!(plan_rewrite(ERASURE, NONE, staged, false).needs_rewrite);
    }

    #[test]
    fn erasure_goes_ahead_without_a_compaction_that_would_wait_and_leaves_its_request_open() {
        let log = LogFacts { has_deleted: true, ..uncompacted() };

        let plan = plan_rewrite(ERASURE.with(COMPACTION), NONE, log, true);
        let requests = Requests { erasure_without_compaction: 3, ..ERASURE };
        assert_eq!(plan, RewritePlan { needs_rewrite: true, compacts: false, requests });
    }

    #[test]
    fn rewrite_that_frees_deleted_ranges_does_not_compact() {
        let log = LogFacts { needs_ranges: true, is_compaction_due: true, ..uncompacted() };

        let plan = plan_rewrite(COMPACTION, NONE, log, false);
        assert_eq!(plan, RewritePlan { needs_rewrite: true, compacts: false, requests: NONE });
    }
}
