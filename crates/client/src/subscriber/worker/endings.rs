//! Handles the end of a stream, or of one of its partitions.

use quorate_proto::v1 as pb;
use quorate_types::Reason;
use tracing::debug;

use super::Worker;
use crate::error::ClientError;
use crate::routing::StreamId;
use crate::subscriber::Settled;

impl Worker {
    /// Handles a leader change of one partition of a stream.
    pub(super) fn lose_partition(&mut self, id: StreamId, ended: pb::PartitionEnded) {
        let pb::PartitionEnded { partition, error, leases_kept } = ended;
        let moved = || ClientError::known(Reason::NoLeader, "the partition moved");
        let error = &error.map_or_else(moved, ClientError::from_publish_error);
        let Some(route) = self.assignment.route(id) else { return };
        self.router.learn(route, &self.settings.topic, partition, error);
        if self.assignment.lose_partition(id, partition, error) {
            let moved = self.in_flight.iter_mut().filter(|(_, entry)| entry.partition == partition);
            if leases_kept {
                moved.filter(|(_, entry)| entry.stream == id).for_each(|(_, entry)| entry.is_kept = true);
            } else {
                // A lease that was kept through an earlier move no longer depends on a stream, so it isn't revoked. Its
                // next extension shows whether it has ended.
                moved
                    .filter(|(_, entry)| !entry.is_kept)
                    .for_each(|(number, it)| it.revoke(*number, &self.control.prefetch));
                self.batches.end_all(partition);
            }
        }
        if self.assignment.partitions_of(id).next().is_none() {
            self.assignment.leave(id);
            self.stream_ended(id);
        }
    }

    /// Handles the end of a stream. Fails if the error isn't retryable.
    pub(super) fn lose(&mut self, id: StreamId, error: &ClientError) -> Result<(), ClientError> {
        let Some(route) = self.assignment.route(id) else { return Ok(()) };
        let error = &self.router.classify_refusal(&route.connection, error.clone());
        debug!(subscription = self.settings.subscription, connection = ?route.connection, %error, "stream ended");
        self.assignment.learn(id, error);
        self.assignment.lose(id, error);
        self.stream_ended(id);
        if error.retryable() || self.router.is_metadata_lag(&self.settings.topic, error) {
            Ok(())
        } else {
            Err(error.clone())
        }
    }

    /// Resends the unanswered acks of a closed stream through any node. Its unanswered nacks resolve as
    /// [`Settled::LeaseLost`], unless their leases are kept.
    fn stream_ended(&mut self, id: StreamId) {
        let mut kept = Vec::new();
        for (number, entry) in self.in_flight.iter_mut().filter(|(_, entry)| entry.stream == id) {
            if entry.is_kept {
                kept.push(*number);
            } else {
                entry.lose_lease();
                self.control.prefetch.mark_lost(*number);
            }
        }
        kept.sort_unstable();
        kept.into_iter().for_each(|number| self.resend_kept(number));
        let orphans = self.in_flight.iter().filter(|(_, entry)| entry.stream == id && !entry.is_kept);
        let mut orphans: Vec<_> = orphans.filter_map(|(number, entry)| Some((*number, entry.sent_action?))).collect();
        orphans.sort_unstable();
        for (number, action) in orphans {
            match action {
                pb::Action::Ack => self.acknowledge_elsewhere(number),
                _ => self.settle(number, Ok(Settled::LeaseLost)),
            }
        }
    }
}
