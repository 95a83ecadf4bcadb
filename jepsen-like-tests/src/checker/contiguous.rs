//! Every read starts at the log start, and sees consecutive offsets in every partition, even across leader changes. The
//! first offset is 0 unless the topic has retention. A read of a queue may skip the offsets that the queue has freed.

use std::collections::BTreeMap;

use super::Operations;

pub(super) fn check(operations: &Operations<'_>) -> Vec<String> {
    let mut holes = Vec::new();
    for read in &operations.reads {
        let mut next: BTreeMap<u32, u64> = BTreeMap::new();
        for seen in read.seen {
            let start = || read.log_start(seen.partition, operations.keep_messages);
            let expected = next.entry(seen.partition).or_insert_with(start);
            let skips_freed = operations.is_queue && seen.offset > *expected;
            if seen.offset != *expected && !skips_freed {
                holes.push(format!(
                    "{} read offset {} of partition {} where {expected} comes next",
                    read.process, seen.offset, seen.partition
                ));
            }
            *expected = seen.offset + 1;
        }
    }
    holes
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::checker::script::Script;
    use crate::history::{Phase, Purpose};

    #[test]
    fn read_offsets_must_be_consecutive() {
        let read = |seen: &[(u64, &str)]| Script::new().read(Purpose::Tail, Phase::Unknown, seen).complaints(check);
        assert_eq!(read(&[(0, "m1"), (1, "m2"), (2, "m3")]), 0);
        assert_eq!(read(&[(0, "m1"), (2, "m3")]), 1, "a hole");
        assert_eq!(read(&[(0, "m1"), (0, "m1"), (1, "m2")]), 1, "twice");
        assert_eq!(read(&[(1, "m2"), (0, "m1")]), 2, "backwards");
    }

    #[test]
    fn a_read_of_a_queue_may_skip_offsets_but_not_repeat_them() {
        let read = |seen: &[(u64, &str)]| Script::new().queue().finally(seen).complaints(check);
        assert_eq!(read(&[(7, "m1"), (9, "m2")]), 0);
        assert_eq!(read(&[(7, "m1"), (7, "m1")]), 1);
    }

    #[test]
    fn a_trimmed_log_may_start_above_zero_but_must_have_no_gap() {
        let read =
            |seen: &[(u64, &str)]| Script::new().keeping(2).read(Purpose::Tail, Phase::Unknown, seen).complaints(check);
        assert_eq!(read(&[(7, "m1"), (8, "m2")]), 0);
        assert_eq!(read(&[(7, "m1"), (9, "m2")]), 1);
    }
}
