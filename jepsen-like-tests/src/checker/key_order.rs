//! In an ordered subscription, the messages of one key and partition are delivered in order.
//!
//! Two rules hold without any time margin:
//! - **First deliveries** of a key's messages come in the order of their offsets.
//! - **Nothing is skipped**: when a message is delivered, every earlier one of its key is acknowledged (the ack has
//!   begun, and was not rejected), or is in flight at the same subscriber: that subscriber received its latest attempt,
//!   and has no confirmed nack for it. The order in which a subscriber processes its in-flight messages is not checked.
//!
//! Messages that retention removed are ignored. A dead letter stops blocking its key when its last attempt is nacked,
//! or, without a nack, delivered. An expired message stops blocking it at its expiry.

use std::collections::{BTreeMap, BTreeSet};

use super::Operations;
use super::deliveries::{Delivery, Letter, Place};
use super::early::ROUNDING_MS;
use super::operations::{Publish, Read};

type Letters<'a> = BTreeMap<Place<'a>, Vec<&'a Letter<'a>>>;

/// A subscription, a partition and a key.
type Line<'a> = (&'a str, u32, &'a str);

/// The deliveries of one response are received within this time. A later attempt that another subscriber receives
/// meanwhile does not invalidate them.
const ONE_RESPONSE_MS: u64 = 100;

pub(super) fn check(operations: &Operations<'_>) -> Vec<String> {
    // Without final reads, it is unknown what retention removed.
    if operations.keep_messages.is_some() && !operations.reads.iter().any(Read::is_final) {
        return Vec::new();
    }
    let deliveries = &operations.deliveries;
    let mut lines: BTreeMap<Line<'_>, Vec<&Delivery<'_>>> = BTreeMap::new();
    for delivery in &deliveries.taken {
        let place = delivery.place;
        let is_ordered = deliveries.subscriptions.get(place.subscription).is_some_and(|made| made.ordered);
        if is_ordered && !delivery.key.is_empty() {
            lines.entry((place.subscription, place.partition, delivery.key)).or_default().push(delivery);
        }
    }
    let letters = deliveries.letters_by_place();
    let check = |((_, partition, _), mut line): (Line<'_>, Vec<&Delivery<'_>>)| {
        let log_start = operations.trimmed(partition);
        line.retain(|delivery| delivery.place.offset >= log_start);
        check_line(operations, &letters, &line)
    };
    lines.into_iter().flat_map(check).collect()
}

/// A message that isn't acknowledged.
#[derive(Default)]
struct Open<'a> {
    attempt: u32,
    /// Its latest deliveries.
    in_flight: Vec<&'a Delivery<'a>>,
    /// From this time on, the message may be skipped.
    expires_ms: Option<u64>,
}

impl Open<'_> {
    /// Describes the message's latest delivery for a complaint. A long run may not save its history, so the complaint
    /// must carry these details.
    fn last_delivery(&self) -> String {
        let Some(last) = self.in_flight.last() else { return "it wasn't delivered yet".to_owned() };
        let nack = last.returned().map(|end| format!(", with a nack confirmed at {} ms", end.at_ms));
        format!("its last delivery was {last}{}", nack.unwrap_or_default())
    }
}

fn check_line(operations: &Operations<'_>, letters: &Letters<'_>, line: &[&Delivery<'_>]) -> Vec<String> {
    let mut complaints = Vec::new();
    let is_open = |taken: &&Delivery<'_>| {
        let expires_ms = operations.publishes.get(taken.message).and_then(Publish::expires_ms);
        // After a clock fault, the message may have expired at any time.
        let expires_ms = expires_ms.map(|at_ms| if operations.clocks_were_set { 0 } else { at_ms });
        (taken.place.offset, Open { expires_ms, ..Open::default() })
    };
    let mut open: BTreeMap<u64, Open<'_>> = line.iter().map(is_open).collect();
    let acknowledged = line.iter().filter_map(|taken| Some((taken.acknowledged()?, taken.place.offset)));
    let mut acknowledged: Vec<(usize, u64)> = acknowledged.chain(dead_lettered(letters, line)).collect();
    acknowledged.sort_unstable();

    let mut done = 0;
    let mut seen = BTreeSet::new();
    let mut furthest = 0;
    for taken in line {
        while let Some((_, offset)) = acknowledged.get(done).filter(|(at, _)| *at < taken.at) {
            open.remove(offset);
            done += 1;
        }

        let offset = taken.place.offset;
        if seen.insert(offset) {
            if offset < furthest {
                complaints.push(format!("{taken}, for the first time, after one of its key at offset {furthest}"));
            }
            furthest = furthest.max(offset);
        }

        for (earlier, state) in open.range(..offset) {
            let is_expired = state.expires_ms.is_some_and(|expires_ms| expires_ms <= taken.at_ms + ROUNDING_MS);
            if !is_expired
                && !state.in_flight.iter().any(|earlier_delivery| is_in_flight(earlier_delivery, taken, state.attempt))
            {
                let key = taken.key;
                let last = state.last_delivery();
                complaints
                    .push(format!("{taken}, while offset {earlier} of its key {key} is not acknowledged: {last}"));
            }
        }

        if let Some(state) = open.get_mut(&offset) {
            state.attempt = state.attempt.max(taken.attempt);
            state.in_flight.retain(|earlier_delivery| {
                earlier_delivery.attempt == state.attempt || taken.at_ms <= earlier_delivery.at_ms + ONE_RESPONSE_MS
            });
            state.in_flight.push(taken);
        }
    }
    complaints
}

