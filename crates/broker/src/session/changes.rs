//! Commits a caller's changes to the metadata, and records its other operations in the audit log.

use quorate_model::access::AccessMode;
use quorate_model::{Attribution, AuditNote, AuditedCommand, MetaCommand, MetaReply};

use super::Session;
use crate::access::activity::AuditedAction;
use crate::access::caller::Credential;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALL_TIMEOUT;

impl Session {
    /// Commits a command in the metadata's Raft group, together with its caller's name for the audit log.
    pub(crate) async fn change(&self, command: &MetaCommand, deadline: Deadline) -> Result<MetaReply, ApiError> {
        self.change_as_owner(command, false, deadline).await
    }

    /// Like [`Session::change`]. With `adopts`, the caller replaces the owners of the subscription that it changes.
    pub(crate) async fn change_as_owner(
        &self,
        command: &MetaCommand,
        adopts: bool,
        deadline: Deadline,
    ) -> Result<MetaReply, ApiError> {
        if let Some(requested) = command.requested_size() {
            self.check_replica_limit(requested)?;
        }

        if self.caller.is_system {
            return self.cluster.change(command, deadline).await;
        }
        self.cluster.check_metadata_quorum()?;
        self.refresh_unknown_key().await;
        let (name, address) = self.name_and_address();
        let audited = AuditedCommand::new(name, address, self.now_ms(), command);
        let identities = self.caller.identities(&self.cluster.map.current()).into_owned();
        let command = MetaCommand::Attributed(audited, Attribution { identities, adopts });
        self.cluster.change(&command, deadline).await.inspect_err(|error| {
            if let Some((caller, limit)) = error.fact("caller").zip(error.fact("share_of")) {
                self.cluster.caller_limits.note_reached(caller, limit);
            }
        })
    }

    /// Refreshes the map if the caller's key is unknown. An open cluster doesn't check keys, so this node may not have
    /// seen a new one yet.
    pub(crate) async fn refresh_unknown_key(&self) {
        if self.caller.credential != Credential::None && self.caller.identity(&self.cluster.map.current()).is_none() {
            self.broker.access.refresh().await;
        }
    }

    /// Records in the audit log an operation that changes no metadata, before it is carried out. Fails if that isn't
    /// possible. An open cluster and the broker's own operations record nothing.
    pub(crate) async fn audit(
        &self,
        action: &str,
        name: &str,
        detail: String,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        if !self.is_audited() {
            return Ok(());
        }
        let note = AuditNote { action: action.to_owned(), name: name.to_owned(), detail, refused: String::new() };
        self.change(&MetaCommand::Note(note), deadline).await.map(drop)
    }

    /// Records an operation that programs repeat often, and that must also work when the audit log can't be written.
    /// Its first occurrence gets an event at once. Repeats are counted, and reported once a minute.
    pub(crate) async fn audit_frequent(&self, action: &'static str, name: &str, detail: String) {
        if !self.is_audited() {
            return;
        }
        let (caller, address) = self.name_and_address();
        let activity = AuditedAction { caller, address, action, name: name.to_owned() };
        let log = &self.broker.access.activity;
        if log.begin(&activity) {
            let deadline = self.deadline.within(PEER_CALL_TIMEOUT);
            if self.audit(action, name, detail, deadline).await.is_ok() {
                return;
            }
        }
        log.count(activity, 1);
    }

    fn is_audited(&self) -> bool {
        self.cluster.map.current().access.mode != AccessMode::Open && !self.caller.is_system
    }

    fn name_and_address(&self) -> (String, String) {
        let name = self.caller.identity(&self.cluster.map.current()).map(|name| name.to_string());
        (name.unwrap_or_default(), self.caller.address.map(|address| address.to_string()).unwrap_or_default())
    }
}
