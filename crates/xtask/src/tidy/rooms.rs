//! Counts which modules at the top of a crate use which others: the fewer, the less one must know to change one of them.

use std::collections::BTreeSet;
use std::path::Path;

/// The crate, and as many arrows as it has. Lower it when you remove some.
pub(crate) const ROOMS: (&str, usize) = ("crates/server/src", 74);

/// The arrows between the top modules of a crate, each once.
pub(crate) fn all_arrows(sources: &[(String, String)], root: &str) -> BTreeSet<(String, String)> {
    sources.iter().flat_map(|(path, text)| arrows(path, text, root).unwrap_or_default()).collect()
}

/// What the sources of a crate complain about: more arrows between its top modules than `most`.
pub(crate) fn complaint(sources: &[(String, String)], root: &str, most: usize) -> Option<String> {
    let arrows = all_arrows(sources, root);
    (arrows.len() > most).then(|| {
        let all: Vec<String> = arrows.iter().map(|(from, to)| format!("{from} → {to}")).collect();
        format!("{root}: {} arrows between top modules instead of {most}: {}", arrows.len(), all.join(", "))
    })
}

/// Uses of other top modules by one file.
fn arrows(path: &str, text: &str, root: &str) -> Option<BTreeSet<(String, String)>> {
    let inside = Path::new(path).strip_prefix(root).ok()?;
    let from = inside.iter().next()?.to_str()?.trim_end_matches(".rs").to_owned();
    if from == "lib" {
        return None;
    }
    let names = text.split("crate::").skip(1).map(|rest| {
        let end = rest.find(|letter: char| !(letter.is_ascii_lowercase() || letter == '_')).unwrap_or(rest.len());
        rest[..end].to_owned()
    });
    Some(names.filter(|to| !to.is_empty() && *to != from).map(|to| (from.clone(), to)).collect())
}

#[cfg(test)]
mod tests {
    use super::complaint;

    #[test]
    fn arrows_are_counted_once_and_not_within_a_module() {
        let file = |path: &str, text: &str| (path.to_owned(), text.to_owned());
        let sources = [
            file("server/src/lib.rs", "pub use crate::api::Api;"),
            file("server/src/api/topic.rs", "use crate::routing::Front;\nuse crate::api::Other;"),
            file("server/src/api.rs", "use crate::routing::map;\nuse crate::limits::MAX;"),
            file("client/src/api.rs", "use crate::wire;"),
        ];
        assert_eq!(complaint(&sources, "server/src", 2), None);
        let said = complaint(&sources, "server/src", 1).unwrap_or_default();
        assert!(said.contains("2 arrows") && said.contains("api → limits, api → routing"), "{said}");
    }
}
