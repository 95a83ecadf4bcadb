//! Keeps rejected records from members. A dispatcher retries such a record while too many dead letters wait to be
//! published, and Kafka's clients expect that it never comes again.

use quorate_model::partition::subscription::deliver::{DispatchLimits, Return};
use quorate_model::{AckId, ClusterMap};

use super::sessions::return_records;
use crate::delivery::dispatch::Delivery;
use crate::session::Session;

/// The last error of a record that its member has rejected.
pub(super) const REJECTED: &str = "rejected";

impl Session {
    /// Takes the rejected records out of the deliveries, and rejects as many of them again as can become dead letters
    /// now. Returns the others. They use up the credit of later fetches, which slows down members that keep rejecting.
    pub(super) async fn take_rejected(&self, deliveries: &mut Vec<Delivery>) -> Vec<AckId> {
        let map = self.cluster.map.current();
        let is_rejected = |delivery: &mut Delivery| {
            delivery.last_error == REJECTED
                && map.subscription_by_id(delivery.ack_id.subscription).is_some_and(|it| it.dead_letter.is_some())
        };
        let mut rejected = Vec::from_iter(deliveries.extract_if(.., is_rejected).map(|delivery| delivery.ack_id));
        rejected.sort_by_key(|id| id.partition);
        let (mut fitting, mut waiting) = (Vec::new(), Vec::new());
        for of_partition in rejected.chunk_by(|one, next| one.partition == next.partition) {
            let room = self.dead_letter_room(&map, &of_partition[0]).unwrap_or(0);
            fitting.extend(of_partition.iter().take(room));
            waiting.extend(of_partition.iter().skip(room));
        }
        return_records(&self.broker, fitting, Return::DeadLetter { error: REJECTED.to_owned() }).await;
        waiting
    }

    /// How many more dead letters may wait in a delivery's subscription and partition.
    fn dead_letter_room(&self, map: &ClusterMap, delivery: &AckId) -> Option<usize> {
        let topic = map.topic_by_id(delivery.partition.topic)?;
        let group = self.cluster.router.groups().get(topic.partition(delivery.partition.index)?.group)?;
        let waiting =
            group.look(|machine| Some(machine.subscriptions().get(delivery.subscription)?.outbox().len()))??;
        DispatchLimits::among(map.subscriptions_of(topic.id).len()).dead_letters.checked_sub(waiting)
    }
}
