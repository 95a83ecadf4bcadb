//! [`Cut`]: the positions and log ends of many partitions, read in an order that loses no message.

use std::collections::BTreeMap;
use std::iter::repeat;
use std::time::Duration;

use bytes::Bytes;
use quorate_model::partition::import::Positions;
use quorate_model::partition::subscription::SubscriptionState;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{GroupId, SubscriptionId};
use quorate_proto::v1::{ExportPartitionRequest, ExportPartitionResponse};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, groups};
use crate::original::Original;
use crate::{Error, Result, each, each_up_to};

/// Partitions that [`Cluster::probe`] asks at the same time. Each one without a leader takes a whole timeout.
const PROBES_AT_ONCE: usize = 128;

/// The interval between checks whether a partition's open Kafka transactions have ended.
const TRANSACTION_POLL: Duration = Duration::from_millis(250);

/// A consistent cut across partitions. It has each partition's positions (the state of subscriptions, deletions and
/// pending transactions), and its log end, which is read after the positions of all partitions.
///
/// A message that a position counts as routed, committed or dead-lettered is therefore within the log of its
/// destination. A redrive first makes a message unsettled in its subscription, and then marks the dead letter as
/// redriven. So those marks are read before all other positions.
pub(crate) type Cut = BTreeMap<GroupId, ExportPartitionResponse>;

/// The partitions that couldn't be read, each with its error.
pub(crate) type Failures = BTreeMap<GroupId, Error>;

/// The rule by which a cut waits for open Kafka transactions.
#[derive(Clone, Copy)]
pub(crate) enum TransactionWait {
    /// The cut doesn't wait: a partition's end includes the records of open transactions. The caller waits until it can
    /// read that far.
    Later,
    /// The cut waits until the open transactions have ended.
    Now {
        /// After this time the cut stops waiting. The partition's end then includes the records of open transactions,
        /// and `open_transactions` lists their offsets.
        skip_after: Duration,
    },
}

/// Combines two answers of a partition into its entry in a cut: `read` has the positions, and the later `end` has the
/// end of the log.
fn joined(read: ExportPartitionResponse, end: ExportPartitionResponse) -> ExportPartitionResponse {
    let needed_offset = read.needed_offset.filter(|_| !is_planted(Bug::OutrunCutAccepted));
    // The generation and the compacted offset come from the first answer. A rewrite between the two answers is then
    // noticed like one that happens during the copy.
    ExportPartitionResponse {
        log_start_offset: end.log_start_offset,
        end_offset: end.end_offset,
        uncommitted_end_offset: end.uncommitted_end_offset,
        append_offset: end.append_offset,
        removed_before_offset: end.removed_before_offset,
        open_transactions: end.open_transactions,
        time_ms: end.time_ms,
        has_sent: end.has_sent,
        needed_offset,
        ..read
    }
}

pub(crate) fn replace_state(positions: &mut Positions, id: SubscriptionId, state: Option<SubscriptionState>) {
    positions.subscriptions.remove(&id);
    positions.subscriptions.extend(state.map(|state| (id, state)));
}

impl Cluster {
    /// Finds the partitions that don't answer.
    pub(crate) async fn probe(&self, originals: &[Original]) -> Result<Failures> {
        let probes = originals
            .iter()
            .flat_map(|it| groups(&it.topic))
            .map(async |group| Ok(self.isolate(self.offsets(group).await).await?.err().map(|error| (group, error))));
        Ok(each_up_to(PROBES_AT_ONCE, probes).await?.into_iter().flatten().collect())
    }

    /// Reads the offsets of a partition, with an `end_offset` that includes every acknowledged message. In
    /// [`Cluster::offsets`], an open Kafka transaction may keep that end lower.
    async fn complete_offsets(
        &self,
        group: GroupId,
        began: Instant,
        wait: TransactionWait,
    ) -> Result<ExportPartitionResponse> {
        let mut offsets = self.offsets(group).await?;
        let end = offsets.uncommitted_end_offset.unwrap_or_default();
        let TransactionWait::Now { skip_after } = wait else {
            return Ok(ExportPartitionResponse { end_offset: offsets.end_offset.max(end), ..offsets });
        };
        while offsets.end_offset < end {
            if began.elapsed() >= skip_after {
                let request = ExportPartitionRequest { group_id: group.get(), uncommitted: true, ..Default::default() };
                let open = self.archive().export_partition(request).await?;
                let end_offset = open.uncommitted_end_offset.unwrap_or(open.end_offset);
                return Ok(ExportPartitionResponse { end_offset, ..open });
            }
            sleep(TRANSACTION_POLL).await;
            offsets = self.offsets(group).await?;
        }
        Ok(offsets)
    }