/// Returns, for each dead letter, the history index from which it no longer blocks its key, and its offset.
fn dead_lettered(letters: &Letters<'_>, line: &[&Delivery<'_>]) -> impl Iterator<Item = (usize, u64)> {
    let mut dead_lettered: BTreeMap<u64, (u32, usize)> = BTreeMap::new();
    for taken in line {
        let Some(letter) = letters.get(&taken.place).and_then(|letters| letters.first()) else { continue };
        let at = taken.reply.filter(|reply| !reply.done).map_or(taken.at, |reply| reply.began);
        // If the last attempt reached no subscriber, the one before it counts.
        let attempt = taken.attempt.min(letter.attempts);
        let known = dead_lettered.entry(taken.place.offset).or_insert((attempt, at));
        if attempt > known.0 || (attempt == known.0 && at < known.1) {
            *known = (attempt, at);
        }
    }
    dead_lettered.into_iter().map(|(offset, (_, at))| (at, offset))
}

/// Whether an earlier delivery of the key is still in flight at the subscriber that received `taken`.
fn is_in_flight(earlier_delivery: &Delivery<'_>, taken: &Delivery<'_>, latest_attempt: u32) -> bool {
    earlier_delivery.subscriber == taken.subscriber
        && (earlier_delivery.attempt == latest_attempt || taken.at_ms <= earlier_delivery.at_ms + ONE_RESPONSE_MS)
        && earlier_delivery.returned().is_none_or(|end| end.at > taken.at)
}

#[cfg(test)]
mod tests {
    use super::{Operations, check};
    use crate::checker::script::{Record, Script, record};
    use crate::history::{DeliveryOptions, Phase, Settled};

    const M1: Record = record(0, "m1").with_key("k");
    const M2: Record = record(1, "m2").with_key("k");

    fn script() -> Script {
        Script::new().subscription("s", true).published("m1", 0).published("m2", 1)
    }

    fn done(script: Script, subscriber: &str, message: Record, attempt: u32) -> Script {
        let (script, delivery) = script.deliver(subscriber, "s", message, attempt);
        script.acknowledge(delivery, Phase::Ok, Some(Settled::Done))
    }

    #[test]
    fn sequential_operations_must_keep_their_order() {
        assert_eq!(done(done(script(), "c", M1, 1), "d", M2, 1).complaints(check), 0);
        assert_eq!(done(done(script(), "c", M2, 1), "d", M1, 1).complaints(check), 2, "first later, and passed over");
    }

    #[test]
    fn a_key_may_be_in_flight_at_only_one_subscriber() {
        let (in_hand, _) = script().deliver("c", "s", M1, 1);
        assert_eq!(in_hand.deliver("c", "s", M2, 1).0.complaints(check), 0);
        let (in_hand, _) = script().deliver("c", "s", M1, 1);
        assert_eq!(in_hand.deliver("d", "s", M2, 1).0.complaints(check), 1);
    }

    #[test]
    fn runs_with_retention_are_checked_only_after_final_reads() {
        let torn = || script().keeping(2).deliver("c", "s", M1, 1).0.deliver("d", "s", M2, 1).0;
        assert_eq!(torn().complaints(check), 0);
        assert_eq!(torn().finally(&[(0, "m1"), (1, "m2")]).complaints(check), 1, "it is all there");
        assert_eq!(torn().finally(&[(1, "m2")]).complaints(check), 0, "the first one was removed");
    }

