//! Each dead letter is published at most once per subscription and source offset, even if the leader crashes meanwhile.
//! [`super::settled`] checks that none is missing.

use std::collections::BTreeMap;

use super::Operations;
use super::deliveries::Letter;

pub(super) fn check(operations: &Operations<'_>) -> Vec<String> {
    let by_place = operations.deliveries.letters_by_place();
    let twice = by_place.values().filter_map(|letters| {
        let (first, again) = letters.split_first().filter(|(_, again)| !again.is_empty())?;
        let numbers: Vec<String> = again.iter().map(|letter| letter.number.to_string()).collect();
        Some(format!("{first}, is also dead letter {}", numbers.join(", ")))
    });
    let mut numbers: BTreeMap<u64, &Letter<'_>> = BTreeMap::new();
    let changed = operations.deliveries.letters.iter().filter_map(|letter| {
        let first = numbers.entry(letter.number).or_insert(letter);
        let is_same = (first.place, first.message, first.attempts) == (letter.place, letter.message, letter.attempts);
        (!is_same).then(|| format!("{letter}, was before: {first}"))
    });
    twice.chain(changed).collect()
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::checker::script::{Record, Script, record};

    const M1: Record = record(0, "m1");

    #[test]
    fn a_message_must_be_dead_lettered_only_once() {
        assert_eq!(Script::new().dead(0, "s", M1, 3).complaints(check), 0);
        assert_eq!(Script::new().dead(0, "s", M1, 3).dead(1, "s", record(1, "m2"), 3).complaints(check), 0);
        assert_eq!(Script::new().dead(0, "s", M1, 3).dead(4, "s", M1, 3).complaints(check), 1);
        assert_eq!(
            Script::new().dead(0, "s", M1, 3).dead(4, "s", M1, 4).complaints(check),
            1,
            "under whatever attempt"
        );
    }

    #[test]
    fn rereads_and_letters_of_other_subscriptions_are_no_duplicates() {
        assert_eq!(Script::new().dead(0, "s", M1, 3).dead(0, "s", M1, 3).complaints(check), 0);
        assert_eq!(Script::new().dead(0, "s", M1, 3).dead(1, "t", M1, 3).complaints(check), 0);
    }

    #[test]
    fn a_dead_letter_must_not_change_between_reads() {
        assert_eq!(Script::new().dead(0, "s", M1, 3).dead(0, "s", record(1, "m2"), 3).complaints(check), 1);
    }
}
