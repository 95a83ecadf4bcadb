//! Medians over rounds, and ratios of what was measured in the same round.

use crate::Peer;
use crate::workload::{Measured, Workload};
use quorate_benches::figures::{largest, markdown, median};
use quorate_benches::machine::bottleneck;
use quorate_benches::steal;
use serde_json::json;
use std::collections::BTreeMap;

/// Everything that was measured in the run.
#[derive(Default)]
pub(crate) struct Results {
    machine: String,
    about: BTreeMap<Peer, [String; 2]>,
    /// By workload and peer, one per round.
    measured: BTreeMap<(usize, Peer), Vec<Measured>>,
}

/// The rounds from which a ratio is taken.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rounds {
    All,
    /// For latencies, which the host's steal time moves severalfold.
    WithSimilarSteal,
}

/// Formats a progress line.
pub(crate) fn line(peer: Peer, round: u32, workload: &Workload, measured: &Measured) -> String {
    let Measured { per_second, p50_ms, p99_ms, errors, .. } = measured;
    let name = peer.name();
    let title = workload.title;
    let errors = if errors.is_empty() { String::new() } else { format!(", errors {errors:?}") };
    let cpu_us = measured.server_cpu_us_each();
    let warm_up = measured.warm_up.as_secs();
    let steady = if measured.is_steady { "steady" } else { "not known to be steady" };
    format!(
        "round {round}, {name}, {title}: {per_second:.0}/s, {cpu_us:.1} µs of server processor time each, \
         p50 {p50_ms:.2} ms, p99 {p99_ms:.2} ms, {steady} after {warm_up} s{errors}"
    )
}

impl Results {
    pub(crate) fn new(machine: String) -> Results {
        Results { machine, ..Results::default() }
    }

    pub(crate) fn take_part(&mut self, peer: Peer, about: [String; 2]) {
        self.about.insert(peer, about);
    }

    pub(crate) fn peers(&self) -> Vec<Peer> {
        self.about.keys().copied().collect()
    }

    pub(crate) fn add(&mut self, peer: Peer, workload: usize, measured: Measured) {
        self.measured.entry((workload, peer)).or_default().push(measured);
    }

    pub(crate) fn print(&self, workloads: &[Workload], as_json: bool) {
        if as_json {
            self.print_json(workloads);
            return;
        }

        let rows: Vec<Vec<String>> = self.about.iter().map(|(peer, about)| with(peer.name(), about.clone())).collect();
        println!("{}\n", self.machine);
        println!("{}", markdown(&["broker", "version", "durability"], &rows));

        for (number, workload) in workloads.iter().enumerate() {
            println!("### {}", workload.title);
            let what = if workload.consumed { "; from sending to taking" } else { "" };
            println!(
                "\n{} logs × 3 replicas, {} bytes per message ({}){what}\n",
                workload.logs,
                workload.message_bytes,
                workload.payload.name()
            );

            let rows: Vec<Vec<String>> = self.peers().iter().filter_map(|peer| self.row(number, *peer)).collect();
            let header = [
                "broker",
                "per second, median (min–max)",
                "server processor µs each",
                "p50 ms",
                "p99 ms",
                steal::COLUMN,
                "Quorate / it: per second",
                "p50",
                "p99",
                "errors",
                "disk bytes each",
                "flushes each",
                "limit (processors, disk busy)",
            ];
            println!("{}", markdown(&header, &rows));
        }
    }

