//! Checks of the repository's own conventions.
//!
//! Each check is a function from text to complaints, tested on text; this file reads the files and
//! turns complaints into a failure.
//!
//! - [`manifests`]: which crate may depend on which
//! - [`sources`]: how long a file may be, and what it may not be called
//! - [`layers`]: which module of the broker may import which
//! - [`tuples`]: tuples that only pack the values of a `let` or of parameters together
//! - [`uncompiled_tests`]: tests that no suite contains
//! - [`width`]: how wide prose and comments may be
//! - [`pages`]: the targets of links in the documentation

use crate::programs;
use crate::steps::{Done, Failure};
use crate::workspace::Workspace;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

mod layers;
mod manifests;
mod pages;
mod sources;
mod tuples;
mod uncompiled_tests;
mod width;

pub(crate) fn arrows(root: &Path) -> Result<Done, Failure> {
    let mut complaints = Vec::new();
    for path in files(root)?.into_iter().filter(|path| path.ends_with("Cargo.toml")) {
        complaints.extend(manifests::complaints(&shown(root, &path), &read(&path)?));
    }
    conclude(
        &complaints,
        "Remove the dependency, or, if the arrow is wanted, argue for it in docs/ARCHITECTURE.md and add it to crates/xtask/src/tidy/manifests.rs.",
    )
}

pub(crate) fn layers(root: &Path) -> Result<Done, Failure> {
    conclude(
        &layers::complaints(&sources(root)?, layers::BROKER),
        "Move what both modules need to the lower one, or change the table in crates/broker/src/lib.rs.",
    )
}

pub(crate) fn uncompiled_tests(workspace: &Workspace) -> Result<Done, Failure> {
    let mut sources = BTreeMap::new();
    for path in files_with_extension(&workspace.root, &["rs"])? {
        let path = workspace.root.join(path);
        sources.insert(path.clone(), read(&path)?);
    }
    let roots = Vec::from_iter(programs::test_targets(workspace)?.into_iter().map(|(_, root)| root));
    conclude(
        &uncompiled_tests::complaints(sources, &roots),
        "Name the file with `mod`, or remove `test = false` and add the program to crates/xtask/src/suites/table.rs.",
    )
}

/// The allowed entries at the repository's root, besides hidden files. This catches output of commands that was
/// committed by accident.
const TOP: [&str; 17] = [
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "Cargo.lock",
    "Cargo.toml",
    "LICENSE",
    "README.md",
    "README.zh-CN.md",
    "SECURITY.md",
    "benches",
    "cluster-configs",
    "crates",
    "deny.toml",
    "docs",
    "jepsen-like-tests",
    "proto",
    "rustfmt.toml",
    "sdks",
];

/// Complains about files that were committed to the top of the repository by accident.
pub(crate) fn top(root: &Path) -> Result<Done, Failure> {
    let listed = Command::new("git").arg("-C").arg(root).args(["ls-tree", "--name-only", "HEAD"]).output();
    let Some(listed) = listed.ok().filter(|listed| listed.status.success()) else {
        return Ok(Done::Skipped("git doesn't know this directory".to_owned()));
    };
    let listed = String::from_utf8_lossy(&listed.stdout);
    let strays = listed.lines().filter(|name| !name.starts_with('.') && !TOP.contains(name));
    let complaints: Vec<String> = strays.map(|name| format!("{name}: doesn't belong here")).collect();
    conclude(&complaints, "Remove it with `git rm`, or, if it is wanted, add it to crates/xtask/src/tidy.rs.")
}

pub(crate) fn files_and_names(root: &Path) -> Result<Done, Failure> {
    let mut complaints = Vec::new();
    for path in files(root)?.into_iter().filter(|path| path.extension().is_some_and(|extension| extension == "rs")) {
        let name = shown(root, &path);
        complaints.extend(sources::length_complaint(&name, read(&path)?.lines().count()));
        complaints.extend(sources::name_complaint(&name));
        complaints.extend(sources::module_style_complaint(&name));
    }
    conclude(&complaints, "Split a long file by subject, or rename the file.")
}

