//! User-chosen names. They are validated once, on input, so a value of these types is always valid.

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::limits::NAME_BYTES_MAX;
use crate::reason::Reason;

/// The topic that holds the audit log. Only the cluster writes to it.
pub const AUDIT_TOPIC: &str = "_audit";

/// The system topic whose partitions hold the state of coordinators.
pub const GROUPS_TOPIC: &str = "_quorate.groups";

/// The suffix that follows a bus's name in the name of the topic that holds its sagas.
pub const SAGAS_SUFFIX: &str = ".sagas";

/// Name prefix of the subscription that records which dead letters of a topic were redriven. The topic's name follows.
pub const REDRIVE_PREFIX: &str = "quorate.redrive.";

/// The prefix of all system topics but the audit log.
const SYSTEM_TOPIC_PREFIX: &str = "_quorate";

macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $kind:literal, $check:ident, $is_reserved:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(Arc<str>);

        impl $name {
            /// Validates an untrusted name.
            pub fn parse(name: &str) -> Result<Self, NameError> {
                if $is_reserved(name) && name.len() <= NAME_BYTES_MAX {
                    return Err(NameError::Reserved { kind: $kind, name: name.to_owned() });
                }
                Self::parse_existing(name)
            }

            /// A name that is reserved for the system.
            #[allow(dead_code, reason = "only topics have such names so far")]
            fn of_system(name: &str) -> Self {
                debug_assert!($is_reserved(name), "a user could choose this name");
                Self(name.into())
            }

            /// Validates the name of an existing resource. Also accepts system names.
            pub fn parse_existing(name: &str) -> Result<Self, NameError> {
                $check($kind, name)?;
                Ok(Self(name.into()))
            }

            /// Whether the name is reserved for the system.
            pub fn is_of_system(&self) -> bool {
                $is_reserved(&self.0)
            }

            /// The name as text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:?}", &*self.0)
            }
        }

        // Names compare like their text, so a map keyed by name supports lookup by `&str`.
        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = NameError;

            fn from_str(name: &str) -> Result<Self, NameError> {
                Self::parse(name)
            }
        }

        impl TryFrom<String> for $name {
            type Error = NameError;

            /// Reads a name from stored or transmitted data. Like `parse_existing`, it also accepts system names.
            fn try_from(name: String) -> Result<Self, NameError> {
                Self::parse_existing(&name)
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> String {
                name.as_str().to_owned()
            }
        }
    };
}

name! {
    /// The name of a topic, with Kafka's syntax: `[A-Za-z0-9._-]{1,249}`, but not `.` or `..`. Cheap to clone.
    TopicName, "topic", check_topic, is_system_topic
}

name! {
    /// The name of a subscription, `[A-Za-z][A-Za-z0-9._-]{0,248}`. Cheap to clone.
    SubscriptionName, "subscription", check_plain_or_system, begins_with_underscore
}

name! {
    /// The name of an API key, with the same syntax as a [`SubscriptionName`]. Cheap to clone.
    KeyName, "key", check_plain_or_system, begins_with_underscore
}

name! {
    /// The name of a schedule.
    ScheduleName, "schedule", check_plain_or_system, begins_with_underscore
}

impl TopicName {
    /// The topic that holds the audit log.
    pub fn audit() -> Self {
        Self::of_system(AUDIT_TOPIC)
    }

    /// The name of [`GROUPS_TOPIC`].
    pub fn groups() -> Self {
        Self::of_system(GROUPS_TOPIC)
    }

    /// Whether the topic counts against quotas, and against the limits on topics and partitions.
    pub fn counts_against_limits(&self) -> bool {
        self.as_str() != GROUPS_TOPIC
    }

    /// Validates a name that must begin with a letter: that of a request, a bus or a step of a saga.
    pub fn parse_plain(name: &str) -> Result<Self, NameError> {
        check_plain("topic", name)?;
        Ok(Self(name.into()))
    }

