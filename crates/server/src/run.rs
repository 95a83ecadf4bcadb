//! Runs a node as a process: runtimes, logging and signal handling.

use std::fmt::Write as _;
use std::sync::Arc;
use std::{io, thread};

use quorate_model::Reason;
use quorate_storage::RocksOptions;
use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::{error, info, warn};

use crate::config::{self, Config, DataDirError};
use crate::env::SystemEnv;
use crate::node::{CertificateError, JwtKeysError, Node, NodeFailure, Runtimes, StartError};
use crate::open_files::OpenFiles;
use crate::telemetry::{self, Telemetry, TelemetryError};
use crate::workers::Workers;

/// Why a server process failed. The caller prints the error and exits with code 1.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Creating threads or signal handlers failed.
    #[error("cannot set up the process: {0}")]
    Process(#[from] io::Error),
    /// Logging can't be set up.
    #[error(transparent)]
    Telemetry(#[from] TelemetryError),
    /// The node didn't start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The node failed while running.
    #[error(transparent)]
    Failed(#[from] NodeFailure),
}

/// Runs a node until SIGTERM or SIGINT, then drains it; a second signal ends it at once. SIGHUP reloads its
/// certificates and reopens its log. Blocks; must not be called from within a runtime.
///
/// # Errors
/// [`RunError`]: the node didn't start, or its disk failed.
pub fn run(mut config: Config) -> Result<(), RunError> {
    let telemetry = telemetry::start(&config)?;
    let logs_to_file = config.log_file.is_some();
    let files = OpenFiles::raise();
    if let Some(complaint) = files.complaint(config.limits.connections) {
        warn!("{complaint}");
    }
    config.limits.connections = config.limits.connections.min(files.connections());
    let exposed_key = config::machine::exposed_keys(&config);
    for warning in quorate_model::sabotage::warning().into_iter().chain(config.warnings()).chain(exposed_key) {
        warn!("{warning}");
    }
    let consensus = Workers::start("quorate-consensus", config.limits.threads)?;
    let requests = Workers::start("quorate-front", config.limits.threads)?;
    let cleanup = Workers::start("quorate-cleanup", 1)?;
    let runtimes = Runtimes {
        cleanup: cleanup.handle().clone(),
        consensus: consensus.handle().clone(),
        requests: requests.handle().clone(),
    };
    let ended = requests.handle().block_on(run_until_signal(config, runtimes, files, &telemetry));
    if let Some(error) =
        ended.as_ref().err().filter(|error| logs_to_file && error.reason() != Some(Reason::NodeRemoved))
    {
        error!("{error}");
    }
    // Open client connections must not keep the process from exiting.
    requests.shutdown_background();
    cleanup.shutdown_background();
    consensus.shutdown_background();
    ended
}

impl RunError {
    /// The error reason, if there is one. `quorate explain` describes it.
    #[must_use]
    pub fn reason(&self) -> Option<Reason> {
        match self {
            Self::Start(error) => error.reason(),
            Self::Failed(failure) => Some(failure.reason),
            Self::Process(_) | Self::Telemetry(_) => None,
        }
    }
}

/// Why a node with this configuration wouldn't start.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// The operating system refused a resource.
    #[error("cannot set up the check: {0}")]
    Process(#[from] io::Error),
    /// `log.level` can't be used.
    #[error(transparent)]
    Telemetry(#[from] TelemetryError),
    /// The data directory can't be used.
    #[error(transparent)]
    Directory(#[from] DataDirError),
    /// The certificate for clients can't be used.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// The JWT verification keys can't be used.
    #[error(transparent)]
    JwtKeys(#[from] JwtKeysError),
}

/// Checks what only a running process would find, without starting one or changing anything. Returns the report that
/// `quorate server check` prints.
///
/// # Errors
/// [`CheckError`]: what would keep the node from starting.
pub fn check(config: &Config) -> Result<String, CheckError> {
    telemetry::filter(&config.log)?;
    let directory = config::machine::directory(config)?;
    let certificate =
        quorate_broker::node::check_certificate(&config.for_broker())?.map(|complaint| complaint.to_string());
    // Use a separate thread: the caller may be in a runtime, where another runtime can't be run or dropped.
    let check_keys = || -> Result<(), CheckError> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(runtime.block_on(quorate_broker::node::check_jwt_keys(&config.for_broker()))?)
    };
    let checked = thread::scope(|scope| scope.spawn(check_keys).join());
    checked.map_err(|_| io::Error::other("the check of jwt.keys_file or jwt.keys_url panicked"))??;
    let mut report = config.report();
    let warnings = config::machine::ports(config).into_iter().chain(certificate);
    for warning in warnings.chain(config::machine::exposed_keys(config)) {
        let _ = writeln!(report, "warning: {warning}");
    }
    if let Some(complaint) = OpenFiles::allowed().complaint(config.limits.connections) {
        let _ = writeln!(report, "warning: {complaint}");
    }
    let _ = writeln!(report, "data directory: {directory}");
    Ok(report)
}

/// Finds startup obstacles for a stopped node that [`check`] doesn't report. Returns pairs of cause and remedy.
#[must_use]
pub fn obstacles(config: &Config) -> Vec<(String, &'static str)> {
    let ports = config::machine::ports(config).into_iter();
    let ports =
        ports.map(|cause| (cause, "change the setting; `ss -ltnp` shows who has a port, `ip address` the addresses"));
    config::machine::obstacles(config).into_iter().chain(ports).collect()
}

async fn run_until_signal(
    config: Config,
    runtimes: Runtimes,
    files: OpenFiles,
    telemetry: &Telemetry,
) -> Result<(), RunError> {
    let mut signals = Signals::new(telemetry)?;
    // This memory is for the database alone. Replicas' tail caches and dispatchers' queues have separate budgets.
    let memory_bytes = config.storage.memory_bytes;
    let open_files = files.database();
    let storage = RocksOptions { memory_bytes, open_files, journal: config.storage.journal, ..RocksOptions::default() };
    config::machine::check_key(&config).map_err(StartError::from)?;
    let max_reserve = Some(config.storage.max_reserve_bytes);
    let env = SystemEnv { storage, key_file: config.storage.key_file.clone(), max_reserve };
    let node = tokio::select! {
        started = Node::start(Arc::new(env), config, runtimes) => started?,
        // Startup may be waiting to join a cluster. The node serves nothing yet, so it needs no drain.
        name = signals.next() => {
            info!(signal = name, "told to stop before the node has started");
            return Ok(());
        }
    };
    tokio::select! {
        name = signals.next() => info!(signal = name, "told to stop"),
        // Exit without flushing: writing to a failed disk has unknown effects.
        failure = node.failed() => return Err(failure.into()),
    }
    tokio::select! {
        () = node.shutdown() => {}
        name = signals.next() => warn!(signal = name, "told to stop again: stopping at once"),
    }
    Ok(())
}

struct Signals<'a> {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    telemetry: &'a Telemetry,
}

impl<'a> Signals<'a> {
    fn new(telemetry: &'a Telemetry) -> io::Result<Self> {
        let terminate = signal(SignalKind::terminate())?;
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self { terminate, interrupt, hangup: signal(SignalKind::hangup())?, telemetry })
    }

    /// The next signal that stops the node. Handles SIGHUP meanwhile.
    async fn next(&mut self) -> &'static str {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return "SIGTERM",
                _ = self.interrupt.recv() => return "SIGINT",
                Some(()) = self.hangup.recv() => {
                    self.telemetry.reopen_log();
                    info!(signal = "SIGHUP", "reopening the log and reloading certificates; settings need a restart");
                    quorate_broker::node::reload_certificates();
                }
            }
        }
    }
}