    #[test]
    fn a_nacked_message_blocks_its_key() {
        let returned = || {
            let (script, delivery) = script().deliver("c", "s", M1, 1);
            script.nack(delivery, Phase::Ok, Some(Settled::Done))
        };
        assert_eq!(returned().deliver("c", "s", M2, 1).0.complaints(check), 1);
        let again = || done(returned(), "d", M1, 2);
        assert_eq!(again().deliver("c", "s", M2, 1).0.complaints(check), 0);
        let elsewhere = returned().deliver("d", "s", M1, 2).0.at(1_000);
        assert_eq!(elsewhere.deliver("c", "s", M2, 1).0.complaints(check), 1, "the later attempt is another's");
    }

    #[test]
    fn a_complaint_names_the_last_delivery_and_the_nack_of_the_skipped_message() {
        let first_complaint = |script: Script| check(&Operations::of(&script.history())).remove(0);

        let (held, delivery) = script().at(500).deliver("c", "s", M1, 1);
        let returned = held.at(700).nack(delivery, Phase::Ok, Some(Settled::Done));
        let complaint = first_complaint(returned.deliver("d", "s", M2, 1).0);
        assert!(complaint.ends_with("attempt 1, taken by c at 500 ms, with a nack confirmed at 700 ms"), "{complaint}");

        let complaint = first_complaint(script().deliver("d", "s", M2, 1).0.deliver("c", "s", M1, 1).0);
        assert!(complaint.ends_with("it wasn't delivered yet"), "{complaint}");
    }

    #[test]
    fn a_rejected_ack_does_not_unblock_a_key() {
        let then = |phase, settled| {
            let (script, delivery) = script().deliver("c", "s", M1, 1);
            script.acknowledge(delivery, phase, settled).deliver("d", "s", M2, 1).0.complaints(check)
        };
        assert_eq!(then(Phase::Fail, Some(Settled::LeaseLost)), 1);
        assert_eq!(then(Phase::Unknown, None), 0);
    }

    #[test]
    fn a_dead_letter_unblocks_its_key_after_the_last_attempt() {
        let third = || script().deliver("c", "s", M1, 3);
        let then =
            |script: Script| script.deliver("d", "s", M2, 1).0.dead(0, "s", record(0, "m1"), 3).complaints(check);
        let returned = |attempt| {
            let (script, delivery) = script().deliver("c", "s", M1, attempt);
            script.nack(delivery, Phase::Ok, Some(Settled::Done))
        };
        assert_eq!(then(returned(3)), 0);
        assert_eq!(then(third().0), 0, "kept for too long");
        assert_eq!(then(returned(2)), 0, "the last attempt reached no subscriber");
        let (script, delivery) = third();
        let (early, _) = script.deliver("d", "s", M2, 1);
        let early = early.nack(delivery, Phase::Ok, Some(Settled::Done)).dead(0, "s", record(0, "m1"), 3);
        assert_eq!(early.complaints(check), 1, "before it was returned");
        assert_eq!(returned(3).deliver("d", "s", M2, 1).0.complaints(check), 1, "it is no dead letter");
    }

    #[test]
    fn an_expired_message_does_not_block_its_key() {
        let then = |at| {
            let terms = DeliveryOptions { expiry_ms: Some(1_000), ..DeliveryOptions::default() };
            let script = Script::new().subscription("s", true).published_on("m1", 0, terms).published("m2", 1);
            let (script, delivery) = script.deliver("c", "s", M1, 1);
            let script = script.nack(delivery, Phase::Ok, Some(Settled::Done)).at(at);
            script.deliver("d", "s", M2, 1).0.complaints(check)
        };
        assert_eq!(then(900), 1);
        assert_eq!(then(1_000), 0);
    }

    #[test]
    fn other_keys_and_unordered_subscriptions_are_not_constrained() {
        let (script, _) = script().deliver("c", "s", M1, 1);
        let (script, _) = script.deliver("d", "s", record(1, "m2").with_key("another"), 1);
        assert_eq!(script.complaints(check), 0);
        let plain = Script::new().subscription("s", false).published("m1", 0).published("m2", 1);
        assert_eq!(plain.deliver("c", "s", M2, 1).0.deliver("d", "s", M1, 1).0.complaints(check), 0);
    }
}