    /// Whether only feature level 3 allows the name. Earlier levels need a letter first.
    pub fn is_extended(&self) -> bool {
        !self.is_of_system() && !self.0.starts_with(|first: char| first.is_ascii_alphabetic())
    }
}

/// Whether the broker creates this topic for itself.
pub fn is_managed_topic(name: &str) -> bool {
    is_system_topic(name) || name.ends_with(SAGAS_SUFFIX)
}

/// Whether the broker creates this subscription for itself: for redrives, or for the steps and deadlines of sagas.
pub fn is_managed_subscription(name: &str, topic: &str) -> bool {
    let of_bus = topic.strip_suffix(SAGAS_SUFFIX).and_then(|bus| name.strip_prefix(bus));
    name.starts_with(REDRIVE_PREFIX)
        || of_bus.is_some_and(|rest| rest == ".deadlines" || rest.starts_with(".do.") || rest.starts_with(".undo."))
}

fn is_system_topic(name: &str) -> bool {
    name == AUDIT_TOPIC || name.starts_with(SYSTEM_TOPIC_PREFIX)
}

fn begins_with_underscore(name: &str) -> bool {
    name.starts_with('_')
}

fn check_topic(kind: &'static str, name: &str) -> Result<(), NameError> {
    if matches!(name, "." | "..") {
        return Err(NameError::Dots { kind, name: name.to_owned() });
    }
    check_characters(kind, name)
}

fn check_plain_or_system(kind: &'static str, name: &str) -> Result<(), NameError> {
    check_plain(kind, name.strip_prefix('_').filter(|rest| !rest.is_empty()).unwrap_or(name))
}

/// Checks a name that begins with a letter.
fn check_plain(kind: &'static str, name: &str) -> Result<(), NameError> {
    match name.chars().next().filter(|_| name.len() <= NAME_BYTES_MAX) {
        Some('_') => Err(NameError::Reserved { kind, name: name.to_owned() }),
        Some(character) if !character.is_ascii_alphabetic() => {
            Err(NameError::FirstCharacter { kind, name: name.to_owned(), character })
        }
        _ => check_characters(kind, name),
    }
}

/// Checks the syntax that all kinds of names share.
fn check_characters(kind: &'static str, name: &str) -> Result<(), NameError> {
    if name.is_empty() {
        return Err(NameError::Empty { kind });
    }
    if name.len() > NAME_BYTES_MAX {
        return Err(NameError::TooLong { kind, bytes: name.len(), limit: NAME_BYTES_MAX });
    }
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    match name.char_indices().find(|(_, c)| !allowed(*c)) {
        Some((position, character)) => Err(NameError::Character { kind, name: name.to_owned(), character, position }),
        None => Ok(()),
    }
}

/// Why a name is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name is empty.
    #[error("{kind} name is empty; it needs 1 to {NAME_BYTES_MAX} characters")]
    Empty {
        /// The kind of name, such as `topic`.
        kind: &'static str,
    },
    /// Too many characters.
    #[error("{kind} name has {bytes} bytes, the limit is {limit}")]
    TooLong {
        /// The kind of name, such as `topic`.
        kind: &'static str,
        /// Length given.
        bytes: usize,
        /// Length allowed.
        limit: usize,
    },
    /// The name belongs to the system.
    #[error("{kind} name {name:?} is reserved for the system")]
    Reserved {
        /// The kind of name, such as `topic`.
        kind: &'static str,
        /// The name given.
        name: String,
    },
    /// The first character isn't a letter.
    #[error("{kind} name {name:?} begins with {character:?}; it must begin with a letter A-Z or a-z")]
    FirstCharacter {
        /// The kind of name, such as `topic`.
        kind: &'static str,
        /// The name given.
        name: String,
        /// The name's first character.
        character: char,
    },
    /// The name is `.` or `..`, which a path in a URL can't hold.
    #[error("{kind} name {name:?} is not allowed; a name can't be \".\" or \"..\"")]
    Dots {
        /// The kind of name, such as `topic`.
        kind: &'static str,
        /// The name given.
        name: String,
    },
    /// A character that no name may hold.
    #[error("{kind} name {name:?} holds {character:?} at byte {position}; allowed are A-Z a-z 0-9 . _ -")]
    Character {
        /// The kind of name, such as `topic`.
        kind: &'static str,
        /// The name given.
        name: String,
        /// The offending character.
        character: char,
        /// The character's byte position.
        position: usize,
    },
}

