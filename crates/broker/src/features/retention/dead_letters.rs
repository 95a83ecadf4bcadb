//! Makes sure that a dead-letter topic has the subscription `quorate.redrive.TOPIC`, which holds its letters until they
//! are redriven. It outlives the policy that names the topic, so the letters do too.

use std::sync::LazyLock;

use quorate_consensus::Repeats;
use quorate_model::access::is_redrive;
use quorate_model::{MetaCommand, Reason};
use tracing::warn;

use crate::delivery::dispatch::redrive::holder_of;
use crate::log::led_partition::LedPartition;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALL_TIMEOUT;

impl LedPartition<'_> {
    /// Creates the missing holder of a topic that a policy names. Returns false while this partition has messages that
    /// need a holder, and its map has none. No message may then be removed for its kept time.
    pub(crate) async fn ensure_letters_are_held(&self) -> Result<bool, ApiError> {
        static LOGGED: LazyLock<Repeats> = LazyLock::new(Repeats::default);
        let topic = self.id.topic;
        let is_importing = self.map.is_importing(topic);
        if self.map.catalog.is_retired(topic) {
            return if is_importing { Ok(true) } else { self.delete_holder().await.map(|()| true) };
        }
        if !self.map.subscriptions.send_dead_letters_to(topic)
            || holder_of(&self.map, &self.topic).is_some()
            || self.look(|machine| machine.first_offset() == machine.next_offset())
        {
            return Ok(true);
        }

        // A copy gets its holder from its source. Until then it keeps the letters, as that source does.
        if !is_importing
            && let Err(error) = self.cluster.hold_dead_letters(&self.topic, Deadline::after(PEER_CALL_TIMEOUT)).await
            && let Some(times) = LOGGED.note(topic.get(), "holder")
        {
            let why = error.message();
            warn!(topic = %self.topic.name, why, times, "no subscription holds the dead letters, so all of them stay");
        }
        // A queue keeps its unhandled letters without a holder.
        Ok(self.map.cleanup(topic).is_queue)
    }

    /// A topic that was deleted through Google's API goes with its last subscription. Its holder must not keep it, nor
    /// keep the name that the holder of a new topic needs.
    async fn delete_holder(&self) -> Result<(), ApiError> {
        let mut subscriptions = self.map.subscriptions_of(self.id.topic).iter();
        let Some(holder) = subscriptions.find(|subscription| is_redrive(subscription.name.as_str())) else {
            return Ok(());
        };
        // With this request id, a leader whose map is outdated doesn't delete the holder of that new topic.
        let request_id = format!("retired-{}", holder.id);
        let command = MetaCommand::DeleteSubscription { request_id, name: holder.name.clone() };
        match self.cluster.change(&command, Deadline::after(PEER_CALL_TIMEOUT)).await {
            Err(error) if error.reason() != Reason::SubscriptionNotFound => Err(error),
            _ => Ok(()),
        }
    }
}