pub(crate) fn needless_tuples(root: &Path) -> Result<Done, Failure> {
    let mut complaints = Vec::new();
    for path in files_with_extension(root, &["rs"])? {
        complaints.extend(tuples::complaints(&path, &read(&root.join(&path))?));
    }
    conclude(&complaints, "Write one `let` for each variable. Give each parameter its own name, or pass a struct.")
}

pub(crate) fn line_widths(root: &Path) -> Result<Done, Failure> {
    let mut complaints = Vec::new();
    for path in files_with_extension(root, &["md"])? {
        complaints.extend(width::markdown_complaints(&path, &read(&root.join(&path))?));
    }
    for path in files_with_extension(root, &["rs"])? {
        complaints.extend(width::rust_complaints(&path, &read(&root.join(&path))?));
    }
    conclude(&complaints, "Wrap these lines.")
}

/// The repository's files that have one of these extensions, relative to `root`.
pub(crate) fn files_with_extension(root: &Path, extensions: &[&str]) -> Result<Vec<String>, Failure> {
    let matches = |path: &&PathBuf| path.extension().is_some_and(|found| extensions.iter().any(|it| found == *it));
    Ok(files(root)?.iter().filter(matches).map(|path| shown(root, path)).collect())
}

pub(crate) fn links(root: &Path) -> Result<Done, Failure> {
    let mut complaints = Vec::new();
    for path in files(root)?.into_iter().filter(|path| path.extension().is_some_and(|extension| extension == "md")) {
        for link in pages::links(&read(&path)?) {
            complaints.extend(broken(root, &path, &link)?);
        }
    }
    conclude(&complaints, "Fix the link, or write the page or heading that it promises.")
}

/// The text of every Rust source outside this crate, by its path.
pub(crate) fn sources(root: &Path) -> Result<Vec<(String, String)>, Failure> {
    let files = files(root)?.into_iter().filter(|path| path.extension().is_some_and(|extension| extension == "rs"));
    let files = files.filter(|path| !path.starts_with(root.join("crates/xtask")));
    files.map(|path| Ok((shown(root, &path), read(&path)?))).collect()
}

/// Reports a relative link whose file or heading does not exist.
fn broken(root: &Path, page: &Path, link: &pages::Link) -> Result<Option<String>, Failure> {
    let complaint = |why: &str| Some(format!("{}:{}: {}: {why}", shown(root, page), link.line, link.target));
    let (file, heading) = link.target.split_once('#').unwrap_or((&link.target, ""));
    let target = if file.is_empty() { page.to_path_buf() } else { page.parent().unwrap_or(root).join(file) };
    if !target.exists() {
        return Ok(complaint("no such file"));
    }
    let to_markdown = target.extension().is_some_and(|extension| extension == "md");
    if heading.is_empty() || !to_markdown || pages::headings(&read(&target)?).iter().any(|known| known == heading) {
        return Ok(None);
    }
    Ok(complaint("no such heading"))
}

pub(crate) fn conclude(complaints: &[String], advice: &str) -> Result<Done, Failure> {
    if complaints.is_empty() {
        return Ok(Done::Passed);
    }
    for complaint in complaints {
        println!("  {complaint}");
    }
    Err(Failure::new(format!("{} complaint(s), listed above.", complaints.len()), advice))
}

/// Every file of the repository in a stable order, without build output and hidden directories.
fn files(root: &Path) -> Result<Vec<PathBuf>, Failure> {
    let unreadable = |path: &Path, error: std::io::Error| {
        Failure::new(format!("{} could not be read: {error}.", path.display()), "Check its rights.")
    };
    let mut found = Vec::new();
    let mut directories = vec![root.to_path_buf()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).map_err(|error| unreadable(&directory, error))? {
            let path = entry.map_err(|error| unreadable(&directory, error))?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if name.starts_with('.') || name == "target" || name == "node_modules" || path.is_symlink() {
                continue;
            }
            if path.is_dir() { directories.push(path) } else { found.push(path) }
        }
    }
    found.sort();
    Ok(found)
}

fn read(path: &Path) -> Result<String, Failure> {
    fs::read_to_string(path).map_err(|error| {
        Failure::new(format!("{} could not be read: {error}.", path.display()), "It must be UTF-8 text.")
    })
}

fn shown(root: &Path, path: &Path) -> String {
    path.strip_prefix(root).unwrap_or(path).display().to_string()
}
