//! [`TaskChecks`]: before a task is published, the bus checks that its subscription exists. A check is a call of its
//! own, and costs far more than a task in a batch, so concurrent submissions of the same task name share checks.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::Mutex as AsyncMutex;

use super::lock;
use crate::error::ClientError;

/// When the map has this many task names, the names without a submission in progress are removed.
const NAMES_MAX: usize = 1_000;

#[derive(Default)]
pub(super) struct TaskChecks(Mutex<BTreeMap<String, Arc<Checks>>>);

#[derive(Default)]
struct Checks {
    /// Checks are numbered from 1. This is the number of the check that started last.
    started: AtomicU64,
    /// The number of the newest successful check. Locked during a check; the lock is fair, so tasks keep their order.
    passed: AsyncMutex<u64>,
}

impl TaskChecks {
    /// Awaits `check`, unless a check of another caller starts after this call and succeeds. A check that started
    /// earlier doesn't count, because it could have missed a deletion of the subscription.
    pub(super) async fn run<T>(
        &self,
        name: &str,
        check: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<(), ClientError> {
        let checks = self.of(name);
        let earlier = checks.started.load(Ordering::SeqCst);
        let mut passed = checks.passed.lock().await;
        if *passed <= earlier {
            let number = checks.started.fetch_add(1, Ordering::SeqCst) + 1;
            check.await?;
            *passed = number;
        }
        Ok(())
    }

    fn of(&self, name: &str) -> Arc<Checks> {
        let mut by_name = lock(&self.0);
        if by_name.len() >= NAMES_MAX {
            by_name.retain(|_, checks| Arc::strong_count(checks) > 1);
        }
        Arc::clone(by_name.entry(name.to_owned()).or_default())
    }
}
