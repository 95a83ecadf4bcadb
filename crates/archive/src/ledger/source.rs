//! [`Source`]: computes the entries of the messages that a partition holds now.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use aws_lc_rs::hmac;
use futures::TryStreamExt as _;
use quorate_client::{Client, PartitionStatus, ReaderBuilder, Reason, Start};

use super::checkpoint::Origin;
use super::entry::{Entry, ProvenMessage, is_missed, missed, salt};
use super::refused;
use crate::{Error, Result};

/// The most entries that are computed, and signed, at a time.
pub(super) const ENTRIES_MAX: u64 = 1 << 16;

/// How long a read waits for a leader. It is short, because the other partitions' next round waits for this read.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// How often, and at which interval, two replicas are compared before a round gives up. A follower learns of a commit
/// a moment after the leader.
const COMPARISONS_MAX: u32 = 20;
const COMPARISON_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Source<'a> {
    client: &'a Client,
    secret: &'a hmac::Key,
    origin: Origin,
    pub(super) status: &'a PartitionStatus,
}

/// Fails if a partition's status lacks its offsets.
pub(super) fn check_available(status: &PartitionStatus) -> Result<()> {
    if status.unavailable {
        Err(Error::Source(format!("partition {} has no leader", status.partition)))
    } else {
        Ok(())
    }
}

impl<'a> Source<'a> {
    pub(super) fn new(client: &'a Client, secret: &'a hmac::Key, origin: Origin, status: &'a PartitionStatus) -> Self {
        Self { client, secret, origin, status }
    }

    /// Whether the partition's log reaches an offset. If `status` says no, the leader is asked, because `status` may be
    /// outdated.
    pub(super) async fn reaches(&self, offset: u64) -> Result<bool> {
        if self.status.end_offset >= offset {
            return Ok(true);
        }
        match self.reader(Start::Offset(offset)).build().await?.try_next().await {
            Err(error) if error.is(Reason::OffsetOutOfRange) => Ok(false),
            read => Ok(read.map(|_| true)?),
        }
    }

    /// Returns the offset up to which messages can be signed. Readers don't get the messages from the start of an open
    /// Kafka transaction on.
    pub(super) async fn readable_end(&self) -> Result<u64> {
        let mut reader = self.reader(Start::Latest).build().await?;
        let partition = self.origin.partition;
        while reader.try_next().await?.is_some() {}
        let end = reader.end_offset(partition).map(|end| end.min(self.status.end_offset));
        end.ok_or_else(|| Error::Source(format!("partition {partition} hasn't reported its end")))
    }

    /// Opens the connections to the followers. Without them, a read would fall back to the leader.
    pub(super) async fn connect(&self) -> Result<()> {
        self.reader(Start::Latest).from_follower().build().await?.try_next().await?;
        Ok(())
    }

    /// Computes the entries from the leader's messages. An offset without a message gets the entry for a missed one.
    pub(super) async fn entries(&self, offsets: Range<u64>) -> Result<Vec<Entry>> {
        self.read(offsets, None).await
    }

    /// Returns the offsets among `missed` that the leader reports as records of aborted Kafka transactions, which never
    /// were messages. `missed` must be in ascending order.
    pub(super) async fn aborted_among(&self, missed: &[u64]) -> Result<BTreeSet<u64>> {
        let missed = &missed[missed.partition_point(|it| *it < self.status.log_start_offset)..];
        let mut aborted = BTreeSet::new();
        let Some((first, last)) = missed.first().zip(missed.last()) else { return Ok(aborted) };
        let (sender, mut gaps) = tokio::sync::mpsc::unbounded_channel();
        let mut reader = self.reader(Start::Offset(*first)).report_aborted(sender).build().await?;
        while reader.try_next().await?.is_some_and(|message| message.offset < *last) {}
        while let Ok((_, gap)) = gaps.try_recv() {
            aborted
                .extend(missed[missed.partition_point(|it| *it < gap.start)..].iter().take_while(|it| **it < gap.end));
        }
        Ok(aborted)
    }

    /// Returns the entries at the start of `offsets` on which the leader and a follower agree. Retries until there are
    /// more than `known` of them.
    pub(super) async fn agreed_entries(&self, offsets: Range<u64>, known: usize) -> Result<Vec<Entry>> {
        let followers = u32::try_from(self.status.replicas.len().saturating_sub(1)).unwrap_or(0).max(1);
        for attempt in 0..COMPARISONS_MAX {
            let mut entries = self.read(offsets.clone(), None).await?;
            let others = self.read(offsets.clone(), Some(attempt % followers)).await?;
            let agreed = entries.iter().zip(&others).take_while(|(one, other)| one == other).count();
            if agreed > known {
                entries.truncate(agreed);
                return Ok(entries);
            }
            if entries.get(agreed).zip(others.get(agreed)).is_some_and(|(a, b)| !is_missed(a) && !is_missed(b)) {
                let offset = offsets.start + agreed as u64;
                return Err(Error::Source(format!("two replicas have different messages at offset {offset}")));
            }
            tokio::time::sleep(COMPARISON_PAUSE).await;
        }
        Err(Error::Source(format!("no follower confirms offset {} yet", offsets.start + known as u64)))
    }

    fn reader(&self, start: Start) -> ReaderBuilder {
        let reader = self.client.reader(&self.origin.topic).partition(self.origin.partition, start);
        reader.afresh().stop_at_end().patience(LEADER_TIMEOUT)
    }

    async fn read(&self, offsets: Range<u64>, follower: Option<u32>) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut next = offsets.start;
        let start = offsets.start.max(self.status.log_start_offset);
        if start < offsets.end {
            let mut reader = self.reader(Start::Offset(start));
            if let Some(follower) = follower {
                reader = reader.from_nth_follower(follower);
            }
            let mut reader = reader.build().await?;
            while next < offsets.end
                && let Some(message) = reader.try_next().await?.filter(|message| message.offset < offsets.end)
            {
                let offset = message.offset;
                if message.message_id != self.origin.message_id(offset) {
                    return Err(refused(format!("topic {} was deleted and created again", self.origin.topic)));
                }
                entries.extend((next..offset).map(missed));
                entries.push(ProvenMessage::from(message).entry(offset, &salt(self.secret, &self.origin, offset)));
                next = offset + 1;
            }
        }
        entries.extend((next..offsets.end).map(missed));
        Ok(entries)
    }
}
