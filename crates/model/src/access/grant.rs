//! A grant: a role on the names that a pattern matches, for one caller.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Permission, Role};
use crate::limits::NAME_BYTES_MAX;
use crate::names::{KeyName, NameError, TopicName};

/// A principal that roles can be granted to. The prefix of its text form names the authentication method. A new variant
/// goes at the end, and needs a new tag for commands that contain it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Caller {
    /// `key:NAME`: the holder of the API key with this name.
    Key(KeyName),
    /// `jwt:SUBJECT`: the holder of an identity provider's token for this subject.
    User(CallerName),
    /// `group:NAME`: any member of this group, according to the identity provider.
    Group(CallerName),
    /// `cert:NAME`: the holder of a certificate for this name.
    Certificate(CallerName),
}

impl Caller {
    /// The length of the name, without its prefix.
    pub(crate) fn name_bytes(&self) -> usize {
        match self {
            Caller::Key(name) => name.as_str().len(),
            Caller::User(name) | Caller::Group(name) | Caller::Certificate(name) => name.0.len(),
        }
    }
}

/// A name that an identity provider or a certificate authority gave: 1 to 255 bytes without control characters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct CallerName(Arc<str>);

/// Longest name that an identity provider may give.
const CALLER_NAME_BYTES_MAX: usize = 255;

impl CallerName {
    /// Validates an untrusted name.
    pub fn parse(name: &str) -> Result<Self, CallerError> {
        let is_usable = (1..=CALLER_NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control);
        if is_usable { Ok(Self(name.into())) } else { Err(CallerError::External { name: name.to_owned() }) }
    }
}

impl fmt::Display for CallerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl TryFrom<String> for CallerName {
    type Error = CallerError;

    fn try_from(name: String) -> Result<Self, CallerError> {
        Self::parse(&name)
    }
}

impl From<CallerName> for String {
    fn from(name: CallerName) -> String {
        name.0.as_ref().to_owned()
    }
}

/// A role on the names that a pattern matches.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Grant {
    /// The role.
    pub role: Role,
    /// The resource names that the grant covers.
    pub pattern: Pattern,
}

/// The resource names that a grant covers: `*` matches all, `payments.*` those with the prefix `payments.`,
/// `payments-*` those with the prefix `payments-`, and `payments` only itself. Applies to all kinds of names alike.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Pattern(Arc<str>);

impl Pattern {
    /// The pattern `*`. Cluster-wide permissions need it.
    pub fn everything() -> Self {
        Self("*".into())
    }

    /// Validates an untrusted pattern.
    pub fn parse(text: &str) -> Result<Self, PatternError> {
        let is_name = TopicName::parse(text.strip_suffix(".*").or(text.strip_suffix("-*")).unwrap_or(text)).is_ok();
        if is_name || text == "*" { Ok(Self(text.into())) } else { Err(PatternError { pattern: text.to_owned() }) }
    }

    /// Whether only feature level 3 allows the pattern: it ends in `-*`, or its name doesn't begin with a letter.
    pub fn is_extended(&self) -> bool {
        self.0.ends_with("-*") || !self.0.starts_with(|first: char| first.is_ascii_alphabetic() || first == '*')
    }

    /// The pattern as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Every pattern that matches a name.
    pub fn all_matching(name: &str) -> Vec<Self> {
        // The name may be unchecked input of any length. Stopping at the length of a valid name limits the work, and
        // misses no valid pattern.
        let ends = name.match_indices(['.', '-']).map(|(end, _)| end).take_while(|end| *end <= NAME_BYTES_MAX);
        let beginnings = ends.map(|end| format!("{}*", &name[..=end]));
        let beginnings = beginnings.map(|pattern| Self(pattern.into()));
        [Self::everything(), Self(name.into())].into_iter().chain(beginnings).collect()
    }

    /// Whether the pattern matches a name.
    pub fn matches(&self, name: &str) -> bool {
        match self.0.strip_suffix('*') {
            Some(beginning) => name.starts_with(beginning),
            None => name == &*self.0,
        }
    }

    /// Whether this pattern matches every name that `other` matches.
    pub fn covers(&self, other: &Pattern) -> bool {
        match self.0.strip_suffix('*') {
            Some(beginning) => other.0.strip_suffix('*').unwrap_or(&other.0).starts_with(beginning),
            None => self == other,
        }
    }
}

impl Grant {
    /// Whether this grant allows everything that `other` allows.
    pub fn covers(&self, other: &Grant) -> bool {
        // A viewer of some names sees nothing of the cluster, so the owner of those names can grant the role.
        let is_team_viewer = other.role == Role::Viewer && other.pattern != Pattern::everything();
        let is_given = |permission: &&Permission| {
            other.role.permits(**permission) && !(is_team_viewer && permission.is_about_cluster())
        };
        self.pattern.covers(&other.pattern)
            && Permission::ALL.iter().filter(is_given).all(|permission| self.role.permits(*permission))
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", &*self.0)
    }
}

impl TryFrom<String> for Pattern {
    type Error = PatternError;

    fn try_from(text: String) -> Result<Self, PatternError> {
        Self::parse(&text)
    }
}

impl From<Pattern> for String {
    fn from(pattern: Pattern) -> String {
        pattern.as_str().to_owned()
    }
}

