//! Takes the requests of a publisher's handles, and gives each message its partition.

use tokio::time::Instant;

use super::{Flush, Request, Slot, TURN_MESSAGES_MAX, Ticket, Worker};
use crate::publisher::lane::Queued;
use crate::publisher::partitioner::Load;
use crate::routing::{ClusterView, PartitionView};

impl Worker {
    /// Adds lanes for the topic's new partitions, and notes its size limit and the partitions that are down.
    pub(super) fn follow_map(&mut self) {
        let view = self.router.view();
        let own = &self.settings.topic;
        let Some(topic) = view.topic(&own.name).filter(|topic| topic.id == own.id) else { return };
        self.status.update_limit(own);
        while self.slots.len() < topic.partitions.len() {
            self.slots.push(Slot::new(self.settings.lane, &self.router));
            self.partitioner.add_partition();
        }
        for (slot, partition) in self.slots.iter_mut().zip(&topic.partitions) {
            slot.is_down = is_down(&view, partition);
        }
    }

    pub(super) fn take_requests(&mut self, first: Request) {
        let mut next = Some(first);
        let mut taken = 0;
        let accepted_at = Instant::now();
        while let Some(request) = next {
            match request {
                Request::Publish { record, partition, id, bytes, deadline, claim, ticket } => {
                    let queued = Queued { record, bytes, accepted_at, deadline, claim, ticket };
                    self.accept(partition, id, queued);
                }
                Request::Resume(key) => self.slots.iter_mut().for_each(|slot| slot.gate.resume(key.as_ref())),
                Request::Flush(reply) => {
                    self.flush_lanes();
                    let targets = self.slots.iter().map(|slot| slot.flush_target).collect();
                    self.flushes.push(Flush { targets, reply });
                }
            }
            taken += 1;
            next = if taken < TURN_MESSAGES_MAX { self.requests.try_recv().ok() } else { None };
        }
    }

    fn accept(&mut self, partition: Option<u32>, id: Option<String>, queued: Queued<Ticket>) {
        self.totals.accepted += 1;
        if partition.is_some_and(|partition| partition as usize >= self.slots.len()) {
            self.follow_map();
        }
        let slots = &self.slots;
        let load = |partition: u32| match &slots[partition as usize] {
            slot if slot.is_down || slot.lane.is_stalled() => Load::Stalled,
            slot if slot.lane.is_empty() => Load::Idle,
            _ => Load::Busy,
        };
        let key: &[u8] = &queued.record.ordering_key;
        let key = id.as_ref().filter(|_| key.is_empty()).map_or(key, String::as_bytes);
        let partition = partition.unwrap_or_else(|| self.partitioner.choose(key, queued.bytes, load));
        let slot = &mut self.slots[partition as usize];
        slot.accepted += 1;
        if !queued.ticket.is_timed {
            slot.flush_target = slot.accepted;
        }
        if self.settings.lane.pauses_keys {
            slot.gate.push(id, queued);
        } else {
            slot.sequencer.push(&mut slot.lane, id, queued);
        }
        self.touched.insert(partition);
    }

    pub(super) fn flush_lanes(&mut self) {
        for (partition, slot) in (0u32..).zip(&mut self.slots) {
            if !slot.lane.is_empty() {
                slot.lane.flush();
                self.touched.insert(partition);
            }
        }
    }
}

/// A new partition that is still electing its first leader doesn't count, because it will have one in a moment.
fn is_down(view: &ClusterView, partition: &PartitionView) -> bool {
    let is_unreachable = |node| view.nodes.get(node).is_some_and(|node| !node.reachable);
    match &partition.leadership.node {
        Some(leader) => is_unreachable(leader),
        None => partition.leadership.term > 0 || partition.replicas.iter().all(is_unreachable),
    }
}
