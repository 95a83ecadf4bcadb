//! [`Slots`]: shares a node's concurrent push requests among the owners of subscriptions (docs/design/limits.md).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_model::access::Caller;
use quorate_model::{ClusterMap, SubscriptionId, SubscriptionInfo, TopicUse};
use tokio::sync::watch;

/// A holder gets another slot only while it has fewer than this many times the free slots. So no single holder can take
/// them all.
const HELD_PER_FREE: usize = 2;

/// The owner of a subscription, or the subscription itself if it has none.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holder {
    Owner(Caller),
    Subscription(SubscriptionId),
}

/// The limit on a node's concurrent push requests. Each request occupies one slot.
pub(super) struct Slots {
    free: watch::Sender<usize>,
    holders: Mutex<BTreeMap<Holder, Weak<SlotHolder>>>,
}

/// One holder's access to the slots.
pub(super) struct SlotHolder {
    free: watch::Sender<usize>,
    /// The number of slots that this holder has. It changes only while `free` is locked.
    held: Mutex<usize>,
    /// The holder's requests wait here in order, so that a free slot wakes only the first.
    queue: tokio::sync::Mutex<()>,
}

/// A slot, which is freed when it is dropped.
pub(super) struct Slot<'a>(&'a SlotHolder);

impl Holder {
    pub(super) fn of(map: &ClusterMap, subscription: &SubscriptionInfo) -> Self {
        let owner = map.owners.get(&subscription.id).and_then(|it| it.get(&TopicUse::Read(subscription.topic)));
        owner.map_or(Self::Subscription(subscription.id), |owner| Self::Owner(owner.caller.clone()))
    }
}

impl Slots {
    pub(super) fn new(count: usize) -> Self {
        Self { free: watch::Sender::new(count), holders: Mutex::default() }
    }

    pub(super) fn holder(&self, holder: Holder) -> Arc<SlotHolder> {
        let mut holders = self.holders.lock();
        holders.get(&holder).and_then(Weak::upgrade).unwrap_or_else(|| {
            holders.retain(|_, weak| weak.strong_count() > 0);
            let created =
                Arc::new(SlotHolder { free: self.free.clone(), held: Mutex::default(), queue: Default::default() });
            holders.insert(holder, Arc::downgrade(&created));
            created
        })
    }
}

impl SlotHolder {
    pub(super) async fn take(&self) -> Slot<'_> {
        let _first = self.queue.lock().await;
        let mut changes = self.free.subscribe();
        loop {
            let mut is_taken = false;
            // The closure returns `false`, so that no waiting request is woken: fewer free slots can't help any of
            // them.
            self.free.send_if_modified(|free| {
                let mut held = self.held.lock();
                is_taken = *held < HELD_PER_FREE * *free;
                if is_taken {
                    *free -= 1;
                    *held += 1;
                }
                false
            });
            if is_taken {
                return Slot(self);
            }
            // This can't fail, because `self.free` is a sender of the channel.
            let _ = changes.changed().await;
        }
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.0.free.send_modify(|free| {
            *free += 1;
            *self.0.held.lock() -= 1;
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::task::unconstrained;

    use super::*;
    use crate::platform::limits::PUSH_REQUESTS_MAX;

    fn take_all(holder: &SlotHolder) -> Vec<Slot<'_>> {
        std::iter::from_fn(|| unconstrained(holder.take()).now_or_never()).collect()
    }

    #[tokio::test]
    async fn an_owner_with_hanging_endpoints_leaves_slots_for_the_others() {
        let slots = Slots::new(PUSH_REQUESTS_MAX);
        let [first, again, second] = [1, 1, 2].map(|id| slots.holder(Holder::Subscription(SubscriptionId::new(id))));
        let hanging = take_all(&first);
        assert_eq!((hanging.len(), take_all(&again).len()), (1_024, 0));
        let held = take_all(&second);
        assert_eq!(held.len(), 342);
        let mut waiting = Box::pin(second.take());
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(hanging);
        assert!(waiting.now_or_never().is_some());
    }
}
