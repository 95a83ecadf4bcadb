//! A read to the end sees everything that was acknowledged before it began, and was not trimmed.

use std::collections::BTreeSet;

use super::timeline::Timeline;
use super::{Operations, Read};

pub(super) fn check(operations: &Operations<'_>) -> Vec<String> {
    // A queue may have freed any message, also behind one that it keeps.
    if operations.is_queue {
        return Vec::new();
    }
    let timelines = Timeline::by_partition(operations);
    let mut stale = Vec::new();
    for read in operations.reads.iter().filter(|read| read.is_complete()) {
        let seen: BTreeSet<(u32, u64)> = read.seen.iter().map(|seen| (seen.partition, seen.offset)).collect();
        for (&partition, timeline) in &timelines {
            let start = log_start(read, partition, timeline, operations.keep_messages);
            for publish in timeline.within(start..timeline.end_before(read.began)) {
                if publish.at < read.began && !seen.contains(&(partition, publish.offset)) {
                    stale.push(format!(
                        "{} began to read after {} was acknowledged at partition {partition} offset {}, and did not see it",
                        read.process, publish.message, publish.offset
                    ));
                }
            }
        }
    }
    stale
}

/// The log start of a partition as a read saw it. A read that retention overtook may have seen nothing: then it gets
/// the highest log start that was possible when it ended.
fn log_start(read: &Read<'_>, partition: u32, timeline: &Timeline<'_>, keep_messages: Option<u64>) -> u64 {
    let saw_any = read.seen.iter().any(|seen| seen.partition == partition);
    match keep_messages {
        Some(keep) if !saw_any => timeline.end_before(read.end.at).saturating_sub(keep),
        _ => read.log_start(partition, keep_messages),
    }
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::checker::script::Script;
    use crate::history::{Phase, Purpose};

    #[test]
    fn a_read_must_see_earlier_acknowledged_messages() {
        assert_eq!(Script::new().published("m1", 0).snapshot(&[(0, "m1")]).complaints(check), 0);
        assert_eq!(Script::new().published("m1", 0).snapshot(&[]).complaints(check), 1);
        assert_eq!(Script::new().snapshot(&[]).published("m1", 0).complaints(check), 0, "the read was first");
        let later = |next| Script::new().keeping(2).published("m1", 0).overtaken(&[], "m2", next).complaints(check);
        assert_eq!(later(2), 0, "by the end of the read retention could have removed it");
        assert_eq!(later(1), 1, "it couldn't");
        let reordered = Script::new().published("m2", 1).snapshot(&[(1, "m2")]).published("m1", 0);
        assert_eq!(reordered.complaints(check), 0, "the lower offset was acknowledged after the read");
        let cut_short = Script::new().published("m1", 0).read(Purpose::Snapshot, Phase::Unknown, &[]);
        assert_eq!(cut_short.complaints(check), 0, "it didn't come to the end");
    }
}
