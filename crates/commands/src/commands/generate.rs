//! `quorate generate`: configuration files for monitoring.

use crate::failure::Failure;
use crate::output::print_document;
use clap::Subcommand;

/// These three files are embedded unchanged from the directory `cluster-configs`.
const PROMETHEUS: &str = include_str!("../../../../cluster-configs/prometheus/prometheus.yml");
const ALERTS: &str = include_str!("../../../../cluster-configs/prometheus/alerts.yml");
const DASHBOARD: &str = include_str!("../../../../cluster-configs/grafana/quorate.json");

#[derive(Debug, Subcommand)]
pub(crate) enum GenerateCommand {
    /// Print the configuration of a Prometheus server that collects the metrics of all nodes
    Prometheus,
    /// Print alerts for Prometheus: save them as alerts.yml beside its configuration
    Alerts,
    /// Print a dashboard for Grafana, to be imported there
    Dashboard,
}

impl GenerateCommand {
    pub(crate) fn run(&self) -> Result<(), Failure> {
        let text = match self {
            GenerateCommand::Prometheus => PROMETHEUS,
            GenerateCommand::Alerts => ALERTS,
            GenerateCommand::Dashboard => DASHBOARD,
        };
        print_document(text.trim_end())
    }
}