    /// Takes a cut of the topics, without the partitions that are in `failures` or are added to it. Returns `None` if
    /// partitions or destinations were added meanwhile, because the cut may then lack a destination.
    pub(crate) async fn cut(
        &self,
        originals: &[Original],
        failures: &mut Failures,
        wait: TransactionWait,
    ) -> Result<Option<Cut>> {
        let marks = self.redrive_marks(originals, failures).await?;

        // The positions of all partitions are read before the first log end.
        let wanted = originals.iter().flat_map(|it| groups(&it.topic)).filter(|group| !failures.contains_key(group));
        let with_marks = |group: GroupId, positions: Bytes| {
            let Some((id, earlier)) = marks.get(&group) else { return Ok::<_, Error>(positions) };
            let mut positions = Positions::decode(&positions)?;
            replace_state(&mut positions, *id, earlier.clone());
            Ok(positions.encode())
        };
        let positions = each(wanted.map(async |group| {
            let read = self.held_positions(group).await.and_then(|mut read| {
                read.positions = with_marks(group, read.positions)?;
                Ok(read)
            });
            Ok((group, self.isolate(read).await?))
        }));
        let positions = positions.await?;

        let began = Instant::now();
        let ends = positions.into_iter().map(async |(group, positions)| match positions {
            Ok(read) => {
                let offsets = self.isolate(self.complete_offsets(group, began, wait).await).await?;
                Ok((group, offsets.map(|offsets| joined(read, offsets))))
            }
            Err(error) => Ok((group, Err(error))),
        });

        let mut cut = Cut::new();
        for (group, outcome) in each(ends).await? {
            match outcome {
                Ok(answer) => _ = cut.insert(group, answer),
                Err(error) => _ = failures.insert(group, error),
            }
        }

        for group in originals.iter().filter(|it| it.destinations().is_empty()).flat_map(|it| groups(&it.topic)) {
            // No route, dead letter or transaction moves the messages of such a partition to another topic. So the copy
            // loses nothing if retention removes unsettled ones.
            cut.get_mut(&group)
                .filter(|it| it.has_sent == Some(false))
                .into_iter()
                .for_each(|it| it.unsettled_offset = None);
        }

        let (now, _) = self.map().await?;
        let has_grown = originals.iter().any(|it| it.has_grown_in(&now));
        Ok((!has_grown).then_some(cut))
    }

    /// Reads, for each partition of a dead-letter topic, the state of the subscription that marks its redriven dead
    /// letters.
    async fn redrive_marks(
        &self,
        originals: &[Original],
        failures: &mut Failures,
    ) -> Result<BTreeMap<GroupId, (SubscriptionId, Option<SubscriptionState>)>> {
        let marked = originals.iter().filter_map(|it| Some(groups(&it.topic).zip(repeat(it.redrive_marks()?.id))));
        let wanted = marked.flatten().filter(|(group, _)| !failures.contains_key(group));
        let reads =
            wanted.map(async |(group, id)| Ok((group, id, self.isolate(self.state_of(group, id).await).await?)));
        let read = each(reads).await?;
        let mut marks = BTreeMap::new();
        for (group, id, state) in read {
            match state {
                Ok(state) => _ = marks.insert(group, (id, state)),
                Err(error) => _ = failures.insert(group, error),
            }
        }
        Ok(marks)
    }

    /// The state of a subscription; `None` if it hasn't begun in the partition.
    pub(crate) async fn state_of(&self, group: GroupId, id: SubscriptionId) -> Result<Option<SubscriptionState>> {
        Ok(Positions::decode(&self.positions(group).await?)?.subscriptions.remove(&id))
    }
}
