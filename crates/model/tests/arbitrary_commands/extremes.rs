//! Tests how the state machines handle invalid or extreme commands that no correct node proposes.

use bytes::Bytes;
use quorate_model::access::PrivateKey;
use quorate_model::partition::commit::GroupCommit;
use quorate_model::partition::import::{ImportStep, Positions};
use quorate_model::partition::subscription::{DeadLetter, Position, Retry, Settlement, SubscriptionState};
use quorate_model::{
    CertificateCommand, MachineKind, MetaCommand, Offset, PartitionCommand, PartitionId, Reply, SubscriptionId, TopicId,
};

use super::Group;
use super::partition::{Unlimited, dispatcher};

const SUBSCRIPTION: SubscriptionId = SubscriptionId::new(1);
const POSITION: Position = Position::at(Offset::new(3));

fn partition() -> Group {
    Group::new(MachineKind::Partition(PartitionId::new(TopicId::new(1), 0)))
}

fn subscribed() -> Group {
    let mut group = partition();
    let subscription = SUBSCRIPTION;
    let start = Offset::ZERO;
    group.apply(&PartitionCommand::BeginSubscription { subscription, start, counts_removed: true }.encode());
    group
}

fn state(group: &Group) -> &SubscriptionState {
    group.machine.as_partition().unwrap().subscriptions().get(SUBSCRIPTION).unwrap()
}

fn settlement() -> Settlement {
    let (settled, retries, dead) = Default::default();
    Settlement { subscription: SUBSCRIPTION, generation: 1, settled, retries, dead, acknowledged: 0, expired: 0 }
}

fn settle(group: &mut Group, settlement: Settlement) {
    assert!(matches!(group.apply(&PartitionCommand::Settle(settlement).encode()), Reply::Subscription(Ok(_))));
}

/// Records failed attempts of the message at [`POSITION`].
fn fail(group: &mut Group, attempts: u32) {
    let error = String::new();
    let retry = Retry { attempts, due_ms: 0, first_delivered_ms: 0, bytes: 1, expires_ms: 0, key: None, error };
    settle(group, Settlement { retries: vec![(POSITION, retry)], ..settlement() });
}

#[test]
fn an_interval_that_ends_before_its_start_settles_nothing() {
    let mut group = subscribed();
    fail(&mut group, 1);
    let before = state(&group).clone();
    // A settlement of the offsets from 5 to 2.
    let reply = group.apply(&Bytes::from_static(&[6, 1, 1, 1, 0, 0, 1, 0, 5, 0, 2, 0, 0, 0, 0]));
    assert!(matches!(reply, Reply::Subscription(Ok(_))), "{reply:?}");
    assert_eq!(*state(&group), before);
}

#[test]
fn delivery_counters_restart_at_zero_in_every_build() {
    let mut group = subscribed();
    for count in [u64::MAX, 3] {
        settle(&mut group, Settlement { acknowledged: count, expired: count, ..settlement() });
    }
    let counters = state(&group).tally();
    assert_eq!((counters.acknowledged, counters.expired), (2, 2));
}

#[test]
fn the_attempt_number_stops_at_its_maximum() {
    let mut group = subscribed();
    fail(&mut group, u32::MAX);
    let deliveries = dispatcher(group.machine.as_partition().unwrap(), SUBSCRIPTION).take(0, &mut Unlimited, |_| false);
    assert_eq!(deliveries.iter().map(|delivery| delivery.attempt).collect::<Vec<_>>(), [u32::MAX]);
}

#[test]
fn a_message_is_retried_when_dead_letter_numbers_are_used_up() {
    // One subscription, whose next dead letter has the number 2^32 - 1.
    let positions = [&[1, 0, 0, 1, 1, 1, 0, 0, 0, 0, 0, 252][..], &[255; 4], &[0; 8]].concat();
    let mut group = partition();
    for step in
        [ImportStep::Positions(Positions::decode(&positions).unwrap()), ImportStep::Finish { series: 0, time_ms: 0 }]
    {
        group.apply(&PartitionCommand::ImportStep(step).encode());
    }
    let offset = POSITION.offset();
    let error = String::new();
    let letter = DeadLetter { offset, attempts: 3, first_delivered_ms: 0, returned_ms: 0, error };
    settle(&mut group, Settlement { dead: vec![(POSITION, letter)], ..settlement() });
    assert!(state(&group).outbox().is_empty() && !state(&group).is_settled(POSITION));

    fail(&mut group, 2);
    let mut dispatcher = dispatcher(group.machine.as_partition().unwrap(), SUBSCRIPTION);
    dispatcher.take(0, &mut Unlimited, |_| false);
    assert_eq!(dispatcher.expire(1, || 0), 1);
    settle(&mut group, dispatcher.settlement(true).unwrap());
    assert_eq!(state(&group).retries()[&POSITION].attempts, 3);
}

#[test]
fn imported_positions_with_an_out_of_range_dead_letter_number_are_rejected() {
    // One subscription with the dead letter 7, whose next dead letter has the number `next`.
    let positions = |next| [&[1, 0, 0, 1, 1, 1, 0, 0, 0, 0, 1, 7, 0, 0, 0, 0, 0, next][..], &[0; 8]].concat();
    assert!(Positions::decode(&positions(8)).is_ok());
    assert_eq!(
        Positions::decode(&positions(7)).unwrap_err().to_string(),
        "positions is malformed: subscription 1 has dead letter number 7; it must be below 7"
    );
}

#[test]
fn a_checkpoint_keeps_the_key_of_an_authority_without_a_certificate() {
    let mut group = Group::new(MachineKind::Meta);
    let key = PrivateKey::new(vec![7]);
    group.apply(
        &MetaCommand::Certificates(CertificateCommand::Bootstrap { authority: Vec::new(), key: key.clone() }).encode(),
    );
    assert_eq!(group.restarted.as_meta().unwrap().cluster_map().authority_keys, [key]);
}

#[test]
fn a_length_far_beyond_the_command_is_rejected_before_allocating() {
    for (length, command_bytes) in [(4_u32 << 20, 20), (700 << 20, 2 << 20)] {
        // A transaction with one batch of this length.
        let mut command = [&[13, 0, 0, 0, 1, 0, 0, 252][..], &length.to_le_bytes()].concat();
        command.resize(command_bytes, 0);
        let error = PartitionCommand::decode(&command.into()).unwrap_err();
        assert_eq!(error.to_string(), "transaction is malformed: LimitExceeded");
    }
}

#[test]
fn a_command_with_the_densest_encoding_decodes() {
    let command =
        PartitionCommand::GroupCommit(GroupCommit { transactions: vec![0; 100_000], ..GroupCommit::default() });
    assert!(PartitionCommand::decode(&command.encode()) == Ok(command));
}
