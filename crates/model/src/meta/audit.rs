//! The audit log: who changed what. The metadata group keeps each event until its leader has published it to the topic
//! `_audit`.
//!
//! A change and its event are one log entry, so they are atomic. Each event is published with its number as the
//! producer epoch, so a retry by a new leader is deduplicated.

mod description;

use std::collections::VecDeque;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use self::description::described;
use crate::access::AccessMode;
use crate::codec::CodecError;
use crate::command::MetaCommand;
use crate::machine::{Applied, Effect};
use crate::meta::import::ImportCommand;
use crate::meta::{
    AccessChange, AccessRejected, Attribution, CertificateCommand, MetaMachine, MetaRejected, MetaReply,
};
use crate::reply::Reply;

/// Maximum number of unpublished events. Beyond it, changes are rejected. Urgent changes, which may make the audit
/// topic writable again, are accepted up to twice this limit.
const UNPUBLISHED_MAX: usize = 10_000;

/// A metadata command and the caller that asked for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditedCommand {
    /// The inner command's tag. It is repeated here, so that its feature level is known without decoding the command.
    tag: u8,
    /// The caller, such as `key:billing`. Empty: anonymous.
    caller: String,
    /// The caller's network address.
    address: String,
    /// The wall-clock time of the node that received the request, in ms since 1970.
    time_ms: u64,
    /// The encoded command.
    command: Vec<u8>,
}

/// An audit event for an action that doesn't change the metadata, such as deleting messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditNote {
    /// The action, such as `topics.purge`.
    pub action: String,
    /// The name of the affected topic or subscription.
    pub name: String,
    /// Details of the action.
    pub detail: String,
    /// Why the action was denied. Empty: it was allowed.
    pub refused: String,
}

/// An audit record of a change, or of an attempt that was denied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEvent {
    /// When the change was requested, in ms since 1970.
    pub time_ms: u64,
    /// The caller, such as `key:billing`. Empty: anonymous.
    pub caller: String,
    /// The caller's network address.
    pub address: String,
    /// The action, such as `topics.create`.
    pub action: String,
    /// The name of the affected topic, subscription, node, key or caller.
    pub name: String,
    /// Details of the action, such as `publisher on payments.*`.
    pub detail: String,
    /// Why the change was rejected. Empty: it was applied.
    pub refused: String,
}

/// Audit events that aren't published to the audit topic yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditLog {
    /// Number of the first unpublished event.
    first: u32,
    waiting: VecDeque<AuditEvent>,
}

impl AuditLog {
    /// The unpublished audit events with their sequence numbers.
    pub fn events(&self) -> impl Iterator<Item = (u32, &AuditEvent)> {
        (self.first..=u32::MAX).zip(&self.waiting)
    }

    /// Whether all events are published.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Drops the audit events with numbers below `next`.
    fn published(&mut self, next: u32) -> bool {
        let count = usize::try_from(next.saturating_sub(self.first)).unwrap_or(usize::MAX).min(self.waiting.len());
        self.waiting.drain(..count);
        self.first = self.first.saturating_add(u32::try_from(count).unwrap_or(u32::MAX));
        count > 0
    }
}

impl AuditedCommand {
    /// Adds the caller to a command.
    pub fn new(caller: String, address: String, time_ms: u64, command: &MetaCommand) -> Self {
        let command = command.encode().to_vec();
        Self { tag: command.first().copied().unwrap_or_default(), caller, address, time_ms, command }
    }

    /// Decodes the inner command. Its tag must equal `tag`, by which the feature level was checked.
    fn command(&self) -> Result<MetaCommand, CodecError> {
        let malformed = |detail: &str| CodecError::Malformed { what: "metadata command", detail: detail.to_owned() };
        if self.command.first() != Some(&self.tag) {
            return Err(malformed("it has another tag than it says"));
        }
        match MetaCommand::decode(&Bytes::copy_from_slice(&self.command))? {
            MetaCommand::AuditedCommand(_) | MetaCommand::Attributed(..) => {
                Err(malformed("it contains another caller"))
            }
            command => Ok(command),
        }
    }
}

