//! Instructions per message in the nodes' user space, counted by Valgrind's Callgrind.
//!
//! Times vary by a tenth between runs, and counts by much less. They leave out the kernel and cache misses. Nodes are
//! much slower under Valgrind, so batches are fuller than usual: compare only counts with each other.

use crate::cluster::{Cluster, build_of};
use crate::failure::Failure;
use crate::figures::markdown;
use crate::loads;
use clap::Args;
use futures::FutureExt as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// The time for which the instructions of idle nodes are counted.
const IDLE: Duration = Duration::from_secs(2);

/// Options of the measurement.
#[derive(Debug, Args)]
pub struct Instructions {
    /// The loads to count
    #[arg(long, value_delimiter = ',', value_name = "LOADS")]
    #[arg(default_value = "single,batched,calls,read,subscribe,kafka-produce,kafka-fetch,http,pubsub")]
    only: Vec<String>,
    /// The size of each load, in seconds that it takes on two processors without Valgrind
    #[arg(long, default_value_t = 0.3)]
    seconds: f64,
    /// Keep the profiles in this directory, as LOAD.NODE, for `callgrind_annotate`
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// Nodes that run under Callgrind.
struct Counters<'a> {
    pids: Vec<i32>,
    directory: &'a Path,
}

impl Instructions {
    /// Measures and prints a table.
    ///
    /// # Errors
    /// If Valgrind is missing, the cluster can't be started, or a load fails.
    pub async fn run(&self, quorate: &Path) -> Result<(), Failure> {
        println!("{}\n", build_of(quorate)?);
        let loads = loads::selected(&self.only)?;
        let temporary = tempfile::tempdir()?;
        let directory = std::path::absolute(self.out.as_deref().unwrap_or(temporary.path()))?;
        fs::create_dir_all(&directory)?;
        let out = format!("--callgrind-out-file={}/%p", directory.display());
        let valgrind = ["valgrind", "-q", "--tool=callgrind", "--trace-children=yes", "--instr-atstart=no", &out];

        let mut rows = Vec::new();
        for load in loads {
            // Each load gets a new cluster, so that no background work of an earlier load is counted.
            let cluster = Cluster::start_under(
                &[&valgrind[..], &["--fair-sched=yes", &pipes(&directory)]].concat(),
                quorate,
                3,
                &[],
            )?;
            let counters = Counters { pids: cluster.pids()?, directory: &directory };
            load.prepare(&cluster, self.seconds)?;

            // Switching the instrumentation on makes Valgrind discard all translated code, so the load first runs once
            // without being counted.
            counters.tell(&["instrumentation", "on"])?;
            load.run(&cluster, self.seconds)?;
            // The nodes stall while Valgrind translates their code again, which may have caused elections.
            cluster.wait_healthy()?;

            let (idle, idle_time, ()) = counters.count("idle", tokio::time::sleep(IDLE).map(Ok)).await?;
            let (all, time, outcome) = counters.count(load.name, async { load.run(&cluster, self.seconds) }).await?;
            let timers = idle * time.div_duration_f64(idle_time);
            let [own, timers] = [all - timers, timers].map(|count| format!("{:.0}", count / outcome.messages));
            rows.push(vec![load.about.to_owned(), own, timers]);
        }

        println!("{}", markdown(&["load", "instructions per message", "and those of idle nodes in that time"], &rows));
        Ok(())
    }
}

impl Counters<'_> {
    /// Returns the instructions of all nodes while `work` runs, and its time.
    async fn count<T>(
        &self,
        name: &str,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<(f64, Duration, T), Failure> {
        self.tell(&["zero"])?;
        let began = Instant::now();
        let outcome = work.await?;
        let time = began.elapsed();
        let mut total = 0.0;
        self.tell(&["dump"])?;
        for (node, pid) in (1..).zip(&self.pids) {
            // Callgrind adds the number of the dump to the file's name.
            let is_dump = |file: &fs::DirEntry| file.file_name().to_string_lossy().starts_with(&format!("{pid}."));
            let dump = fs::read_dir(self.directory)?.flatten().find(is_dump);
            let dump = dump.ok_or_else(|| Failure::new(format!("node {node} has written no profile")))?.path();
            total += total_of(&fs::read_to_string(&dump)?).ok_or_else(|| Failure::new("a profile has no total"))?;
            fs::rename(dump, self.directory.join(format!("{name}.{node}")))?;
        }
        Ok((total, time, outcome))
    }

    fn tell(&self, command: &[&str]) -> Result<(), Failure> {
        let start = |pid: &i32| {
            let mut vgdb = Command::new("vgdb");
            vgdb.arg(format!("--pid={pid}"))
                .arg(pipes(self.directory))
                .args(command)
                .stderr(std::process::Stdio::null())
                .spawn()
        };
        for mut vgdb in self.pids.iter().map(start).collect::<Result<Vec<_>, _>>()? {
            if !vgdb.wait()?.success() {
                return Err(Failure::new(format!("`vgdb {}` has failed", command.join(" "))));
            }
        }
        Ok(())
    }
}

/// The option with which Valgrind and `vgdb` find each other, although the nodes have their own `TMPDIR`.
fn pipes(directory: &Path) -> String {
    format!("--vgdb-prefix={}/vgdb", directory.display())
}

fn total_of(profile: &str) -> Option<f64> {
    profile.lines().rev().find_map(|line| line.strip_prefix("totals:"))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_total_of_a_profile_is_its_line_totals() {
        assert_eq!(total_of("events: Ir\nsummary: 0\nfn=(1) a\n0 12\n\ntotals: 12\n"), Some(12.0));
        assert_eq!(total_of("events: Ir\n"), None);
    }
}
