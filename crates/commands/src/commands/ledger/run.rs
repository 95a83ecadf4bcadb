//! `quorate ledger run`: signs a topic at an interval.

use super::{Ledger, read_key};
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::Output;
use crate::stop;
use crate::terminal::notice;
use crate::values::counted;
use clap::Args;
use prometheus::{IntGaugeVec, Opts, Registry, TextEncoder};
use quorate_archive::Store;
use quorate_archive::ledger::{Progress, Signer, is_transient};
use quorate_model::period::parse_duration;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Sign the messages of a topic into a ledger, until stopped
///
/// It first compares the retained messages with the ledger, and refuses a topic whose history differs. The cluster
/// never sees the key.
#[derive(Debug, Args)]
pub(crate) struct Run {
    /// Topic to sign
    topic: String,
    #[command(flatten)]
    ledger: Ledger,
    /// Pause between two rounds of signing, 100ms to 24h
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = pause)]
    every: Duration,
    /// Sign what the topic holds now, and exit; the exit code is 3 if messages were gone before they were signed
    #[arg(long, conflicts_with = "every")]
    once: bool,
    /// At the start, compare only this many of each partition's last signed messages; `ledger audit` compares all
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    compare_last: Option<u64>,
    /// File to rewrite after each round with the signer's lag, for the textfile collector of Prometheus
    #[arg(long, value_name = "FILE")]
    metrics_file: Option<PathBuf>,
}

/// The gauges that are written to `--metrics-file`, each with the labels `topic` and `partition`.
struct Metrics {
    registry: Registry,
    lag: IntGaugeVec,
    missed: IntGaugeVec,
    unlocked: IntGaugeVec,
    succeeded: IntGaugeVec,
}