impl MetaMachine {
    /// Applies a caller's command. Unless the access mode is `Open`, a change also records an audit event.
    /// Commands of feature level 2 have no `attribution`.
    pub(super) fn apply_audited(&mut self, asked: AuditedCommand, attribution: Option<&Attribution>) -> Applied {
        let command = match asked.command() {
            Ok(command) => command,
            Err(error) => {
                return Applied { reply: Reply::Refused(error.to_string()), changes: Vec::new(), effects: Vec::new() };
            }
        };
        if matches!(&command, MetaCommand::Import(import) if matches!(**import, ImportCommand::Synced(..))) {
            // Not audited, because a mirror reports its progress every few seconds.
            return self.apply_command(command);
        }

        let was_audited = self.access.mode != AccessMode::Open;
        if was_audited && self.audit.waiting.len() >= queue_limit_for(&command) {
            let reply = Reply::Meta(Err(AccessRejected::AuditFull.into()));
            return Applied { reply, changes: Vec::new(), effects: Vec::new() };
        }
        if let MetaCommand::Note(note) = command {
            return self.apply_note(asked, note, was_audited);
        }

        let before = self.version;
        let (action, name, mut detail) = described(&command);
        let mut applied = self.apply_for_caller(command, attribution, &name, &mut detail, asked.time_ms);

        // Only a change and a missing permission get an event.
        let refused = match &applied.reply {
            Reply::Meta(Ok(_)) if self.version > before => String::new(),
            Reply::Meta(Err(MetaRejected::Access(AccessRejected::NotAllowed { permission, .. }))) => {
                format!("{permission} is missing")
            }
            _ => return applied,
        };
        // Callers control how many denials there are, so half the queue is reserved for successful changes.
        if !refused.is_empty() && self.audit.waiting.len() >= UNPUBLISHED_MAX / 2 {
            return applied;
        }

        if was_audited || self.access.mode != AccessMode::Open {
            self.queue_event(asked, AuditNote { action: action.to_owned(), name, detail, refused });
            // The leader finds new events in the cluster map, so a denial needs a new version too.
            if self.version == before {
                self.version += 1;
                applied.effects.push(Effect::MapChanged);
            }
        }
        applied
    }

    fn apply_note(&mut self, asked: AuditedCommand, note: AuditNote, is_audited: bool) -> Applied {
        let mut effects = Vec::new();
        if is_audited {
            self.queue_event(asked, note);
            effects.push(Effect::MapChanged);
        }
        let reply = Reply::Meta(Ok(self.reply_with_version(is_audited)));
        Applied { reply, changes: Vec::new(), effects }
    }

    /// Applies the inner command about the resource `name`. With an `attribution`, it also applies the rules of feature
    /// level 3, and records `time_ms` as the time of the resource's update.
    fn apply_for_caller(
        &mut self,
        command: MetaCommand,
        attribution: Option<&Attribution>,
        name: &str,
        detail: &mut String,
        time_ms: u64,
    ) -> Applied {
        let command = match command {
            MetaCommand::CatalogWithDetail(command, _) => MetaCommand::Catalog(command),
            command => command,
        };
        let Some(attribution) = attribution else { return self.apply_command(command) };

        let etags = self.etags(name);
        let partitions = self.partition_count(name);
        let applied = self.apply_attributed(command, attribution, name, detail);
        self.record_update(name, etags, partitions, time_ms);
        applied
    }

    fn queue_event(&mut self, asked: AuditedCommand, note: AuditNote) {
        let AuditedCommand { caller, address, time_ms, .. } = asked;
        let AuditNote { action, name, detail, refused } = note;
        let event = AuditEvent { time_ms, caller, address, action, name, detail, refused };
        std::sync::Arc::make_mut(&mut self.audit).waiting.push_back(event);
    }

    /// Drops the events before `next`, which are committed to the audit topic.
    pub(super) fn audit_published(&mut self, next: u32) -> MetaReply {
        let changed = std::sync::Arc::make_mut(&mut self.audit).published(next);
        self.reply_with_version(changed)
    }
}

/// The number of unpublished events from which this command is rejected.
fn queue_limit_for(command: &MetaCommand) -> usize {
    match command {
        // Callers can cause any number of audit notes, so these may fill only half of the audit queue.
        MetaCommand::Note(_) => UNPUBLISHED_MAX / 2,
        command if is_urgent(command) => 2 * UNPUBLISHED_MAX,
        _ => UNPUBLISHED_MAX,
    }
}

