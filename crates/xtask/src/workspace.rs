//! The environment in which cargo runs.

use crate::steps::Failure;
use std::env;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The directory of ccache's compiler wrappers on Debian. It goes first in PATH, because setting CC or CXX would change
/// the build's fingerprint.
const CCACHE_COMPILERS: &str = "/usr/lib/ccache";

/// The name and the value of an environment variable.
pub(crate) type Variable = (&'static str, OsString);

/// The environment of every command that a task starts.
pub(crate) struct Workspace {
    pub(crate) root: PathBuf,
    /// The cache directory, which all clones share.
    pub(crate) cache: PathBuf,
    /// The directory with RocksDB's library, once [`rocksdb::provide`](crate::rocksdb::provide) has found or compiled
    /// it.
    pub(crate) rocksdb: Option<PathBuf>,
    pub(crate) target: PathBuf,
    /// Further variables for every command.
    pub(crate) variables: Vec<Variable>,
    path: OsString,
}

impl Workspace {
    pub(crate) fn find() -> Result<Workspace, Failure> {
        let root = workspace_root()?;
        let cache = cache_directory().unwrap_or_else(|| root.join("target"));
        let target = target_directory(&root, &cache);
        let inherited = env::var_os("PATH").unwrap_or_default();
        let path = extended_path(&inherited, &target.join("tools/bin"))?;
        Ok(Workspace { root, cache, rocksdb: None, target, variables: Vec::new(), path })
    }

    /// A command that finds compilers through the compiler cache.
    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        command.env("PATH", &self.path).envs(self.variables.iter().cloned());
        command
    }

    /// A cargo that runs at the root of the workspace, through the compiler cache, in the warm
    /// target directory if there is one.
    pub(crate) fn cargo(&self, arguments: &[&str]) -> Command {
        let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let mut command = self.command(cargo);
        command.args(arguments).current_dir(&self.root).env("CARGO_TARGET_DIR", &self.target);
        if let Some(library) = &self.rocksdb {
            command.env("ROCKSDB_LIB_DIR", library).env("ROCKSDB_STATIC", "1");
        }
        for variable in set_by_cargo_run() {
            command.env_remove(variable);
        }
        command
    }

    /// The `quorate` binary that `cargo build` makes.
    pub(crate) fn quorate(&self) -> PathBuf {
        self.built("debug", "quorate")
    }

    /// The path of a file in a subdirectory of the target directory. The file need not exist.
    pub(crate) fn built(&self, profile: &str, name: &str) -> PathBuf {
        self.target.join(profile).join(name)
    }
}

fn workspace_root() -> Result<PathBuf, Failure> {
    let advice = "Run it as `cargo xtask`, inside the repository.";
    let manifest =
        env::var_os("CARGO_MANIFEST_DIR").ok_or_else(|| Failure::new("The repository was not found.", advice))?;
    let root = Path::new(&manifest).ancestors().nth(2);
    root.map(Path::to_path_buf).ok_or_else(|| Failure::new("The repository was not found.", advice))
}

/// Returns `quorate` in `XDG_CACHE_HOME`, or `~/.cache/quorate`.
fn cache_directory() -> Option<PathBuf> {
    let home = || env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
    let cache = env::var_os("XDG_CACHE_HOME").filter(|value| !value.is_empty()).map(PathBuf::from).or_else(home);
    Some(cache?.join("quorate"))
}

/// Returns `CARGO_TARGET_DIR`, or else `target` in the cache if it exists, or else `target` in the clone.
fn target_directory(root: &Path, cache: &Path) -> PathBuf {
    if let Some(asked) = env::var_os("CARGO_TARGET_DIR").filter(|value| !value.is_empty()) {
        return root.join(asked);
    }
    let warm = cache.join("target");
    if warm.is_dir() {
        println!("using the warm target directory {}", warm.display());
        return warm;
    }
    root.join("target")
}

/// Puts the compiler cache and the directory of `.ci/install-tools` first in `path`.
fn extended_path(path: &OsString, tools: &Path) -> Result<OsString, Failure> {
    let cache = PathBuf::from(CCACHE_COMPILERS);
    let rest = env::split_paths(path).filter(|entry| *entry != cache);
    env::join_paths([cache.clone(), tools.to_owned()].into_iter().chain(rest)).map_err(|error| {
        Failure::new(format!("PATH can't be extended: {error}."), "Remove the entry with a colon from PATH.")
    })
}

/// Variables that `cargo run` sets for xtask. In a child cargo, they would describe the wrong package.
fn set_by_cargo_run() -> Vec<String> {
    let describes_a_package = |name: &String| {
        name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") || name.starts_with("CARGO_BIN_")
    };
    env::vars().map(|(name, _)| name).filter(describes_a_package).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ccache_is_put_first_in_path_without_a_duplicate() {
        let path = OsString::from("/usr/bin:/usr/lib/ccache:/bin");
        let extended = extended_path(&path, Path::new("/tools")).expect("the path is well formed");
        assert_eq!(extended, "/usr/lib/ccache:/tools:/usr/bin:/bin");
    }
}
