//! Lets the application finish a burst of messages or acknowledgements, so that they travel together.
//!
//! The worker task of a publisher or subscriber is woken by the first item of a burst, and tokio interrupts the
//! application's task after every few dozen items. A worker that sent at once would split one burst into several
//! batches, each of which costs the cluster a replication round and an fsync.

use tokio::sync::mpsc::UnboundedReceiver;

/// The smallest number of items that starts a burst. Fewer are sent without delay.
const BURST_MIN: usize = 4;

/// How often a worker yields for one burst at most.
const YIELDS_MAX: usize = 16;

/// A burst in progress. It uses no timer, and ends as soon as the application adds nothing.
pub(crate) struct Burst {
    yields_left: usize,
}

impl Burst {
    /// Starts a burst. `items` counts what was just received from the application, or the receipts that were just
    /// resolved.
    pub(crate) fn after(items: usize) -> Self {
        Self { yields_left: if items >= BURST_MIN { YIELDS_MAX } else { 0 } }
    }

    /// Lets the application run, and returns the first item that it has added.
    pub(crate) async fn next<T>(&mut self, items: &mut UnboundedReceiver<T>) -> Option<T> {
        self.yields_left = self.yields_left.checked_sub(1)?;
        tokio::task::yield_now().await;
        items.try_recv().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the items that a burst takes from an application that adds one item each time it runs.
    async fn taken(first_items: usize, turns: usize) -> usize {
        let (sender, mut items) = tokio::sync::mpsc::unbounded_channel();
        let mut burst = Burst::after(first_items);
        let mut taken = 0;
        let application = async {
            for _ in 0..turns {
                sender.send(()).expect("the receiver is there");
                tokio::task::yield_now().await;
            }
        };
        let worker = async {
            while burst.next(&mut items).await.is_some() {
                taken += 1;
            }
        };
        tokio::join!(application, worker);
        taken
    }

    #[tokio::test]
    async fn batching_yields_only_while_a_burst_continues_and_up_to_a_limit() {
        assert_eq!(taken(BURST_MIN, 3).await, 3);
        assert_eq!(taken(BURST_MIN, 100).await, YIELDS_MAX);
        assert_eq!(taken(BURST_MIN - 1, 3).await, 0);
    }
}
