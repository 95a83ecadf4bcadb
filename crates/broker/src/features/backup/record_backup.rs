//! `RecordBackup`: stores the time of the cluster's last backup.

use quorate_model::meta::catalog::{CatalogCommand, Kind};
use quorate_model::{MetaCommand, Reason};
use quorate_proto::v1;

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::last_backup::{ALERT_AFTER_MS, DOCUMENT, LastBackup};
use crate::session::Session;
use crate::session::operations::unary_operations;

unary_operations! {
    /// Notes that a backup has added a run.
    record_backup(RecordBackupRequest) -> RecordBackupResponse = handle_record_backup;
}

impl Session {
    async fn handle_record_backup(
        &self,
        request: v1::RecordBackupRequest,
        deadline: Deadline,
    ) -> Result<v1::RecordBackupResponse, ApiError> {
        if request.time_ms == 0 {
            return Err(ApiError::missing("time_ms"));
        }
        loop {
            let map = self.exportable_map(deadline).await?;
            let last = LastBackup::of(&map);
            let next = LastBackup::with(last, request, self.cluster.env.wall_clock_ms());
            if next.alert_after_ms != last.map_or(ALERT_AFTER_MS, |it| it.alert_after_ms) {
                self.audit("cluster.backup", "", format!("alert after {} ms", next.alert_after_ms), deadline).await?;
            }
            let command = CatalogCommand {
                kind: Kind::Topic,
                name: DOCUMENT.to_owned(),
                expected: map.catalog.get(Kind::Topic, DOCUMENT).map(|it| it.version),
                bytes: Some(serde_json::to_vec(&next).expect("it has only numbers")),
                owner: None,
                change: None,
            };
            match self.cluster.change(&MetaCommand::Catalog(Box::new(command)), deadline).await {
                // Another backup has changed the document meanwhile, so the loop reads it again.
                Err(error) if error.reason() == Reason::EtagMismatch && !deadline.expired() => {}
                outcome => return outcome.map(|_| v1::RecordBackupResponse {}),
            }
        }
    }
}
