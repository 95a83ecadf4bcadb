//! The rules for the subscriptions that the broker consumes itself: routes and pushes.

use super::{Content, Entry, Model, Place, Sender, State, Subscription};
use crate::reference::operations::{Name, Step, TopicName};

impl Model {
    /// Routes and push subscriptions need no client to reach their messages.
    pub(super) fn run_routes_and_pushes(&mut self) {
        for name in Name::ALL.iter().copied() {
            if self.subscriptions.get(&name).is_some_and(Subscription::runs_by_itself) {
                self.reach_messages(name);
                self.route_due_messages(name);
            }
        }
    }

    /// Whether a step gives a running route a job that its queue may already remove, as a seek back does.
    ///
    /// The route ends that job at once, so the queue can remove it just before the step or just after it. The queue's
    /// log is the same in both orders, but only in the second one does the route copy and count the job.
    pub(crate) fn routes_removable_job(&self, step: Step) -> bool {
        let is_queue = |name: &TopicName| self.topics.get(name).is_some_and(|topic| topic.settings.is_queue);
        let Some(queue) = step.topic(self).filter(is_queue) else { return false };
        let removable = self.removable(queue);
        let mut after = self.clone();
        if removable.is_empty() || after.apply_rule(step).is_err() {
            return false;
        }

        let mut routes = after.subscriptions_of(queue).filter(|it| it.route.is_some());
        routes.any(|route| after.due(route).any(|(place, _, it)| removable.contains(&place) && route.owes(place, it)))
    }

    /// A route publishes each due message once. It fails for a message if an expression fails, or if the destination
    /// refuses the copy. A failed message becomes a dead letter.
    fn route_due_messages(&mut self, name: Name) -> Option<()> {
        let subscription = self.subscriptions.get(&name)?;
        let route = subscription.route?;
        let destination = self.topics.get(&route.to)?.settings;
        let copy_of = |(place, _, content): (Place, &Entry, &Content)| {
            // In a closed cluster, a route that changes a dead letter renames the attribute with its source topic.
            let letter = content.letter.clone().filter(|_| !(route.transforms && self.is_closed));
            let copy = Content { letter, redriven_to: None, ..destination.copy_of(content) };
            let has_failed = (route.transforms && content.kind.is_none()) || destination.cannot_compact(&copy);
            (place, (!has_failed).then_some(copy))
        };
        let copies = Vec::from_iter(self.due(subscription).map(copy_of));

        let sender = Sender::Route(subscription.topic);
        let now_ms = self.now_ms;
        for (place, copy) in copies {
            let (subscription, topic) = self.subscription_with_topic(name).ok()?;
            if let Some(copy) = copy {
                subscription.handle(place, State::Done, topic);
                self.topics.get_mut(&route.to)?.incoming.push((sender, copy));
            } else {
                // A failed copy uses up all attempts at once.
                let attempts = subscription.dead_letters?.attempts;
                subscription.entries.entry(place).and_modify(|entry| entry.failed_attempts = attempts);
                subscription.totals.redelivered += u64::from(attempts.saturating_sub(1));
                subscription.dead_letter(place, topic, now_ms);
            }
        }
        Some(())
    }
}
