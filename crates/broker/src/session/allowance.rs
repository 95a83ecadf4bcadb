//! Passes the credit that a subscriber grants on to the dispatcher, no faster than the subscriber's quotas allow. So
//! throttled messages aren't delivered, and no ack deadline runs for them.

use quorate_model::SubscriptionName;
use quorate_model::access::Resource;

use super::Session;
use crate::access::quotas::Meters;
use crate::delivery::dispatch::{Credit, CreditWindow};

pub(super) struct Allowance {
    session: Session,
    subscription: SubscriptionName,
    window: CreditWindow,
    /// Credit from the client that hasn't been released to the window yet.
    kept: Credit,
}

impl Allowance {
    /// Starts with an empty credit window.
    pub(crate) fn new(session: &Session, subscription: &SubscriptionName) -> Self {
        let window = CreditWindow::new(Credit::default());
        Self { session: session.clone(), subscription: subscription.clone(), window, kept: Credit::default() }
    }

    pub(super) fn window(&self) -> &CreditWindow {
        &self.window
    }

    /// Adds credit that the client has granted.
    pub(crate) fn put(&mut self, more: Credit) {
        self.kept.messages = self.kept.messages.saturating_add(more.messages);
        self.kept.bytes = self.kept.bytes.saturating_add(more.bytes);
        self.release_credit();
    }

    /// The bytes of unused credit at this node, whether they were released to the window or not.
    pub(crate) fn bytes(&self) -> u64 {
        self.kept.bytes + self.window.bytes()
    }

    /// Charges the bytes of deliveries.
    pub(crate) fn charge(&mut self, bytes: usize) {
        self.meters().charge(Resource::Out, bytes);
        if self.kept != Credit::default() {
            self.release_credit();
        }
    }

    /// Resolves when more credit may be released.
    pub(super) async fn ready(&self) {
        if self.kept == Credit::default() {
            std::future::pending().await
        }
        tokio::time::sleep(self.meters().pause(Resource::Out)).await;
    }

    /// Releases as much credit to the window as the quotas allow for one second.
    pub(super) fn release_credit(&mut self) {
        let meters = self.meters();
        if meters.delay(Resource::Out).is_some()
            && let Some(subscription) = self.session.cluster.map.current().subscription(self.subscription.as_str())
        {
            self.session.broker.diagnostics.samples.set_throttled(subscription.id);
        }
        let room = meters.room(Resource::Out).map(|room| room.saturating_sub(self.window.bytes()));
        let bytes = room.map_or(self.kept.bytes, |room| room.min(self.kept.bytes));
        let messages = std::mem::take(&mut self.kept.messages);
        self.kept.bytes -= bytes;
        if messages > 0 || bytes > 0 {
            self.window.put(Credit { messages, bytes });
        }
    }

    fn meters(&self) -> Meters {
        let Session { broker, cluster, caller, .. } = &self.session;
        broker.access.quotas.on(&cluster.map.current(), caller, [self.subscription.as_str()])
    }
}