/// An invalid pattern.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{pattern:?} is no pattern; expected `*`, a name, or the beginning of names followed by `.*` or `-*`")]
pub struct PatternError {
    /// The text given.
    pub pattern: String,
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Caller::Key(name) => write!(f, "key:{name}"),
            Caller::User(name) => write!(f, "jwt:{name}"),
            Caller::Group(name) => write!(f, "group:{name}"),
            Caller::Certificate(name) => write!(f, "cert:{name}"),
        }
    }
}

impl FromStr for Caller {
    type Err = CallerError;

    fn from_str(text: &str) -> Result<Self, CallerError> {
        match text.split_once(':') {
            Some(("key", name)) => Ok(Caller::Key(KeyName::parse(name)?)),
            Some(("jwt", name)) => Ok(Caller::User(CallerName::parse(name)?)),
            Some(("group", name)) => Ok(Caller::Group(CallerName::parse(name)?)),
            Some(("cert", name)) => Ok(Caller::Certificate(CallerName::parse(name)?)),
            _ => Err(CallerError::Kind { caller: text.to_owned() }),
        }
    }
}

/// Why a string isn't a valid caller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallerError {
    /// The prefix, such as `key:`, is missing or unknown.
    #[error("{caller:?} is no caller; expected key:NAME, jwt:SUBJECT, group:NAME or cert:NAME, such as key:billing")]
    Kind {
        /// The text given.
        caller: String,
    },
    /// The subject, group or certificate name is invalid.
    #[error("the name {name:?} can't be used: expected 1 to 255 bytes without control characters")]
    External {
        /// The name given.
        name: String,
    },
    /// The key name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn pattern(text: &str) -> Pattern {
        Pattern::parse(text).unwrap()
    }

    #[test]
    fn a_name_pattern_matches_only_whole_dot_separated_parts() {
        let matched = |text: &str| {
            let names = ["payments", "payments.eu", "payments.eu.cards", "payments2", "orders", ""];
            names.into_iter().filter(|name| pattern(text).matches(name)).collect::<Vec<_>>()
        };
        assert_eq!(matched("payments"), ["payments"]);
        assert_eq!(matched("payments.*"), ["payments.eu", "payments.eu.cards"]);
        assert_eq!(matched("*").len(), 6);
        let matching = |name: &str| Pattern::all_matching(name).iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(matching("a.b.c"), ["*", "a.b.c", "a.*", "a.b.*"]);
        assert!(matching("a.b.c").iter().all(|text| pattern(text).matches("a.b.c")));
    }

    #[test]
    fn a_pattern_may_end_after_a_hyphen() {
        let streams = pattern("counts-*");
        assert!(streams.matches("counts-store-changelog") && !streams.matches("counts") && !streams.matches("counts2"));
        assert!(streams.covers(&pattern("counts-store-*")) && !streams.covers(&pattern("counts.*")));
        assert!(Pattern::all_matching("counts-store-changelog").contains(&streams));
        assert_eq!(Pattern::all_matching(&"-".repeat(30_000)).len(), 2 + 250);
        assert!(["a-*", "_schemas", "9.*"].iter().all(|text| pattern(text).is_extended()));
        assert!(["*", "a-", "a-b.*"].iter().all(|text| !pattern(text).is_extended()));
        assert!(["-*", "_audit", "_quorate.*"].iter().all(|text| Pattern::parse(text).is_err()));
    }

    #[test]
    fn a_pattern_covers_only_equal_or_narrower_patterns() {
        for (wide, narrow) in
            [("*", "*"), ("*", "a.*"), ("*", "a"), ("a.*", "a.b"), ("a.*", "a.b.*"), ("a.*", "a.*"), ("a", "a")]
        {
            assert!(pattern(wide).covers(&pattern(narrow)), "{wide} {narrow}");
        }
        for (narrow, other) in [("a.*", "*"), ("a", "*"), ("a.b.*", "a.*"), ("a.*", "a"), ("a.*", "ab"), ("a", "a.*")] {
            assert!(!pattern(narrow).covers(&pattern(other)), "{narrow} {other}");
        }
    }

    #[test]
    fn invalid_patterns_and_callers_report_the_expected_syntax() {
        let refused = |text: &str| Pattern::parse(text).expect_err("refused").to_string();
        insta::assert_snapshot!(["", "pay*", "a.*.b"].map(refused).join("\n"), @r#"
        "" is no pattern; expected `*`, a name, or the beginning of names followed by `.*` or `-*`
        "pay*" is no pattern; expected `*`, a name, or the beginning of names followed by `.*` or `-*`
        "a.*.b" is no pattern; expected `*`, a name, or the beginning of names followed by `.*` or `-*`
        "#);
        let refused = |text: &str| text.parse::<Caller>().expect_err("refused").to_string();
        insta::assert_snapshot!(["billing", "key:", "key:a b"].map(refused).join("\n"), @r#"
        "billing" is no caller; expected key:NAME, jwt:SUBJECT, group:NAME or cert:NAME, such as key:billing
        key name is empty; it needs 1 to 249 characters
        key name "a b" holds ' ' at byte 1; allowed are A-Z a-z 0-9 . _ -
        "#);
        for caller in ["key:billing", "jwt:auth0|5f7c:9", "group:Domain Admins", "cert:spiffe://corp/billing"] {
            assert_eq!(caller.parse::<Caller>().unwrap().to_string(), caller);
        }
    }
}
