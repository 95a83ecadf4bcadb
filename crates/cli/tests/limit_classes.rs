//! Every limit has a class that says why one caller can't use it up for the others (docs/design/limits.md).

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use quorate_server::config::KEYS;

use crate::support::page;

/// The names of the documented limits: the first cell of each row of the page's tables.
fn limits_of_the_page() -> BTreeSet<String> {
    let page = page("docs/reference/limits.md");
    let cells = page.lines().filter_map(|line| line.strip_prefix("| ")?.split(" |").next());
    cells.filter(|cell| !["what", "setting"].contains(cell)).map(|cell| cell.replace('`', "")).collect()
}

#[test]
fn each_limit_is_listed_as_shared_per_caller_or_harmless() {
    let mut classified = BTreeSet::new();
    let mut class = None;
    for line in include_str!("limit_classes.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match line.strip_prefix("  ") {
            Some(limit) => assert!(class.is_some() && classified.insert(limit.to_owned()), "{limit}"),
            None => class = ["shared:", "per caller:", "harmless:"].into_iter().find(|it| line.starts_with(it)),
        }
    }
    let mut limits = limits_of_the_page();
    limits.extend(KEYS.iter().map(|key| key.name.to_owned()).filter(|name| name.starts_with("limits.")));
    let new = Vec::from_iter(limits.difference(&classified));
    let gone = Vec::from_iter(classified.difference(&limits));
    assert!(new.is_empty(), "give these limits a share, or say in limit_classes.txt why they need none: {new:#?}");
    assert!(gone.is_empty(), "limit_classes.txt lists limits that don't exist: {gone:#?}");
}
