//! The workloads, and the stages of a run.

pub mod administrator;
mod counting;
pub mod kafka;
pub mod log;
pub mod lulls;
pub mod metadata;
pub(crate) mod misbehaving;
pub mod operator;
pub mod queue;
pub mod routes;
pub mod sagas;
pub mod schedules;
pub mod store;
pub mod streams;
pub mod transactions;

use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use parking_lot::Mutex;
use quorate_client::{Client, ClientError};
use tokio::sync::watch;

use crate::checker::Expected;
use crate::history::Recorder;
use crate::world::{Access, World};

/// The longest delivery timeout of any publisher.
pub const PUBLISH_DEADLINE: Duration = Duration::from_secs(10);

/// A workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Job {
    /// Publish to a topic and read it.
    Log,
    /// Like `log`, with timeouts so short that many batches are resent.
    Retries,
    /// Create, update and delete topics of the same names.
    Metadata,
    /// Publish to a topic, and consume it through three subscriptions.
    Queue,
    /// Write to several topics in transactions.
    Transactions,
    /// Publish to a topic that routes copy and distribute.
    Routes,
    /// Race to append to a few streams with expected versions.
    Streams,
    /// Run sagas whose steps fail, hang, and miss their deadlines.
    Sagas,
    /// Produce, consume in a group and run transactions, in Kafka's protocol.
    Kafka,
    /// Get, put, delete and compare-and-set in a key-value store that is compacted all the time, and watch it.
    Store,
    /// Like `queue`, with members of Kafka's share groups beside the subscribers.
    Shares,
    /// Run, pause and replace schedules, and cancel delayed messages.
    Schedules,
}

impl Job {
    /// Its name, as on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::Retries => "retries",
            Self::Metadata => "metadata",
            Self::Queue => "queue",
            Self::Transactions => "transactions",
            Self::Routes => "routes",
            Self::Streams => "streams",
            Self::Sagas => "sagas",
            Self::Kafka => "kafka",
            Self::Store => "store",
            Self::Shares => "shares",
            Self::Schedules => "schedules",
        }
    }

    /// Whether it consumes through the subscriptions of [`queue`].
    #[must_use]
    pub fn is_queue(self) -> bool {
        matches!(self, Self::Queue | Self::Shares)
    }

    /// Adds its processes.
    pub fn start(self, world: &mut dyn World, course: &RunState, load: &log::Load) {
        match self {
            Self::Log | Self::Retries => log::start(world, course, load),
            Self::Metadata => metadata::start(world, course, load),
            Self::Queue | Self::Shares => queue::start(world, course, load, self == Self::Shares),
            Self::Transactions => transactions::start(world, course, load),
            Self::Routes => routes::start(world, course, load),
            Self::Streams => streams::start(world, course, load),
            Self::Sagas => sagas::start(world, course),
            Self::Kafka => kafka::start(world, course, load),
            Self::Store => store::start(world, course, load),
            Self::Schedules => schedules::start(world, course, load),
        }
    }

    /// The coverage that the workload must reach, besides faults.
    #[must_use]
    pub fn expected(self, load: &log::Load) -> Expected {
        match self {
            Self::Log | Self::Retries => Expected {
                partitions: load.partitions,
                trimmed: load.keep_messages.is_some(),
                final_reads: log::Load::FINAL_READS,
                repeats: self == Self::Retries,
                // The metadata group and the partitions.
                groups: 1 + load.partitions as usize,
                ..Expected::default()
            },
            Self::Transactions => Expected { transactions: true, groups: transactions::GROUPS, ..Expected::default() },
            Self::Routes => Expected { routes: true, groups: routes::GROUPS, ..Expected::default() },
            Self::Streams => Expected { streams: true, groups: streams::GROUPS, ..Expected::default() },
            Self::Store => Expected { store: true, groups: store::GROUPS, ..Expected::default() },
            Self::Schedules => Expected { schedules: true, groups: schedules::GROUPS, ..Expected::default() },
            Self::Sagas => Expected { sagas: true, groups: sagas::GROUPS, ..Expected::default() },
            Self::Kafka => Expected {
                kafka: true,
                partitions: kafka::PARTITIONS,
                final_reads: 1,
                groups: kafka::GROUPS,
                ..Expected::default()
            },
            Self::Metadata => Expected { topics: true, groups: 1, ..Expected::default() },
            Self::Queue | Self::Shares => Expected {
                share_groups: self == Self::Shares,
                partitions: load.partitions,
                // A queue may be empty by then, and only reads with content count.
                final_reads: if load.is_queue { 0 } else { log::Load::FINAL_READS },
                freed: load.is_queue,
                subscriptions: queue::SUBSCRIPTIONS.len(),
                expiries: true,
                // The metadata group, the partitions, and the dead-letter partition.
                groups: 2 + load.partitions as usize,
                ..Expected::default()
            },
        }
    }
}

