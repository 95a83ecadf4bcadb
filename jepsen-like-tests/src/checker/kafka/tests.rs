use super::{offsets, transactions};
use crate::checker::script::Script;
use crate::history::{KafkaAction, Phase, Seen};

/// Records of partition 0, whose values are their offsets.
fn records(offsets: &[u64]) -> Vec<Seen> {
    offsets.iter().map(|offset| Seen { partition: 0, offset: *offset, message: offset.to_string() }).collect()
}

fn after_transaction(phase: Phase, last_read: &[u64]) -> Script {
    let transaction = KafkaAction::Transaction { id: "t".to_owned(), number: 1, records: records(&[0, 1]) };
    let read = KafkaAction::ReadCommitted { is_final: true, seen: records(last_read) };
    Script::new().ended("t", transaction.into(), phase).remark(read.into())
}

#[test]
fn aborted_torn_lost_and_reordered_transactions_are_violations() {
    for (phase, last_read, is_right) in [
        (Phase::Ok, &[0, 1][..], true),
        (Phase::Unknown, &[0, 1], true),
        (Phase::Unknown, &[], true),
        (Phase::Fail, &[], true),
        (Phase::Fail, &[0, 1], false),
        (Phase::Unknown, &[0], false),
        (Phase::Ok, &[], false),
        (Phase::Ok, &[0, 1, 2], false),
        (Phase::Ok, &[0, 1, 1], false),
        (Phase::Ok, &[1, 0], false),
    ] {
        let evidence = transactions(&after_transaction(phase, last_read).history());
        assert_eq!(evidence.is_empty(), is_right, "{phase:?} {last_read:?}: {evidence:?}");
    }
}

#[test]
fn skipped_records_lost_offsets_and_hanging_transactions_are_violations() {
    let tail = |seen| KafkaAction::ReadCommitted { is_final: false, seen: records(seen) };
    let offset = |offset| KafkaAction::TransactionOffset { id: "t".to_owned(), last: 1, offset };
    let hanging = KafkaAction::Hanging { partition: 0, offset: 2 };
    for (action, violations) in [(tail(&[0]), 0), (tail(&[1]), 1), (offset(1), 0), (offset(-1), 1), (hanging, 1)] {
        let history = after_transaction(Phase::Unknown, &[0, 1]).remark(action.clone().into()).history();
        assert_eq!(transactions(&history).len(), violations, "{action:?}");
    }
}

#[test]
fn fenced_refused_and_overwritten_offsets_are_violations() {
    let commit = |generation, note: &str| KafkaAction::CommitOffset { generation, partition: 0, note: note.to_owned() };
    for (generation, phase, fetched, is_right) in [
        (2, Phase::Ok, "b", true),
        (2, Phase::Unknown, "a", true),
        (2, Phase::Unknown, "b", true),
        (1, Phase::Fail, "a", true),
        (2, Phase::Ok, "a", false),
        (2, Phase::Fail, "b", false),
        (2, Phase::Fail, "", false),
        (1, Phase::Ok, "a", false),
        (1, Phase::Unknown, "b", false),
    ] {
        let script = Script::new()
            .ended("c1", commit(1, "a").into(), Phase::Ok)
            .remark(KafkaAction::Joined { generation: 2 }.into())
            .ended("c2", commit(generation, "b").into(), phase)
            .ended("c3", KafkaAction::FetchOffset { partition: 0, note: fetched.to_owned() }.into(), Phase::Ok);
        assert_eq!(offsets(&script.history()).is_empty(), is_right, "{generation} {phase:?} {fetched:?}");
    }
}

#[test]
fn a_commit_that_takes_effect_after_its_generation_is_a_violation() {
    let commit = |note: &str| KafkaAction::CommitOffset { generation: 1, partition: 0, note: note.to_owned() };
    for (fetched, violations) in [("b", 0), ("a", 1)] {
        let mut history = Script::new()
            .ended("c1", commit("a").into(), Phase::Ok)
            .ended("c1", commit("b").into(), Phase::Ok)
            .remark(KafkaAction::Joined { generation: 2 }.into())
            .ended("c2", KafkaAction::FetchOffset { partition: 0, note: fetched.to_owned() }.into(), Phase::Ok)
            .history();
        // The second commit is confirmed last.
        history.events[3..].rotate_left(1);
        assert_eq!(offsets(&history).len(), violations, "{fetched}");
    }
}
