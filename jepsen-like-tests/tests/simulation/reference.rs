//! Runs the reference model: the saved sequences, and those of a fixed seed. Also checks that every part of the API is
//! drawn by those sequences, or is listed with another test.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_jepsen::reference::{KnownFaults, Report};

/// The headers that name no test, and their numbers of parts. `not erased yet` must be empty at a release.
const PARTS_WITHOUT_TEST: [(&str, usize); 3] = [("output only", 11), ("not updatable", 10), ("not erased yet", 0)];

/// The headers of `erasure.txt` for the fields that an erasure needn't cover. The file explains them.
const CLASSES_OF_TEXT: [&str; 3] = ["not stored", "name or setting", "documented to stay"];

fn sequences() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("sequences")
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Runs `harness reference`. Returns whether it has passed, and what it has printed.
fn harness(arguments: &[&str]) -> (bool, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_harness")).arg("reference").args(arguments).output().unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn a_saved_sequence_meets_its_known_fault_or_else_passes() {
    let known: KnownFaults = read(&sequences().join("known-faults.toml")).parse().unwrap();
    let mut without_sequence = BTreeSet::from_iter(known.names());

    for entry in std::fs::read_dir(sequences().join("saved")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        let (_, output) = harness(&["--replay", path.to_str().unwrap(), "--json"]);
        let report: Report = serde_json::from_str(&output).unwrap_or_else(|_| panic!("{name}: {output}"));
        let trace = report.trace.join("\n");

        assert_eq!(report.failure, None, "{name}:\n{trace}");
        // A sequence that leaves out a step by accident no longer tests what it was saved for.
        let announced = read(&path).lines().filter(|line| *line == "# The next step is left out.").count();
        assert_eq!(report.steps_left_out, announced, "{name}:\n{trace}");
        if without_sequence.remove(name) {
            let is_met = report.known_faults.contains(name);
            assert!(is_met, "{name} no longer occurs; if it is mended, remove it from known-faults.toml:\n{trace}");
        } else {
            assert!(report.is_complete, "{name} ends at the known fault {:?}:\n{trace}", report.known_faults);
        }
    }
    assert_eq!(without_sequence, BTreeSet::new(), "each known fault needs a sequence of its name");
}

#[test]
fn an_unlisted_mismatch_fails_and_is_shrunk_to_the_steps_that_cause_it() {
    // A bug of the product would be mended one day. The model doesn't know the limit of 1,000 partitions, which no
    // generated step reaches, and that has the same effect on the harness.
    let directory = tempfile::tempdir().unwrap();
    let list = directory.path().join("known.toml");
    let file = directory.path().join("sequence.txt");
    let needed = ["cluster nodes=1", "create-topic topic=t-1", "update-topic topic=t-1 partitions=1001"];
    let padded = needed.iter().map(|line| format!("{line}\npurge topic=t-3\naudit\n"));
    std::fs::write(&list, "").unwrap();
    std::fs::write(&file, String::from_iter(padded)).unwrap();
    let replay = ["--replay", file.to_str().unwrap(), "--known-faults", list.to_str().unwrap()];

    let (has_passed, trace) = harness(&replay);
    assert!(!has_passed && trace.contains("mismatch: update-topic gets TOO_MANY_PARTITIONS"), "{trace}");

    let (_, shrunk) = harness(&[&replay[..], &["--shrink"]].concat());
    assert_eq!(Vec::from_iter(shrunk.lines().skip(1)), needed);
}

#[test]
fn selected_sequences_meet_only_known_faults_and_draw_every_part_that_is_not_listed() {
    let (has_passed, output) =
        harness(&["--seed", "1", "--sequences", "30", "--jobs", "1", "--no-shrinking", "--surface"]);
    assert!(has_passed, "{output}");
    // A known fault ends its sequence, so a list that excused too much would leave little to compare.
    let complete = output.lines().find_map(|line| line.split_once(" reached their end")?.0.parse::<u32>().ok());
    assert!(complete >= Some(12), "{output}");

    let undrawn = BTreeSet::from_iter(output.lines().filter_map(|line| line.strip_prefix("not drawn: ")));
    let list = both_lists();
    let listed = BTreeSet::from_iter(parts_by_test(&list).into_values().flatten());
    let unlisted = Vec::from_iter(undrawn.difference(&listed));
    assert!(unlisted.is_empty(), "draw these parts, or list them in surface.txt or erasure.txt: {unlisted:#?}");
    let stale = Vec::from_iter(listed.difference(&undrawn));
    assert!(stale.is_empty(), "these parts are drawn or don't exist, so remove them from their list: {stale:#?}");
}

#[test]
fn every_undrawn_part_names_a_test_that_exists() {
    let list = both_lists();
    let mut sections = parts_by_test(&list);
    for class in CLASSES_OF_TEXT {
        let parts = sections.remove(class).unwrap_or_default();
        assert!(parts.iter().all(|part| part.ends_with(", erased")), "[{class}] is only for the parts of erasure.txt");
    }
    for (header, count) in PARTS_WITHOUT_TEST {
        assert_eq!(sections.remove(header).map_or(0, |parts| parts.len()), count, "a new part needs a test: {header}");
    }

    for header in sections.keys() {
        let (file, test) = header.split_once(": ").unwrap_or_else(|| panic!("expected [FILE: TEST], found [{header}]"));
        let source = read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file));
        let is_defined = ["fn", "def", "func"].iter().any(|keyword| source.contains(&format!("{keyword} {test}(")));
        assert!(is_defined, "{file} has no test {test}; name another one in its list");
    }
}

fn both_lists() -> String {
    ["surface.txt", "erasure.txt"].map(|name| read(&sequences().join(name))).concat()
}

/// The parts below each header of a list.
fn parts_by_test(list: &str) -> BTreeMap<&str, Vec<&str>> {
    let mut sections: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut header = "";
    for line in list.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(new) => header = new,
            None => sections.entry(header).or_default().push(line),
        }
    }
    sections
}
