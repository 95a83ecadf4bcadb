//! Finds tests that never run, because no test program contains their file.
//!
//! That happens in a target with `test = false`, in a package outside the workspace, and in a file that no `mod` names.
//! The check doesn't evaluate `cfg`, so it misses a test behind a feature that no suite turns on.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

/// `sources` has the text of each Rust file, and `roots` the first file of each test program.
pub(crate) fn complaints(mut sources: BTreeMap<PathBuf, String>, roots: &[PathBuf]) -> Vec<String> {
    let mut pending = Vec::from_iter(roots.iter().map(|root| Module::beside_its_submodules(root)));
    while let Some(module) = pending.pop() {
        if let Some(text) = sources.remove(&module.file) {
            pending.extend(module.submodules(&text));
        }
    }

    let is_test = |line: &str| ["#[test]", "#[tokio::test"].iter().any(|it| line.trim_start().starts_with(it));
    sources.retain(|_, text| text.lines().any(is_test));
    sources.keys().map(|file| format!("{}: no suite compiles its tests", file.display())).collect()
}

struct Module {
    file: PathBuf,
    /// The directory with the files of its submodules.
    directory: PathBuf,
}

impl Module {
    /// The root of a crate, or a file that `#[path]` names.
    fn beside_its_submodules(path: &Path) -> Self {
        let mut file = PathBuf::new();
        for component in path.components() {
            match component {
                Component::ParentDir => _ = file.pop(),
                name => file.push(name),
            }
        }
        Self { directory: file.with_file_name(""), file }
    }

    fn submodules(&self, text: &str) -> Vec<Self> {
        let mut submodules = Vec::new();
        let mut path_attribute = None;
        for line in text.lines() {
            if let Some(path) = line.strip_prefix("#[path = \"") {
                path_attribute = path.strip_suffix("\"]");
            } else if let Some(name) = declared_module(line) {
                let directory = self.directory.join(name);
                submodules.push(match path_attribute.take() {
                    Some(path) => Self::beside_its_submodules(&self.file.with_file_name(path)),
                    None => Self { file: directory.with_extension("rs"), directory },
                });
            }
        }
        submodules
    }
}

/// The name in a line such as `pub mod name;`.
fn declared_module(line: &str) -> Option<&str> {
    let (visibility, name) = line.strip_suffix(';')?.split_once("mod ")?;
    (visibility.is_empty() || visibility.starts_with("pub")).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::complaints;

    #[test]
    fn a_test_must_be_reachable_from_the_root_of_a_test_program() {
        let sources = [
            ("a/lib.rs", "pub(crate) mod outer;\n// mod forgotten;\n#[path = \"../b/shared.rs\"]\nmod other;"),
            ("a/outer.rs", "#[cfg(test)]\nmod tests;"),
            ("a/outer/tests.rs", "#[test]"),
            ("a/forgotten.rs", "    #[tokio::test(start_paused = true)]"),
            ("b/lib.rs", "mod shared;\nmod own;"),
            ("b/shared.rs", "#[test]"),
            ("b/own.rs", "#[test]"),
        ];
        assert_eq!(
            complaints(sources.map(|(path, text)| (path.into(), text.to_owned())).into(), &["a/lib.rs".into()]),
            ["a/forgotten.rs: no suite compiles its tests", "b/own.rs: no suite compiles its tests"]
        );
    }
}
