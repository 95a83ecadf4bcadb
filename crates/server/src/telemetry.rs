//! Sets up the logs and traces of the process.

mod escaping;

use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use logroller::{LogRoller, LogRollerBuilder, Rotation, RotationSize};
use quorate_broker::metrics::DROPPED_LINES;
use quorate_broker::metrics::spans::Exporter;
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;

use self::escaping::{EscapedFields, WithoutKeys};
use crate::config::{Config, LogConfig, LogFile, LogFormat};

/// Lines that may wait for `log.file`. Further ones are dropped: a slow disk must not stop consensus.
const WAITING_LINES: usize = 16_384;

/// Why logging could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// `log.level` isn't a list of directives.
    #[error(
        "log.level: {level:?} isn't accepted ({why}); expected a level or directives such as `info,quorate_server=debug`"
    )]
    Level {
        /// As configured.
        level: String,
        /// What is wrong with it.
        why: String,
    },
    /// `log.file` can't be opened.
    #[error("log.file: {} can't be written: {why}", file.display())]
    File {
        /// As configured.
        file: PathBuf,
        /// The cause.
        why: String,
    },
    /// The exporter of spans can't be started.
    #[error("tracing.endpoint: {0}")]
    Tracing(String),
}

/// Checks `log.level`.
///
/// # Errors
/// [`TelemetryError::Level`].
pub(crate) fn filter(config: &LogConfig) -> Result<EnvFilter, TelemetryError> {
    EnvFilter::builder()
        .parse(with_split_crates(&config.level))
        .map_err(|error| TelemetryError::Level { level: config.level.clone(), why: error.to_string() })
}

/// Repeats each log directive for `quorate_server` for the crates that were part of it in version 0.1, so that old
/// filters keep working.
fn with_split_crates(level: &str) -> String {
    let renamed = level.split(',').filter(|directive| directive.trim_start().starts_with("quorate_server")).flat_map(
        |directive| {
            ["quorate_broker", "quorate_api", "quorate_pubsub"]
                .map(|name| directive.replacen("quorate_server", name, 1))
        },
    );
    // The user's directives come last, so that one that names such a crate itself takes precedence.
    renamed.chain([level.to_owned()]).collect::<Vec<_>>().join(",")
}

/// Flushes spans and log lines when it is dropped.
pub(crate) struct Telemetry {
    _spans: Option<Exporter>,
    _lines: Option<WorkerGuard>,
    reopens: Arc<AtomicBool>,
}

impl Telemetry {
    /// Makes the next line go to a newly opened `log.file`, for a tool that has moved the old one.
    pub(crate) fn reopen_log(&self) {
        self.reopens.store(true, Ordering::Release);
    }
}

/// The log file, which is opened again on request.
struct Reopening {
    settings: LogFile,
    file: LogRoller,
    reopens: Arc<AtomicBool>,
}

impl Write for Reopening {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.reopens.swap(false, Ordering::Acquire) {
            match rotating(&self.settings) {
                Ok(file) => self.file = file,
                Err(error) => tracing::warn!(%error, "the log stays in the file that is open"),
            }
        }
        self.file.write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Sets up logs and traces as configured. Must be called outside a runtime.
pub(crate) fn start(config: &Config) -> Result<Telemetry, TelemetryError> {
    let mut lines = None;
    let reopens = Arc::default();
    if let Some(file) = &config.log_file {
        let file = Reopening { file: rotating(file)?, settings: file.clone(), reopens: Arc::clone(&reopens) };
        let (writer, guard) = NonBlockingBuilder::default().buffered_lines_limit(WAITING_LINES).finish(file);
        DROPPED_LINES.get_or_init(|| writer.error_counter());
        write_to(BoxMakeWriter::new(writer), false, &config.log)?;
        lines = Some(guard);
    } else {
        install(&config.log)?;
    }
    let instance = config.node.client_address.as_ref().unwrap_or(&config.listen.client);
    let spans = config.tracing_endpoint.as_ref().map(|endpoint| Exporter::start(endpoint, instance)).transpose();
    Ok(Telemetry { _spans: spans.map_err(|error| TelemetryError::Tracing(error.to_string()))?, _lines: lines, reopens })
}

fn rotating(LogFile { file, file_bytes, files }: &LogFile) -> Result<LogRoller, TelemetryError> {
    let failed = |why: &dyn ToString| TelemetryError::File { file: file.to_owned(), why: why.to_string() };
    let path = std::path::absolute(file).map_err(|error| failed(&error))?;
    let (directory, name) = path.parent().zip(path.file_name()).ok_or_else(|| failed(&"it is a directory"))?;
    let roller = LogRollerBuilder::new(directory, Path::new(name))
        .rotation(Rotation::SizeBased(RotationSize::Bytes(*file_bytes)));
    roller.max_keep_files(files - 1).graceful_shutdown(true).build().map_err(|error| failed(&error))
}

/// Sends the logs of this process to standard error. If they are set up already, leaves them as they are.
///
/// # Errors
/// [`TelemetryError::Level`].
pub fn install(config: &LogConfig) -> Result<(), TelemetryError> {
    let colours = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    write_to(BoxMakeWriter::new(io::stderr), colours, config)
}

fn write_to(writer: BoxMakeWriter, colours: bool, config: &LogConfig) -> Result<(), TelemetryError> {
    let logs = tracing_subscriber::fmt().with_env_filter(filter(config)?).with_writer(WithoutKeys(writer));
    let installed = match config.format {
        LogFormat::Human => logs.with_ansi(colours).fmt_fields(EscapedFields).try_init(),
        LogFormat::Json => logs.json().flatten_event(true).try_init(),
    };
    // The installation fails if a program that embeds the node has set up its own logging, which then stays in place.
    let _ = installed;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::with_split_crates;

    #[test]
    fn a_log_filter_for_the_server_crate_also_applies_to_the_broker_crate() {
        assert_eq!(with_split_crates("info"), "info");
        let extended = with_split_crates("warn,quorate_server::dispatch=debug");
        assert!(extended.starts_with("quorate_broker::dispatch=debug,"), "{extended}");
        assert!(extended.ends_with(",warn,quorate_server::dispatch=debug"), "{extended}");
    }
}
