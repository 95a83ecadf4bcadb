//! [`Tasks`]: starts this crate's own tasks, so that no panic goes unnoticed. A lint forbids a bare `spawn`.
//!
//! The tasks that openraft starts are watched by the supervisor of their group instead.

use std::any::Any;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::{Arc, OnceLock};

use futures::FutureExt as _;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::groups::RaftGroups;

/// Is called with the name of a task that has panicked, and with the panic's message.
type PanicObserver = Box<dyn Fn(&'static str, &str) + Send + Sync>;

/// Starts the tasks of one node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Tasks {
    shared: Arc<Shared>,
}

struct Shared {
    /// The runtime of consensus.
    runtime: Handle,
    /// The first fatal error. The node must stop once it is set.
    failure: watch::Sender<Option<String>>,
    observer: OnceLock<PanicObserver>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OnPanic {
    Report,
    StopNode,
}

impl Tasks {
    pub(crate) fn new(runtime: Handle) -> Self {
        Self { shared: Arc::new(Shared { runtime, failure: watch::Sender::new(None), observer: OnceLock::new() }) }
    }

    /// Runs one request or one attempt, on the caller's runtime. Its panic is reported, and the node continues: the
    /// same request could otherwise stop every replica in turn.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.start(&Handle::current(), name, OnPanic::Report, work)
    }

    /// Runs a task that nothing starts again, on the runtime of consensus. Its panic is reported, and stops the node.
    pub(crate) fn spawn_essential<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.start(&self.shared.runtime, name, OnPanic::StopNode, work)
    }

    /// Spawns `work`, and reports its panic. The returned handle still shows the panic as its error. The wrapper uses
    /// combinators, because an `async` block would take the memory of `work` twice.
    #[allow(clippy::disallowed_methods, reason = "the only spawn of this crate")]
    fn start<T: Send + 'static>(
        &self,
        runtime: &Handle,
        name: &'static str,
        on_panic: OnPanic,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let shared = Arc::clone(&self.shared);
        runtime.spawn(AssertUnwindSafe(work).catch_unwind().map(move |outcome| match outcome {
            Ok(output) => output,
            Err(panic) => {
                shared.note_panic(name, on_panic, &*panic);
                resume_unwind(panic)
            }
        }))
    }
}

impl Shared {
    fn note_panic(&self, task: &'static str, on_panic: OnPanic, panic: &(dyn Any + Send)) {
        let text = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref::<String>().map(String::as_str));
        let why = text.unwrap_or("no message");
        // A timer panics if it is polled while its runtime shuts down.
        if why.contains("being shutdown") {
            return;
        }

        match self.observer.get() {
            Some(observer) => observer(task, why),
            None => tracing::error!(task, why, "a background task panicked"),
        }
        if on_panic == OnPanic::StopNode {
            self.fail(format!("the task {task} panicked"));
        }
    }

    fn fail(&self, reason: String) {
        self.failure.send_if_modified(|failure| failure.is_none() && failure.replace(reason).is_none());
    }
}

impl RaftGroups {
    /// Watches for a fatal error, such as a storage failure. The node must stop once it is set.
    #[must_use]
    pub fn failure(&self) -> watch::Receiver<Option<String>> {
        self.tasks().shared.failure.subscribe()
    }

    pub(crate) fn report_failure(&self, reason: String) {
        self.tasks().shared.fail(reason);
    }

    /// Passes the task's name and the message of each later panic to `observer`, instead of logging them. Only the
    /// first call has an effect.
    pub fn observe_panics(&self, observer: impl Fn(&'static str, &str) + Send + Sync + 'static) {
        _ = self.tasks().shared.observer.set(Box::new(observer));
    }

    pub(crate) fn tasks(&self) -> &Tasks {
        self.peers().tasks()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use parking_lot::Mutex;

    use super::*;
    use crate::cluster_tests::Cluster;

    async fn planted_panic() {
        panic!("planted");
    }

    #[tokio::test]
    async fn every_panic_is_reported_but_only_a_panic_in_an_essential_task_stops_the_node() {
        let cluster = Cluster::start().await;
        let groups = &cluster.nodes[&1].groups;
        let panics = Arc::new(Mutex::new(Vec::new()));
        let observed = Arc::clone(&panics);
        groups.observe_panics(move |task, why| observed.lock().push(format!("{task}: {why}")));

        assert!(groups.tasks().spawn("request", planted_panic()).await.unwrap_err().is_panic());
        assert_eq!(*groups.failure().borrow(), None);

        assert!(groups.tasks().spawn_essential("supervisor", planted_panic()).await.unwrap_err().is_panic());
        assert_eq!(groups.failure().borrow().as_deref(), Some("the task supervisor panicked"));
        assert_eq!(*panics.lock(), ["request: planted", "supervisor: planted"]);
    }
}