    fn row(&self, workload: usize, peer: Peer) -> Option<Vec<String>> {
        let measured = self.measured.get(&(workload, peer))?;
        let all = |of: fn(&Measured) -> f64| measured.iter().map(of).collect::<Vec<f64>>();

        let per_second = all(|one| one.per_second);
        let smallest = per_second.iter().copied().fold(f64::INFINITY, f64::min);
        let unsteady = if measured.iter().all(|one| one.is_steady) { "" } else { ", warm-up cut short" };
        let throughput = format!("{:.0} ({smallest:.0}–{:.0}){unsteady}", median(&per_second), largest(&per_second));

        let ratio = |of: fn(&Measured) -> f64, rounds: Rounds| match self.ratio(workload, peer, of, rounds) {
            Some(ratio) if peer != Peer::Quorate => format!("{ratio:.2}"),
            _ => "–".to_owned(),
        };
        // A route's backlog has no latency, and a broker that was running already has no known processes.
        let if_measured = |of: fn(&Measured) -> f64| {
            Some(median(&all(of))).filter(|ms| *ms > 0.0).map_or_else(|| "–".to_owned(), |ms| format!("{ms:.2}"))
        };

        let errors: u64 = measured.iter().flat_map(|one| one.errors.values()).sum();
        let cpu = median(&all(|one| one.cost.cpu_busy));
        let disk = median(&all(|one| one.cost.disk_busy));
        // A route's cost isn't measured.
        let cost = |text: String| if cpu > 0.0 { text } else { "–".to_owned() };

        Some(with(
            peer.name(),
            [
                throughput,
                if_measured(Measured::server_cpu_us_each),
                if_measured(|one| one.p50_ms),
                if_measured(|one| one.p99_ms),
                cost(format!("{:.0}", median(&all(|one| one.cost.steal)))),
                ratio(|one| one.per_second, Rounds::All),
                ratio(|one| one.p50_ms, Rounds::WithSimilarSteal),
                ratio(|one| one.p99_ms, Rounds::WithSimilarSteal),
                errors.to_string(),
                cost(format!("{:.0}", median(&all(Measured::disk_bytes_each)))),
                cost(format!("{:.3}", median(&all(Measured::flushes_each)))),
                cost(format!("{} ({:.0} %, {:.0} %)", bottleneck(cpu, disk), cpu * 100.0, disk * 100.0)),
            ],
        ))
    }

    /// Returns the median of Quorate's result divided by the peer's. `None` if no round can be compared.
    fn ratio(&self, workload: usize, peer: Peer, of: fn(&Measured) -> f64, rounds: Rounds) -> Option<f64> {
        let ours = self.measured.get(&(workload, Peer::Quorate))?;
        let theirs = self.measured.get(&(workload, peer))?;
        let mut ratios = Vec::new();
        for (ours, theirs) in ours.iter().zip(theirs) {
            if rounds == Rounds::All || steal::is_similar(ours.cost.steal, theirs.cost.steal) {
                ratios.push(of(ours) / of(theirs));
            }
        }
        (!ratios.is_empty()).then(|| median(&ratios))
    }

    fn print_json(&self, workloads: &[Workload]) {
        for ((workload, peer), rounds) in &self.measured {
            let [version, durability] = &self.about[peer];
            for (round, one) in (1..).zip(rounds) {
                let Measured { per_second, p50_ms, p99_ms, errors, .. } = one;
                let row: serde_json::Value = json!({
                    "bench": "peers", "broker": peer.name(), "version": version, "durability": durability,
                    "workload": workloads[*workload].title, "logs": workloads[*workload].logs, "round": round,
                    "messages_per_second": per_second, "p50_ms": p50_ms, "p99_ms": p99_ms, "errors": errors,
                    "server_cpu_us_per_message": one.server_cpu_us_each(),
                    "warm_up_seconds": one.warm_up.as_secs_f64(), "steady": one.is_steady,
                    "disk_bytes_per_message": one.disk_bytes_each(), "flushes_per_message": one.flushes_each(),
                    "cpu_busy": one.cost.cpu_busy, "disk_busy": one.cost.disk_busy, "machine": self.machine,
                    "steal_percent": one.cost.steal,
                });
                println!("{row}");
            }
        }
    }
}

fn with<const COUNT: usize>(first: &str, rest: [String; COUNT]) -> Vec<String> {
    [first.to_owned()].into_iter().chain(rest).collect()
}
