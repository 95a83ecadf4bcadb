//! Tests the record of which transaction in a group commit has published which messages.

use quorate_model::PartitionCommand;
use quorate_model::level::command_level;
use quorate_model::partition::commit::{GroupCommit, Lookup, Output, Plan};

use super::{Leader, PRIMARY, THERE, hex, transaction};

#[test]
fn only_transactions_that_acknowledge_record_their_outputs() {
    let mut leader = Leader::new();
    let requests = [transaction(1, None, &[THERE]), transaction(2, Some(0), &[THERE, PRIMARY])];
    let known = Lookup::default();
    let entry = Plan::new(leader.machine(), known, &requests.each_ref(), 1).finish(9).unwrap().0.unwrap();
    let outputs = [Output { batch: Some(0), position: 1, count: 1 }, Output { batch: None, position: 0, count: 1 }];
    assert_eq!(entry.outputs, [outputs]);
    leader.apply(entry).unwrap();
}

#[test]
fn a_commit_with_outputs_has_a_stable_encoding() {
    let outputs = vec![vec![Output { batch: Some(2), position: 3, count: 4 }]];
    let command = PartitionCommand::GroupCommit(GroupCommit { window_ms: Some(7), outputs, ..GroupCommit::default() });
    let encoded = command.encode();
    assert_eq!(hex(&encoded), "2900000000000000000000000107010101020304");
    assert_eq!((command_level(&encoded), PartitionCommand::is_append(&encoded)), (3, true));
    assert_eq!(PartitionCommand::decode(&encoded), Ok(command));
}
