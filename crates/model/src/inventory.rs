//! The inventory of all replicated state: what backups, mirrors and salvage copy, and what they leave out.
//!
//! `classify!` assigns each field of a state machine to a [`State`]. A new field doesn't compile until it has one.

/// A way to copy a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// `quorate backup create`.
    Backup,
    /// `quorate mirror run`.
    Mirror,
    /// `quorate backup salvage`.
    Salvage,
}

/// Whether a method copies a kind of state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Copied {
    /// Always.
    Yes,
    /// Only if the command is run with this flag.
    With(&'static str),
    /// Never. The command names the state as left out.
    No,
}

macro_rules! states {
    ($($name:ident $text:literal $copied:expr;)*) => {
        /// A kind of replicated state.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum State {
            $(#[doc = $text] $name,)*
        }

        impl State {
            /// All kinds.
            pub const ALL: &[State] = &[$(State::$name,)*];

            /// The name in the output of commands, and in the manual.
            pub fn name(self) -> &'static str {
                match self {
                    $(State::$name => $text,)*
                }
            }

            /// Whether a method copies the state.
            pub fn copied_by(self, method: Method) -> Copied {
                use Copied::{No, With, Yes};
                let [backup, mirror, salvage] = match self {
                    $(State::$name => $copied,)*
                };
                match method {
                    Method::Backup => backup,
                    Method::Mirror => mirror,
                    Method::Salvage => salvage,
                }
            }
        }
    };
}

// The columns: backup, mirror, salvage.
states! {
    Topics "topics and their settings" [Yes; 3];
    Messages "messages and streams" [Yes; 3];
    Deletions "deletions of messages" [Yes; 3];
    Gaps "skipped offsets" [Yes; 3];
    Subscriptions "subscriptions and routes" [Yes; 3];
    Schedules "schedules and their progress" [Yes; 3];
    Owners "owners and stopped states" [Yes; 3];
    Positions "acknowledgements, attempts and redrive marks" [Yes; 3];
    PendingTransactions "pending transactions and their check topics" [Yes; 3];
    Catalog "Pub/Sub settings, schemas and snapshots" [Yes; 3];
    GroupOffsets "offsets of consumer groups" [Yes; 3];
    Blobs "payloads of blobs" [Yes, Yes, No];
    Access "keys, grants, quotas and the access mode" [With("--with-access"), No, With("--with-access")];
    Authority "the certificate authority" [With("--with-ca"), No, No];
    AuditLog "the audit log" [No; 3];
    Retries "deduplication ids and producer sequences" [No; 3];
    KafkaSessions "Kafka's group members and open transactions" [No; 3];
    Erasures "the schedule of erasures" [No; 3];
    Statistics "update times and some statistics" [No; 3];
    Nodes "nodes and placement" [No; 3];
}

/// Names the kinds of state that a method doesn't copy, if its command is run with these `flags`.
pub fn left_out(method: Method, flags: &[&str]) -> Vec<&'static str> {
    let is_left_out = |state: &&State| match state.copied_by(method) {
        Copied::Yes => false,
        Copied::With(flag) => !flags.contains(&flag),
        Copied::No => true,
    };
    State::ALL.iter().filter(is_left_out).map(|state| state.name()).collect()
}

/// Assigns every field of a struct to the kinds of [`State`] that it holds.
macro_rules! classify {
    ($type:ident { $($field:ident: $($state:ident)|+),* $(,)? }) => {
        const _: fn(&$type) -> &[$crate::inventory::State] = |it| {
            let $type { $($field: _),* } = it;
            &[$($($crate::inventory::State::$state,)+)*]
        };
    };
}

pub(crate) use classify;
