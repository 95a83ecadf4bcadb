//! A deduplication id counts per ordering key, within the topic's window, and across the upgrade from 0.1.0.

use quorate_model::level::command_level;

use super::*;

/// Messages with the id 1 and these ordering keys, as a leader receives them from another node.
fn with_keys(keys: &[&str]) -> Request {
    let records = keys.iter().map(|key| Record::new(0, (*key).to_owned(), [], (*key).to_owned()));
    let request = Request::publish(vec![Some(1); keys.len()], Payload::of(PRIMARY, records).unwrap()).unwrap();
    Request::decode(&request.encode()).unwrap()
}

#[test]
fn one_id_is_stored_once_for_each_ordering_key() {
    let mut leader = Leader::new();
    leader.one(with_keys(&["", "a", "b", "a", ""]));
    leader.commit(&[with_keys(&["b", "c"]), with_keys(&["c", "", "d"])]);
    assert_eq!(leader.log, ["", "a", "b", "c", "d"]);
}

#[test]
fn a_retry_across_the_upgrade_is_stored_once() {
    let mut leader = Leader::new();
    let entry = leader.plan(&[with_keys(&["a"])]).0.unwrap();
    // 0.1.0 stored the id without its ordering key.
    leader.apply(GroupCommit { messages: vec![(1, 0)], ..entry }).unwrap();

    leader.deduplication = Deduplication { window_ms: 6 * DEDUPLICATION_MS };
    leader.now_ms += DEDUPLICATION_MS - 1;
    assert_eq!(leader.one(with_keys(&["a"])), Verdict::Accepted(vec![MessageLocation::Duplicate(Offset::new(10))]));
    // Such an id matches every key, so the longer window doesn't apply to it.
    leader.now_ms += 1;
    leader.one(with_keys(&["b"]));
    assert_eq!(leader.log, ["a", "b"]);
}

#[test]
fn a_deduplication_id_is_remembered_for_exactly_its_window_however_many_ids_follow() {
    let many = TRANSACTIONS_REMEMBERED as u128;
    for window_ms in [1_000, 5 * DEDUPLICATION_MS] {
        let mut leader = Leader { deduplication: Deduplication { window_ms }, ..Leader::new() };
        leader.one(with_keys(&["a"]));
        for step in 1..=4 {
            leader.now_ms += window_ms / 5;
            leader.one(publish(&(step * many..(step + 1) * many).collect::<Vec<_>>()));
        }
        leader.now_ms = window_ms;
        assert_eq!(leader.one(with_keys(&["a"])), Verdict::Accepted(vec![MessageLocation::Duplicate(Offset::new(10))]));
        leader.now_ms += 1;
        assert_eq!(leader.one(with_keys(&["a"])), Verdict::Accepted(vec![MessageLocation::Here(0)]));
    }
}

#[test]
fn a_short_window_does_not_apply_to_transaction_ids() {
    let mut leader = Leader { deduplication: Deduplication { window_ms: 1_000 }, ..Leader::new() };
    leader.one(transaction(1, None, &[PRIMARY]));
    leader.now_ms += DEDUPLICATION_MS - 1;
    assert_eq!(leader.one(transaction(1, None, &[PRIMARY])), Verdict::Repeated);
}

/// Golden bytes of a group commit with a window, and the hash of an id with its key.
#[test]
fn the_encodings_of_windows_and_keyed_ids_are_stable() {
    let command = PartitionCommand::GroupCommit(GroupCommit { window_ms: Some(3_600_000), ..GroupCommit::default() });
    assert_eq!(hex(&command.encode()), "1d0000000000000000000000fc80ee3600");
    assert_eq!(PartitionCommand::decode(&command.encode()).as_ref(), Ok(&command));
    assert!(command_level(&command.encode()) == 3 && PartitionCommand::is_append(&command.encode()));
    assert_eq!(format!("{:032x}", with_keys(&["a"]).ids()[1]), "3c9c43e6d91be206bedb8a9a6ace822d");
}