/// Closes the cluster if the run asks for that, creates what the workload needs, and lets the faults begin.
async fn set_up<F: Future<Output = Result<(), ClientError>>>(course: RunState, create: fn(RunState) -> F) {
    administrator::close(&course).await;
    // Until all nodes have registered, topics with several replicas are refused.
    until_ok(|| create(course.clone())).await;
    course.enter(Stage::Faults);
}

/// Repeats an operation until it succeeds. The run's own time limit ends one that never does.
async fn until_ok<T, F: Future<Output = Result<T, ClientError>>>(attempt: impl Fn() -> F) -> T {
    loop {
        match attempt().await {
            Ok(done) => return done,
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

/// The stages of a run, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The nodes start, and the topic is created.
    SetUp,
    /// Clients work while faults come and go.
    Faults,
    /// Clients work, and there are no more faults.
    Calm,
    /// Clients start no new requests, and wait for those in flight.
    Drain,
    /// Clients run their final reads.
    Final,
}

/// The state that all clients of a run share: its stage, its recorder, and access to the cluster. Cheap to clone.
#[derive(Clone)]
pub struct RunState {
    stage: Arc<watch::Sender<Stage>>,
    at_work: Arc<Mutex<Vec<String>>>,
    recorder: Recorder,
    access: Access,
}

impl RunState {
    /// Creates the state in the first stage.
    #[must_use]
    pub fn new(recorder: Recorder, access: Access) -> Self {
        Self { stage: Arc::new(watch::Sender::new(Stage::SetUp)), at_work: Arc::default(), recorder, access }
    }

    /// The current stage.
    #[must_use]
    pub fn stage(&self) -> Stage {
        *self.stage.borrow()
    }

    /// Advances to a stage.
    pub fn enter(&self, stage: Stage) {
        self.stage.send_replace(stage);
    }

    /// Resolves once a stage has begun.
    pub async fn reached(&self, stage: Stage) {
        let mut stages = self.stage.subscribe();
        // The sender lives in `self`, so it can't be gone.
        let _ = stages.wait_for(|now| *now >= stage).await;
    }

    /// Where operations are recorded.
    #[must_use]
    pub fn recorder(&self) -> &Recorder {
        &self.recorder
    }

    /// The factory of clients.
    #[must_use]
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// A new client of the cluster.
    ///
    /// # Errors
    /// If the addresses are malformed.
    pub fn client(&self) -> Result<Client, ClientError> {
        self.access.client()
    }

    /// Returns a guard. The final reads begin only after all guards are dropped.
    #[must_use]
    pub fn begin_work(&self, process: &str) -> Work {
        self.at_work.lock().push(process.to_owned());
        Work { process: process.to_owned(), at_work: Arc::clone(&self.at_work) }
    }

    /// The processes that hold a [`Work`] guard.
    #[must_use]
    pub fn at_work(&self) -> Vec<String> {
        self.at_work.lock().clone()
    }
}

/// A guard that delays the final reads until it is dropped.
#[derive(Debug)]
pub struct Work {
    process: String,
    at_work: Arc<Mutex<Vec<String>>>,
}

impl Drop for Work {
    fn drop(&mut self) {
        self.at_work.lock().retain(|process| *process != self.process);
    }
}
