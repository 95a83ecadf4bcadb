//! Tells sessions which of their deliveries they should return unstarted (a recall), and which have lost their leases
//! because the message was cancelled.

use std::collections::BTreeMap;

use quorate_model::AckId;
use quorate_model::partition::subscription::deliver::{Notice, NoticeKind, SessionId};

use super::DispatchLoop;
use crate::delivery::dispatch::{AckKind, AckOutcome, AckResult, Event};
use crate::platform::limits::ACK_IDS_MAX;

impl DispatchLoop {
    /// Lets the dispatcher complete its cancels and find expired deliveries, and sends its notices.
    pub(super) fn follow_recalls(&mut self, now_ms: u64) {
        self.dispatcher.follow_recalls(now_ms, self.clock.time_of_day_ms());

        let mut recalled: BTreeMap<SessionId, Vec<AckId>> = BTreeMap::new();
        for Notice { session, lease, position, kind } in self.dispatcher.notices() {
            let delivery = self.ack_id(lease, position);
            match kind {
                NoticeKind::Recall => recalled.entry(session).or_default().push(delivery),
                NoticeKind::LeaseLost => {
                    // No extension was asked for. But the released SDKs already treat this result as the loss of a
                    // lease.
                    let result = AckResult { delivery, action: AckKind::Extend, outcome: AckOutcome::LeaseLost };
                    self.notify(session, Event::AckResult(result));
                }
            }
        }

        for (session, deliveries) in recalled {
            deliveries.chunks(ACK_IDS_MAX).for_each(|chunk| self.notify(session, Event::Recalled(chunk.to_vec())));
        }
    }

    /// Sends an event to a session, unless it has left.
    fn notify(&self, session: SessionId, event: Event) {
        if let Some(session) = self.sessions.get(&session) {
            session.send(event);
        }
    }
}
