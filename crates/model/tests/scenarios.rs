//! Scenario tests: each file under `tests/scenarios` is a transcript of commands and their expected output.
//!
//! A command is one line, followed by `----` and the expected output up to an empty line. Lines that begin with `#` are
//! comments. After an intended change, `UPDATE_SCENARIOS=1 cargo test` rewrites the expected output; review the diff
//! before committing it.

use std::fs;
use std::path::PathBuf;

use crate::transcript::World;

#[test]
fn every_scenario_file_produces_its_expected_output() {
    let update = std::env::vars().any(|(key, _)| key == "UPDATE_SCENARIOS");
    let mut files: Vec<PathBuf> = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scenarios"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .collect();
    files.sort();
    assert!(!files.is_empty());

    let mut different = Vec::new();
    for file in files {
        let expected = fs::read_to_string(&file).unwrap();
        let actual = run_transcript(&expected);
        if actual == expected {
            continue;
        }
        if update {
            fs::write(&file, actual).unwrap();
        } else {
            different.push(format!("{}:\n{}", file.display(), first_difference(&expected, &actual)));
        }
    }
    assert!(different.is_empty(), "{}", different.join("\n"));
}

/// Runs a transcript's commands, and returns the transcript with their actual output.
fn run_transcript(transcript: &str) -> String {
    let mut world = World::new();
    let mut out = String::new();
    let mut lines = transcript.lines();
    while let Some(line) = lines.next() {
        out.push_str(line);
        out.push('\n');
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        out.push_str("----\n");
        out.push_str(&world.run(line));
        out.push('\n');
        // Skips the expected output, including the separator before it and the empty line after it.
        for old in lines.by_ref() {
            if old.is_empty() {
                break;
            }
        }
    }
    out.truncate(out.trim_end().len());
    out.push('\n');
    out
}

fn first_difference(expected: &str, actual: &str) -> String {
    let (number, (old, new)) =
        expected.lines().zip(actual.lines()).enumerate().find(|(_, (old, new))| old != new).unwrap_or((0, ("", "")));
    format!("  line {}\n  expected: {old}\n  actual:   {new}", number + 1)
}
