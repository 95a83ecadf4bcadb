//! The reasons that the broker may give for a message whose state is `unknown`.

use super::{Model, Place, Skip, State, Subscription};

impl Model {
    /// Whether `reason` is true of a message that shows as `unknown`. Several reasons can be true at once: a seek can
    /// pass a message that the filter doesn't match, and a queue can then remove that message.
    pub(crate) fn is_unknown_because(&self, subscription: &Subscription, place: Place, reason: &str) -> bool {
        let Some((entry, content)) = self.entry_at(subscription, place) else { return reason == "not_found" };
        match reason {
            // A seek to a snapshot skips a job again that has got another end since the snapshot.
            "handled_before" => {
                entry.state == State::Skipped(Skip::Start) || (subscription.has_lost_ends && entry.is_end_uncertain)
            }
            "filtered" => subscription.takes(entry, content) != Some(true) || entry.is_settled(),
            "before_start" => entry.is_settled(),
            "not_found" | "not_recorded" => true,
            _ => false,
        }
    }
}
