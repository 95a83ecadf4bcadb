//! Maps Pub/Sub resource names to local names. `projects/shop/topics/orders` is the topic `shop.orders`. Names in the
//! project `default` have no prefix.

use quorate_model::limits::NAME_BYTES_MAX;
use quorate_model::meta::catalog::Kind;
use quorate_model::pubsub_names::{self, DEFAULT_PROJECT, ID_ESCAPES, NUMBERED, PROJECT_ESCAPES, begins_with_letter};

/// A Pub/Sub project, which maps to a prefix of local names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Project {
    id: String,
    prefix: String,
}

/// The name of a topic, subscription, snapshot or schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name {
    /// The project that the caller named.
    pub project: Project,
    /// The name within Quorate.
    pub local: String,
}

/// The collection segment of a resource name, such as `topics`.
pub fn collection(kind: Kind) -> &'static str {
    match kind {
        Kind::Topic => "topics",
        Kind::Subscription => "subscriptions",
        Kind::Snapshot => "snapshots",
        Kind::Schema => "schemas",
    }
}

impl Project {
    /// Parses `projects/ID`. The error describes the expected form.
    pub fn parse(text: &str) -> Result<Self, String> {
        let id = text.strip_prefix("projects/").filter(|id| !id.starts_with(NUMBERED)).ok_or("projects/PROJECT")?;
        let escaped = escape(id, &PROJECT_ESCAPES).ok_or("a project of letters, digits and -_.:")?;
        let prefix = match id {
            DEFAULT_PROJECT => String::new(),
            _ if begins_with_letter(id) => format!("{escaped}."),
            _ => format!("{NUMBERED}{escaped}."),
        };
        Ok(Self { id: id.to_owned(), prefix })
    }

    /// Whether a local name belongs to this project.
    pub fn contains(&self, local: &str) -> bool {
        local.strip_prefix(&self.prefix).is_some_and(begins_with_letter)
    }

    /// Splits a local name into the ids of its project and of the resource. If the name belongs to this project, that
    /// is the project; otherwise the project is derived from the name's prefix.
    pub fn split(&self, local: &str) -> (String, String) {
        if self.contains(local) {
            return (self.id.clone(), pubsub_names::unescape_id(&local[self.prefix.len()..]));
        }
        pubsub_names::split(local)
    }

    /// Google's full resource name for a local name, such as `projects/shop/topics/orders`.
    pub fn full(&self, kind: Kind, local: &str) -> String {
        let (project, id) = self.split(local);
        format!("projects/{project}/{}/{id}", collection(kind))
    }

    /// A name in this project for a resource that the caller left unnamed.
    pub fn generated(&self, kind: Kind, random: u64) -> String {
        format!("projects/{}/{}/generated-{random:016x}", self.id, collection(kind))
    }
}

impl Name {
    /// Parses the name of an existing resource. The error describes the expected form.
    pub fn parse(kind: Kind, text: &str) -> Result<Self, String> {
        let collection = collection(kind);
        let parts =
            text.rsplit_once('/').and_then(|(rest, id)| Some((rest.strip_suffix(collection)?.strip_suffix('/')?, id)));
        let (project, id) = parts.ok_or_else(|| format!("projects/PROJECT/{collection}/ID"))?;
        let project = Project::parse(project)?;
        let id = escape(id, &ID_ESCAPES).filter(|id| begins_with_letter(id));
        let id =
            id.ok_or("an id of letters, digits and -_.~+% that begins with a letter, without _7E-, _2B- or _25-")?;
        let local = format!("{}{id}", project.prefix);
        if local.len() > NAME_BYTES_MAX {
            return Err(format!("project and id of at most {NAME_BYTES_MAX} bytes together, not {}", local.len()));
        }
        Ok(Self { project, local })
    }

    /// Parses the name of a new resource, for which Google has further rules.
    pub fn parse_new(kind: Kind, text: &str) -> Result<Self, String> {
        let name = Self::parse(kind, text)?;
        let id = text.rsplit('/').next().unwrap_or_default();
        let is_allowed = id.len() >= 3 && !id.starts_with("goog");
        is_allowed
            .then_some(name)
            .ok_or_else(|| "an id of 3 or more characters that doesn't begin with goog".to_owned())
    }

    /// Google's full resource name, such as `projects/shop/topics/orders`.
    pub fn full(&self, kind: Kind) -> String {
        self.project.full(kind, &self.local)
    }
}

/// Escapes a text. `None` if it has a forbidden character, or already contains an escape and would be ambiguous.
fn escape(text: &str, escapes: &[(&str, &str)]) -> Option<String> {
    let escaped = escapes.iter().fold(text.to_owned(), |text, (plain, escaped)| text.replace(plain, escaped));
    let is_valid =
        !text.is_empty() && escaped.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    (is_valid && !escapes.iter().any(|(_, escaped)| text.contains(escaped))).then_some(escaped)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;
    use crate::mutation;

    #[test]
    fn mutated_names_never_panic_and_accepted_ones_round_trip() {
        let valid = ["projects/example.com:x/topics/a~b+c%", "projects/42/topics/v.1", "projects/default/topics/a.b"];
        proptest!(mutation::config(5_000), |(text in mutation::text(&valid))| {
            prop_assert!(Project::parse("projects/p").unwrap().full(Kind::Topic, &text).starts_with("projects/"));
            if let Ok(name) = Name::parse(Kind::Topic, &text) {
                prop_assert_eq!(name.full(Kind::Topic), text);
            }
        });
    }

    #[test]
    fn names_round_trip_within_and_across_projects() {
        for (full, local) in [
            ("projects/shop/topics/orders.eu", "shop.orders.eu"),
            ("projects/default/topics/orders", "orders"),
            ("projects/default/topics/v.1", "v.1"),
            ("projects/default/topics/default.x", "default.x"),
            ("projects/topics/topics/topics", "topics.topics"),
            ("projects/42/topics/a~b+c%", "p_-42.a_7E-b_2B-c_25-"),
            ("projects/example.com:x/topics/abc", "example_2E-com_3A-x.abc"),
        ] {
            let name = Name::parse(Kind::Topic, full).unwrap();
            assert_eq!((name.local.as_str(), name.full(Kind::Topic).as_str()), (local, full));
            assert_eq!(Project::parse("projects/other").unwrap().full(Kind::Topic, local), full);
        }
    }

    #[test]
    fn bad_and_ambiguous_names_are_refused() {
        for id in ["", "_audit", "1st", "a b", "ä", "a/b", "a_7E-", "ab", "google", &"x".repeat(250)] {
            assert!(Name::parse_new(Kind::Topic, &format!("projects/default/topics/{id}")).is_err(), "{id}");
        }
        for name in ["orders", "projects//topics/abc", "projects/p/schemas/abc", "projects/p_-1/topics/abc"] {
            assert!(Name::parse(Kind::Topic, name).is_err(), "{name}");
        }
    }
}