/// Whether a change is accepted even when the audit queue is full. Such a change may repair the cluster (nodes,
/// replicas, disk space), turns auditing off, or revokes access that may be compromised.
fn is_urgent(command: &MetaCommand) -> bool {
    let is_urgent = |change: &AccessChange| {
        use AccessChange::{Invite, Revoke, RevokeKey, SetMode};
        matches!(change, SetMode(AccessMode::Open) | Invite { .. } | RevokeKey { .. } | Revoke { .. })
    };
    match command {
        MetaCommand::Node(_) | MetaCommand::Replicas(_) | MetaCommand::Hint(_) | MetaCommand::DeleteTopic { .. } => {
            true
        }
        MetaCommand::RestrictPushSecrets => true,
        MetaCommand::Access(command) => is_urgent(&command.change),
        MetaCommand::Certificates(command) => matches!(command, CertificateCommand::Enroll { .. }),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::access::{Caller, Grant, Pattern, Role};
    use crate::meta::{AccessCommand, NodeCommand};
    use crate::reason::Reason;

    fn grant(to: &str) -> MetaCommand {
        let grant = Grant { role: Role::Reader, pattern: Pattern::everything() };
        let change = AccessChange::Grant { caller: to.parse::<Caller>().unwrap(), grant };
        MetaCommand::Access(AccessCommand { by: Vec::new(), change })
    }

    fn mode(mode: AccessMode) -> MetaCommand {
        MetaCommand::Access(AccessCommand { by: Vec::new(), change: AccessChange::SetMode(mode) })
    }

    fn ask(machine: &mut MetaMachine, command: &MetaCommand) -> Reply {
        let asked =
            MetaCommand::AuditedCommand(AuditedCommand::new("key:clerk".to_owned(), "10.0.0.1".to_owned(), 5, command));
        machine.apply(MetaCommand::decode(&asked.encode()).unwrap()).reply
    }

    fn waiting(machine: &MetaMachine) -> Vec<(u32, String)> {
        machine.audit.events().map(|(number, event)| (number, format!("{} {}", event.action, event.name))).collect()
    }

    #[test]
    fn each_change_queues_one_audit_event_until_it_is_published() {
        let mut machine = MetaMachine::new();
        ask(&mut machine, &grant("key:early"));
        assert_eq!(waiting(&machine), [], "an open cluster keeps no audit log");
        ask(&mut machine, &mode(AccessMode::Observed));
        ask(&mut machine, &grant("key:a"));
        ask(&mut machine, &grant("key:a"));
        machine.apply(grant("key:of-a-node"));
        let both = [(0, "access.mode observed".to_owned()), (1, "access.grant key:a".to_owned())];
        assert_eq!(waiting(&machine), both, "what changes nothing, or wasn't asked for by a caller, has no event");
        assert_eq!(MetaMachine::restore(&machine.checkpoint()).unwrap(), machine);

        let before = machine.version;
        machine.apply(MetaCommand::AuditPublished { next: 1 });
        assert_eq!(waiting(&machine), both[1..]);
        assert!(machine.version > before, "the publisher sees what is left");
        machine.apply(MetaCommand::AuditPublished { next: 1 });
        ask(&mut machine, &mode(AccessMode::Open));
        ask(&mut machine, &grant("key:late"));
        assert_eq!(waiting(&machine).len(), 2, "opening the cluster is the last event");
    }

    #[test]
    fn an_audit_note_queues_an_audit_event_and_changes_no_other_state() {
        let mut machine = MetaMachine::new();
        let note = AuditNote { action: "topics.purge".to_owned(), name: "orders".to_owned(), ..AuditNote::default() };
        let note = MetaCommand::Note(note);
        ask(&mut machine, &note);
        assert_eq!(machine, MetaMachine::new(), "an open cluster keeps no audit log");
        ask(&mut machine, &mode(AccessMode::Observed));
        assert!(matches!(ask(&mut machine, &note), Reply::Meta(Ok(_))));
        machine.apply(note.clone());
        assert_eq!(waiting(&machine)[1..], [(1, "topics.purge orders".to_owned())], "the node itself leaves none");

        for _ in 2..UNPUBLISHED_MAX / 2 {
            ask(&mut machine, &note);
        }
        assert!(matches!(ask(&mut machine, &note), Reply::Meta(Err(why)) if why.reason() == Reason::AuditFull));
        assert!(matches!(ask(&mut machine, &grant("key:a")), Reply::Meta(Ok(_))), "changes have room left");
    }

    #[test]
    fn a_full_audit_queue_rejects_all_but_urgent_changes() {
        let mut machine = MetaMachine::new();
        ask(&mut machine, &mode(AccessMode::Observed));
        let revoked = AccessChange::Revoke { caller: "key:a".parse().unwrap(), role: None, pattern: None };
        let changes = [grant("key:a"), MetaCommand::Access(AccessCommand { by: Vec::new(), change: revoked })];
        for change in changes.iter().cycle().take(UNPUBLISHED_MAX - 1) {
            assert!(matches!(ask(&mut machine, change), Reply::Meta(Ok(_))));
        }
        let refused = ask(&mut machine, &grant("key:one-too-many"));
        assert!(matches!(&refused, Reply::Meta(Err(why)) if why.reason() == Reason::AuditFull), "{refused:?}");
        let node = MetaCommand::Node(NodeCommand::Undrain { node: crate::ids::NodeId::new(1) });
        let [_, revoke] = &changes;
        for urgent in [&node, revoke] {
            let reply = ask(&mut machine, urgent);
            assert!(!matches!(&reply, Reply::Meta(Err(why)) if why.reason() == Reason::AuditFull), "{reply:?}");
        }
    }

    #[test]
    fn an_audited_command_with_a_wrong_tag_or_nested_caller_is_rejected() {
        let mut asked = AuditedCommand::new(String::new(), String::new(), 0, &grant("key:a"));
        asked.tag = 130;
        let reply = MetaMachine::new().apply(MetaCommand::AuditedCommand(asked.clone())).reply;
        assert!(matches!(reply, Reply::Refused(_)));
        let nested = AuditedCommand::new(String::new(), String::new(), 0, &MetaCommand::AuditedCommand(asked));
        assert!(matches!(MetaMachine::new().apply(MetaCommand::AuditedCommand(nested)).reply, Reply::Refused(_)));
    }
}
