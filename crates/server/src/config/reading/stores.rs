//! Parses the sections `blobs` and `tier`.

use std::path::PathBuf;
use std::time::Duration;

use quorate_broker::settings::TierLimits;
use quorate_objects::Location;

use super::Reading;
use crate::config::{BlobsConfig, TierConfig};

impl Reading {
    pub(super) fn blobs(&mut self) -> BlobsConfig {
        let (store, key_file) = self.store("blobs.store", "blobs.key_file");
        let max_bytes = self.integer("blobs.max_bytes");
        let grace_ms = self.integer("blobs.grace_ms");
        let is_encrypted = self.text("storage.key_file").is_some_and(|text| !text.is_empty());
        let requires_key = self.choice("blobs.accept_exposure") != "true" && is_encrypted;
        BlobsConfig { store, key_file, requires_key, max_bytes, transfers: self.size("blobs.transfers"), grace_ms }
    }

    pub(super) fn tier(&mut self) -> TierConfig {
        let (store, key_file) = self.store("tier.store", "tier.key_file");
        let of_disk = self.text("storage.key_file").filter(|text| !text.is_empty()).map(PathBuf::from);
        if of_disk.is_some() && of_disk == key_file {
            self.contradiction("tier.key_file", "must differ from storage.key_file, whose old keys are removed sooner");
        }
        let limits = TierLimits {
            grace: Duration::from_millis(self.integer("tier.grace_ms")),
            cache_bytes: self.integer("tier.cache_bytes"),
            uploads: self.size("tier.uploads"),
            upload_bytes_per_second: self.integer("tier.upload_bytes_per_second"),
            check_bytes_per_day: self.integer("tier.check_bytes_per_day"),
        };
        TierConfig { store, opened: None, requires_key: of_disk.is_some(), key_file, limits }
    }

    fn store(&mut self, store_key: &'static str, file_key: &'static str) -> (Option<Location>, Option<PathBuf>) {
        let store = self.text(store_key).filter(|text| !text.is_empty()).map(|text| Location::parse(&text));
        if store == Some(None) {
            self.invalid(store_key, Location::FORMS.to_owned());
        }
        let key_file = self.text(file_key).filter(|text| !text.is_empty()).map(PathBuf::from);
        if key_file.is_some() && store.is_none() {
            self.invalid(file_key, format!("no file, because {store_key} is not set"));
        }
        (store.flatten(), key_file)
    }
}
