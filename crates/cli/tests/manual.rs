//! Runs the commands of the guides, as the pages print them.

#![allow(clippy::unwrap_used)]

use crate::support::{Cluster, blocks, page, shell};

/// Runs the `sh` blocks of a page in one shell, on a cluster of their own, and returns their output.
fn follow(path: &str) -> String {
    let cluster = Cluster::start(3);
    let mut commands = blocks(&page(path), "sh");
    commands.retain(|block| !block.starts_with("quorate dev --detach") && !block.starts_with("quorate dev stop"));
    let commands = commands.join("\n").replace("127.0.0.1:50051", &cluster.node(1).client);
    shell(&cluster, tempfile::tempdir().unwrap().path(), &commands)
}

/// Requires the lines of the page's `text` blocks, in order, except those with ids, times or other numbers.
pub(crate) fn assert_printed(path: &str, output: &str) {
    let printed = blocks(&page(path), "text").join("\n");
    let expected = printed.lines().map(|line| line.split_once('@').map_or(line, |(_, rest)| after_offset(rest)));
    let expected: Vec<&str> = expected.filter(|line| !line.contains(|c: char| c.is_ascii_digit())).collect();
    assert!(expected.len() >= 3, "{path} shows too little output: {expected:?}");
    let mut rest = output;
    for line in expected {
        rest = rest.split_once(line).unwrap_or_else(|| panic!("{path}: no {line:?} in\n{output}")).1;
    }
}

/// The text of a message, which is printed behind `PARTITION@OFFSET`.
fn after_offset(text: &str) -> &str {
    text.trim_start_matches(|c: char| c.is_ascii_digit())
}

#[test]
fn the_guide_to_publishing_works_as_printed() {
    let path = "docs/guides/publishing.md";
    assert_printed(path, &follow(path));
}

#[test]
fn the_guide_to_compaction_works_as_printed() {
    let path = "docs/guides/compaction.md";
    assert_printed(path, &follow(path));
}

#[test]
fn the_guide_to_erasure_works_as_printed() {
    let path = "docs/guides/erasure.md";
    assert_printed(path, &follow(path));
}
