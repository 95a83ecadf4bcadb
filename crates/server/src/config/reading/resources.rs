//! Parses the sections `storage`, `detection`, `limits` and `log`.

use std::path::PathBuf;

use quorate_broker::settings::UnsharedLimits;
use quorate_consensus::DetectionSettings;

use super::Reading;
use crate::config::keys::{AUTO, KEYS, Kind};
use crate::config::units::Unit;
use crate::config::{LimitsConfig, LogConfig, LogFile, LogFormat, StorageConfig};

impl Reading {
    /// The limits of which one caller may use all: with `limits.share_configured = false`, those that the user has set.
    /// This must run before [`Reading::share_memory`] replaces the values `auto`.
    pub(super) fn unshared_limits(&mut self) -> UnsharedLimits {
        if self.choice("limits.share_configured") == "true" {
            return UnsharedLimits::default();
        }
        let is_set = |name| self.layers.is_configured(name);
        UnsharedLimits {
            requests: is_set("limits.requests"),
            readers: is_set("limits.readers"),
            // The limit on decoded requests is the sum of these two settings, so setting either one counts.
            receive_bytes: is_set("limits.receive_bytes") || is_set("limits.in_flight_bytes"),
            partitions_per_node: is_set("limits.partitions_per_node"),
        }
    }

    /// Gives each setting with the value `auto` its share of the memory budget.
    pub(super) fn share_memory(&mut self) {
        let memory = self.integer("limits.memory_bytes");
        for key in KEYS {
            if let Kind::Share { fraction: (parts, of), min, max } = key.kind
                && self.layers.get(key.name).is_some_and(|written| written.text == AUTO)
            {
                self.layers.resolve(key.name, Unit::Bytes.format((memory / of * parts).clamp(min, max)));
            }
        }
    }

    pub(super) fn storage(&mut self) -> StorageConfig {
        StorageConfig {
            key_file: self.text("storage.key_file").filter(|text| !text.is_empty()).map(PathBuf::from),
            memory_bytes: self.size("storage.memory_bytes"),
            journal: self.choice("storage.journal") == "true",
            max_reserve_bytes: self.integer("storage.max_reserve_bytes"),
            scrub_interval_ms: self.integer("storage.scrub_interval_ms"),
        }
    }

    pub(super) fn detection(&mut self) -> DetectionSettings {
        DetectionSettings {
            heartbeat_ms: self.integer("detection.heartbeat_ms"),
            suspect_after_ms: self.integer("detection.suspect_after_ms"),
        }
    }

    pub(super) fn limits(&mut self, unshared: UnsharedLimits) -> LimitsConfig {
        LimitsConfig {
            in_flight_bytes: self.size("limits.in_flight_bytes"),
            in_flight_requests: self.size("limits.in_flight_requests"),
            queued_bytes: self.integer("limits.queued_bytes"),
            tail_cache_bytes: self.integer("limits.tail_cache_bytes"),
            connections: self.size("limits.connections"),
            connections_per_address: self.size("limits.connections_per_address"),
            requests: self.size("limits.requests"),
            receive_bytes: self.size("limits.receive_bytes"),
            readers: self.size("limits.readers"),
            read_ahead_bytes: self.size("limits.read_ahead_bytes"),
            partitions_per_node: self.size("limits.partitions_per_node"),
            unshared,
            streams_per_connection: u32::try_from(self.integer("limits.streams_per_connection")).unwrap_or(u32::MAX),
            catch_up_bytes_per_second: self.integer("limits.catch_up_bytes_per_second"),
            rewrite_bytes_per_second: self.integer("limits.rewrite_bytes_per_second"),
            drain_ms: self.integer("limits.drain_ms"),
            threads: self.size("limits.threads"),
        }
    }

    /// The settings of logging, and those of the log file if there is one.
    pub(super) fn log(&mut self) -> (LogConfig, Option<LogFile>) {
        let file = self.text("log.file").filter(|text| !text.is_empty()).map(PathBuf::from);
        let format = if self.choice("log.format") == "json" { LogFormat::Json } else { LogFormat::Human };
        let file_bytes = self.integer("log.file_bytes");
        let files = self.integer("log.files");
        let log = LogConfig { level: self.required_text("log.level"), format };
        (log, file.map(|file| LogFile { file, file_bytes, files }))
    }
}