impl Run {
    pub(super) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let key = read_key(&self.ledger.key)?;
        let location = &self.ledger.store;
        if !location.contains("://") {
            fs::create_dir_all(location).map_err(|error| Failure::from(error).during(location))?;
        }
        let client = connect.client()?;
        let store = Store::open(location)?;
        let mut signer =
            Signer::new(&client, &store, &key, &self.topic)?.comparing_last(self.compare_last.unwrap_or(u64::MAX));
        tokio::select! {
            ended = self.sign(&mut signer, output) => ended,
            () = stop::requested()? => match self.once {
                true => Err(Failure::new("stopped before everything was signed")),
                false => Ok(()),
            },
        }
    }

    async fn sign(&self, signer: &mut Signer<'_>, output: Output) -> Result<(), Failure> {
        let metrics = Metrics::new().map_err(|error| Failure::new(error.to_string()))?;
        // Errors of the first round end the command: they usually mean a wrong option.
        let first = signer.round().await?;
        self.report(&first, true, output)?;
        self.export(&metrics, &first)?;
        if self.once {
            return outcome(&first);
        }
        loop {
            tokio::time::sleep(self.every).await;
            match signer.round().await {
                Ok(round) => {
                    self.report(&round, false, output)?;
                    if let Err(failure) = self.export(&metrics, &round) {
                        notice!("{failure}");
                    }
                }
                Err(error) if is_transient(&error) => notice!("warning: {error}; trying again"),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Warns once if the store ignores the condition of a write, or if that couldn't be tested.
    fn warn_of_conditions(&self, round: &[Progress]) {
        static WARNING: std::sync::Once = std::sync::Once::new();
        if round.iter().any(|progress| progress.ignores_conditions) {
            WARNING.call_once(|| {
                notice!(
                    "warning: the store ignores the condition of a write (If-None-Match), so two signers, or one that \
                     restarts during an upload, can sign different trees; run only one signer, and move the ledger to \
                     another store"
                );
            });
        } else if round.iter().any(|progress| progress.is_test_denied) {
            let topic = &self.topic;
            WARNING.call_once(|| {
                notice!(
                    "warning: the credentials may not write {topic}/0/write-test, so the store's conditional writes \
                     (If-None-Match) are untested; allow that object, and restart the signer"
                );
            });
        }
    }

    fn report(&self, round: &[Progress], is_first: bool, output: Output) -> Result<(), Failure> {
        static UNLOCKED_WARNING: std::sync::Once = std::sync::Once::new();
        self.warn_of_conditions(round);

        for progress in round {
            let name = format!("{}/{}", self.topic, progress.partition);
            if progress.missed > 0 {
                let missed = counted(progress.missed, "message");
                notice!("warning: {name}: {missed} signed as missed, after retention or a deletion");
            }
            if progress.unlocked_writes > 0 {
                UNLOCKED_WARNING.call_once(|| {
                    notice!(
                        "warning: {name}: the store has neither a lock nor a conditional write for the checkpoint, so \
                         another signer's newer one may be replaced; run only one signer"
                    );
                });
            }
            if let Some(error) = &progress.error {
                notice!("warning: {name} isn't signed to its end: {error}");
            }
            if let Some(end) = progress.end_offset.filter(|_| is_first || progress.signed + progress.missed > 0) {
                let signed = counted(progress.signed, "message");
                output.result(progress, || format!("{name}: signed {signed}; the ledger ends at offset {end}"))?;
            }
        }
        Ok(())
    }

    fn export(&self, metrics: &Metrics, round: &[Progress]) -> Result<(), Failure> {
        let Some(path) = &self.metrics_file else { return Ok(()) };
        round.iter().for_each(|progress| metrics.record(&self.topic, progress));
        metrics.write(path).map_err(|failure| failure.during(format!("--metrics-file {}", path.display())))
    }
}

impl Metrics {
    fn new() -> prometheus::Result<Self> {
        let registry = Registry::new();
        let gauge = |name: &str, help: &str| {
            let gauge = IntGaugeVec::new(Opts::new(format!("quorate_ledger_{name}"), help), &["topic", "partition"])?;
            registry.register(Box::new(gauge.clone())).map(|()| gauge)
        };
        let lag = gauge("lag_messages", "Offsets that the last round left unsigned.")?;
        let missed = gauge("missed_messages", "Offsets signed as missed since the signer started.")?;
        let succeeded = gauge("success_timestamp_seconds", "End of the last complete round; 0: none yet.")?;
        let unlocked = gauge("unlocked_writes", "Checkpoints written without a lock or a condition since the start.")?;
        Ok(Self { registry, lag, missed, unlocked, succeeded })
    }

    fn record(&self, topic: &str, progress: &Progress) {
        let partition = progress.partition.to_string();
        let labels = [topic, partition.as_str()];
        let number = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
        if let Some(lag) = progress.lag {
            self.lag.with_label_values(&labels).set(number(lag));
        }
        self.missed.with_label_values(&labels).add(number(progress.missed));
        self.unlocked.with_label_values(&labels).add(number(progress.unlocked_writes));
        let succeeded = self.succeeded.with_label_values(&labels);
        if progress.error.is_none() {
            succeeded.set(jiff::Timestamp::now().as_second());
        }
    }

    /// Replaces the file atomically, because a collector may read it at any time.
    fn write(&self, path: &Path) -> Result<(), Failure> {
        let text = TextEncoder::new().encode_to_string(&self.registry.gather());
        let temporary = path.with_added_extension("tmp");
        fs::write(&temporary, text.map_err(|error| Failure::new(error.to_string()))?)?;
        Ok(fs::rename(temporary, path)?)
    }
}

fn outcome(round: &[Progress]) -> Result<(), Failure> {
    if round.iter().any(|progress| progress.error.is_some()) {
        return Err(Failure::new("not every partition is signed to its end").advise("run the command again"));
    }
    if round.iter().any(|progress| progress.missed > 0) {
        return Err(Failure::partial("messages were gone before they were signed")
            .advise("sign more often, or keep messages longer"));
    }
    Ok(())
}

fn pause(text: &str) -> Result<Duration, String> {
    let pause = parse_duration(text)?;
    let allowed = Duration::from_millis(100)..=Duration::from_secs(24 * 60 * 60);
    if allowed.contains(&pause) { Ok(pause) } else { Err("expected 100ms to 24h".to_owned()) }
}
