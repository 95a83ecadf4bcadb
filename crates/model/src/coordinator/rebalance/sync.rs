//! SyncGroup: stores the leader's assignment, and gives each member its part.

use std::collections::BTreeMap;

use super::{Answer, METADATA_BYTES_MAX, Phase, Rebalancer, SyncRequest, Synced, Ticket};
use crate::coordinator::{ClassicChange, GroupRejected};
use crate::partition::Payload;

impl Rebalancer {
    /// Handles SyncGroup.
    pub fn sync(&mut self, now_ms: u64, ticket: Ticket, request: SyncRequest) {
        if let Err(rejected) = self.accept_sync(now_ms, ticket, request) {
            self.answer(ticket, Answer::Rejected(rejected));
        }
    }

    fn accept_sync(&mut self, now_ms: u64, ticket: Ticket, request: SyncRequest) -> Result<(), GroupRejected> {
        let SyncRequest { by, protocol_type, protocol, assignments } = request;
        self.check_generation(&by)?;
        if protocol_type.is_some_and(|it| it != self.protocol_type)
            || protocol.is_some_and(|it| it != self.stored.protocol)
        {
            return Err(GroupRejected::OtherProtocol);
        }
        self.heartbeat(now_ms, &by)?;

        // Only the group leader's request contains the assignment.
        if !self.stored.assigned && self.stored.leader == by.member_id {
            let known = assignments.into_iter().filter(|(id, _)| self.members.contains_key(id));
            let assignments: BTreeMap<_, _> = known.map(|(id, assignment)| (id, Payload(assignment))).collect();
            if assignments.values().map(|it| it.0.len()).sum::<usize>() > METADATA_BYTES_MAX {
                return Err(GroupRejected::TooLarge);
            }
            self.store(ClassicChange::Assign(assignments));
        }

        if let Some(member) = self.members.get_mut(&by.member_id) {
            member.has_synced = true;
        }
        self.wait(&by.member_id, ticket);
        if !self.stored.assigned {
            return Ok(());
        }

        // The assignment is known, so every member that waits gets its part.
        for (id, ticket) in self.take_waiting(now_ms) {
            let assignment = self.stored.members.get(&id).map(|it| it.assignment.0.clone()).unwrap_or_default();
            let protocol_type = self.protocol_type.clone();
            let protocol = self.stored.protocol.clone();
            self.answer(ticket, Answer::Synced(Synced { protocol_type, protocol, assignment }));
        }
        if self.members.values().all(|member| member.has_synced) {
            self.phase = Phase::Running { sync_by_ms: None };
        }
        Ok(())
    }
}
