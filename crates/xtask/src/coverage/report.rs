//! Counts the product's executed lines in a report of the LCOV format. Test code doesn't count.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Component, Path};

/// The executable lines of each source file of the product, and whether a test executed them. Paths are relative to
/// the repository.
pub(super) struct Report(BTreeMap<String, BTreeMap<usize, bool>>);

#[derive(Clone, Copy, Default)]
struct Count {
    lines: u32,
    executed: u32,
}

impl Report {
    /// Parses `lcov`. `read` returns the text of a source file.
    pub(super) fn new(lcov: &str, root: &Path, read: impl Fn(&Path) -> String) -> Report {
        let mut files: BTreeMap<String, BTreeMap<usize, bool>> = BTreeMap::new();
        for record in lcov.split("end_of_record") {
            let Some(path) = record.lines().find_map(|line| line.strip_prefix("SF:")).map(Path::new) else { continue };
            let Some(relative) = path.strip_prefix(root).ok().filter(|path| is_product(path)) else { continue };
            let end = first_test_line(&read(path));
            let lines = files.entry(relative.display().to_string()).or_default();
            for (line, is_executed) in record.lines().filter_map(parse_line).filter(|(line, _)| *line < end) {
                *lines.entry(line).or_default() |= is_executed;
            }
        }
        Report(files)
    }

    pub(super) fn percent(&self) -> f64 {
        self.count("").percent()
    }

    /// A Markdown table with a row for each crate, and the total.
    pub(super) fn table(&self) -> String {
        let mut crates = Vec::from_iter(self.0.keys().filter_map(|path| path.split('/').nth(1)));
        crates.dedup();
        let counts = crates.into_iter().map(|name| (name, self.count(&format!("crates/{name}/"))));
        let mut table = String::from("| crate | lines | executed |\n|---|---|---|\n");
        for (name, count) in counts.chain([("all", self.count(""))]) {
            _ = writeln!(table, "| {name} | {} | {:.1} % |", count.lines, count.percent());
        }
        table
    }

    /// One line for each file with lines that were not executed, such as `crates/types/src/ids.rs: 3-5 9`.
    pub(super) fn uncovered(&self) -> String {
        let mut text = String::new();
        for (path, lines) in &self.0 {
            let lines = Vec::from_iter(lines);
            let runs = lines.chunk_by(|a, b| a.1 == b.1).filter(|run| !run[0].1);
            let ranges = Vec::from_iter(runs.map(|run| match run {
                [first, .., last] => format!("{}-{}", first.0, last.0),
                _ => run[0].0.to_string(),
            }));
            if !ranges.is_empty() {
                _ = writeln!(text, "{path}: {}", ranges.join(" "));
            }
        }
        text
    }

    fn count(&self, prefix: &str) -> Count {
        let files = self.0.iter().filter(|(path, _)| path.starts_with(prefix));
        files.flat_map(|(_, lines)| lines.values()).fold(Count::default(), |count, is_executed| Count {
            lines: count.lines + 1,
            executed: count.executed + u32::from(*is_executed),
        })
    }
}

impl Count {
    fn percent(self) -> f64 {
        100.0 * f64::from(self.executed) / f64::from(self.lines.max(1))
    }
}

/// Parses `DA:LINE,EXECUTIONS`.
fn parse_line(line: &str) -> Option<(usize, bool)> {
    let (number, executions) = line.strip_prefix("DA:")?.split_once(',')?;
    Some((number.parse().ok()?, executions != "0"))
}

/// Whether a path is in `crates/*/src`, and belongs to neither the tests nor this program.
fn is_product(path: &Path) -> bool {
    let parts = Vec::from_iter(path.components().map(Component::as_os_str).filter_map(|part| part.to_str()));
    let is_test = |part: &&str| part.trim_end_matches(".rs").ends_with("tests");
    matches!(&parts[..], ["crates", name, "src", rest @ ..] if *name != "xtask" && !rest.iter().any(is_test))
}

/// The number of the line that begins a file's inline tests, which stand at its end.
fn first_test_line(source: &str) -> usize {
    source.lines().position(|line| line == "mod tests {").map_or(usize::MAX, |index| index + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_products_lines_are_counted() {
        let record = |path: &str, lines: &str| format!("SF:{path}\n{}\nend_of_record\n", lines.replace(' ', "\n"));
        let lcov = [
            record("/r/crates/api/src/a.rs", "DA:1,7 DA:2,0 DA:4,0 DA:5,1 DA:6,0 DA:9,1 DA:10,0"),
            record("/r/crates/model/src/b.rs", "DA:1,1 DA:2,1 DA:3,1"),
            record("/r/crates/model/src/b/tests.rs", "DA:1,1"),
            record("/r/crates/model/src/b_tests/c.rs", "DA:1,1"),
            record("/r/crates/model/tests/main.rs", "DA:1,1"),
            record("/r/crates/xtask/src/main.rs", "DA:1,0"),
            record("/registry/crates/serde/src/lib.rs", "DA:1,0"),
        ];
        let source = format!("{}#[cfg(test)]\nmod tests {{\n", "\n".repeat(6));
        let report = Report::new(&lcov.concat(), Path::new("/r"), |_| source.clone());
        let rows = Vec::from_iter(report.table().lines().skip(2).map(str::to_owned));
        assert_eq!(rows, ["| api | 5 | 40.0 % |", "| model | 3 | 100.0 % |", "| all | 8 | 62.5 % |"]);
        assert_eq!(report.uncovered(), "crates/api/src/a.rs: 2-4 6\n");
    }

    #[test]
    fn an_empty_report_covers_nothing() {
        assert!(Report::new("", Path::new("/r"), |_| String::new()).percent() < 1.0);
    }
}