impl NameError {
    /// The [`Reason`] that callers see for this error.
    pub fn reason(&self) -> Reason {
        match self {
            NameError::Reserved { .. } => Reason::ReservedName,
            _ => Reason::InvalidName,
        }
    }

    /// Machine-readable error details, such as the field, its value and its limit.
    pub fn metadata(&self) -> Vec<(&'static str, String)> {
        let mut facts = vec![("field", "name".to_owned())];
        match self {
            NameError::Empty { .. } => {
                facts.push(("value", String::new()));
                facts.push(("limit", NAME_BYTES_MAX.to_string()));
            }
            NameError::TooLong { bytes, limit, .. } => {
                facts.push(("value", bytes.to_string()));
                facts.push(("limit", limit.to_string()));
            }
            NameError::Reserved { name, .. }
            | NameError::FirstCharacter { name, .. }
            | NameError::Dots { name, .. }
            | NameError::Character { name, .. } => facts.push(("value", name.clone())),
        }
        facts
    }
}

#[cfg(test)]
mod tests {
    use super::{NAME_BYTES_MAX, NameError, SubscriptionName, TopicName};

    #[test]
    fn a_name_is_accepted_at_the_length_limit_and_rejected_above_it() {
        let longest = "a".repeat(NAME_BYTES_MAX);
        assert_eq!(TopicName::parse(&longest).map(|n| n.to_string()), Ok(longest.clone()));
        assert_eq!(
            TopicName::parse(&(longest + "a")),
            Err(NameError::TooLong { kind: "topic", bytes: 250, limit: 249 })
        );
    }

    #[test]
    fn each_kind_of_invalid_name_has_its_own_error() {
        let refused = |name: &str| TopicName::parse(name).expect_err("refused").to_string();
        insta::assert_snapshot!(
            ["", "_audit", "_quorate.x", "..", "a b", "größe", "a/b"].map(refused).join("\n"),
            @r#"
        topic name is empty; it needs 1 to 249 characters
        topic name "_audit" is reserved for the system
        topic name "_quorate.x" is reserved for the system
        topic name ".." is not allowed; a name can't be "." or ".."
        topic name "a b" holds ' ' at byte 1; allowed are A-Z a-z 0-9 . _ -
        topic name "größe" holds 'ö' at byte 2; allowed are A-Z a-z 0-9 . _ -
        topic name "a/b" holds '/' at byte 1; allowed are A-Z a-z 0-9 . _ -
        "#
        );
        for name in ["a", "Orders.eu-west_1", "z.", "A-"] {
            assert!(TopicName::parse(name).is_ok(), "{name}");
        }
    }

    #[test]
    fn only_topics_may_begin_with_another_character_than_a_letter() {
        for name in ["9lives", "_schemas", "__consumer_offsets", "_auditing", "_", "-a", "..."] {
            let topic = TopicName::parse(name).expect("Kafka allows it");
            assert!(topic.is_extended() && !topic.is_of_system(), "{name}");
            assert!(SubscriptionName::parse(name).is_err() && TopicName::parse_plain(name).is_err(), "{name}");
        }
        for name in ["_audit", "_quorate.groups"] {
            let topic = TopicName::parse_existing(name).expect("a system topic");
            assert!(topic.is_of_system() && !topic.is_extended(), "{name}");
        }
    }

    #[test]
    fn an_error_says_which_kind_of_name_it_is_about() {
        let refused = SubscriptionName::parse("").expect_err("refused");
        assert_eq!(refused.to_string(), "subscription name is empty; it needs 1 to 249 characters");
    }
}
