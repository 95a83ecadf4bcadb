//! Marks dead letters as redriven: they are acknowledged in the subscription `quorate.redrive.TOPIC`, which holds them
//! until then. `quorate dlq redrive --to` uses the same subscription, so neither repeats the other's work.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_model::partition::commit::Request;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::partition::subscription::{EndsStep, Position, Snapshot};
use quorate_model::partition::{Acknowledged, Payload};
use quorate_model::{PartitionCommand, PartitionId, Reason, Record, Reply, SubscriptionInfo};

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::router::Routing;
use crate::session::Session;

/// Records which messages of one dead-letter topic were redriven.
pub(super) struct Marks<'a> {
    pub(super) session: &'a Session,
    pub(super) holder: Arc<SubscriptionInfo>,
}

/// A dead letter to mark.
pub(super) struct Mark {
    pub(super) position: Position,
    /// The copy that is published together with the mark, if the original couldn't be reopened.
    pub(super) copy: Option<(PartitionId, Record)>,
}

impl Marks<'_> {
    /// The marked dead letters of a partition.
    pub(super) async fn load(&self, partition: &Partition, deadline: Deadline) -> Result<Snapshot, ApiError> {
        self.session.snapshot_in(partition, &self.holder, deadline).await
    }

    /// Marks dead letters, some of which a concurrent redrive may have marked. One transaction marks the letters and
    /// publishes their copies, so a letter is copied once, however often and however late a call is repeated.
    pub(super) async fn add(
        &self,
        partition: &Partition,
        mut marks: Vec<Mark>,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        if marks.is_empty() {
            return Ok(());
        }

        let session = self.session;
        let subscription = self.holder.id;
        let map = session.cluster.map.current();
        let start = self.holder.start_of(partition.id.index);
        let begin = session.cluster.router.begin_subscription(&map, subscription, start);
        let Reply::Subscription(Ok(begun)) = session.execute_in(partition, &begin, deadline).await? else {
            return Err(ApiError::unexpected_reply());
        };
        self.begin_record_of_ends(partition, deadline).await?;

        // A commit fails as a whole if a concurrent redrive has marked one of its positions. It is then repeated
        // without the marked positions.
        while !marks.is_empty() {
            let mut positions = Vec::from_iter(marks.iter().map(|mark| mark.position));
            positions.sort();
            let acknowledged = Some(Acknowledged { subscription, generation: begun.generation, positions });
            let request = Request::Commit { id: None, acknowledged, batches: batches_of(&marks)? };
            match session.commit(partition, request, Routing::Forward, deadline).await {
                Ok(_) => break,
                Err(error) if error.reason() == Reason::DeliveryLost => {
                    let marked = self.load(partition, deadline).await?;
                    let before = marks.len();
                    marks.retain(|mark| !marked.is_settled(mark.position));
                    if marks.len() == before {
                        return Err(error);
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Begins the subscription's record of ends, unless it has one. A dispatcher does that for other subscriptions, but
    /// marks are written without one. A restored or promoted partition takes marks without that record for those of an
    /// older backup, and in its own copies they would no longer count as handled.
    async fn begin_record_of_ends(&self, partition: &Partition, deadline: Deadline) -> Result<(), ApiError> {
        let map = self.session.cluster.map.current();
        let step = EndsStep::NoteFilter { subscription: self.holder.id, filter: map.filter_version(&self.holder) };
        let command = PartitionCommand::Cleanup(CleanupStep::Ends(step));
        self.session.execute_in(partition, &command, deadline).await.map(drop)
    }
}

/// Groups the copies by partition, in the order of their letters.
fn batches_of(marks: &[Mark]) -> Result<Vec<(PartitionId, Payload)>, ApiError> {
    let mut by_partition: BTreeMap<PartitionId, Vec<Record>> = BTreeMap::new();
    for (to, record) in marks.iter().filter_map(|mark| mark.copy.as_ref()) {
        by_partition.entry(*to).or_default().push(record.clone());
    }
    by_partition.into_iter().map(|(to, records)| Ok((to, Payload::of(to, records)?))).collect()
}
