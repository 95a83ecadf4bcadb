//! System packages, and the environment in which cargo runs.

use crate::steps::{Done, Failure, run};
use std::env;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Debian packages that the build needs: a C++ compiler for RocksDB, libclang for its bindings, and a compiler cache,
/// because its C++ takes minutes.
const FOR_BUILDING: [&str; 6] = ["libclang-dev", "clang", "g++", "ccache", "pkg-config", "make"];

/// Further packages for tests, which change networks, disks, clocks and system calls, run the programs that the manual
/// prints, open the console in a browser, and check the alerts in `cluster-configs`.
const FOR_TESTS: [&str; 20] = [
    "iproute2",
    "nftables",
    "ethtool",
    "strace",
    "faketime",
    "e2fsprogs",
    "curl",
    "kcat",
    "python3",
    "python3-venv",
    "mypy",
    "shellcheck",
    "python3-grpcio",
    "ruby-grpc",
    "protobuf-compiler-grpc",
    "libprotobuf-dev",
    "chromium",
    "chromium-driver",
    "node-typescript",
    "prometheus",
];

/// Further packages to build and run the Debian package and the image.
const FOR_PACKAGES: [&str; 5] = ["dpkg-dev", "buildah", "mmdebstrap", "iproute2", "python3-venv"];

/// Selects the system packages that a task needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Building,
    Testing,
    Packaging,
    TestingPackages,
}

impl Purpose {
    fn packages(self) -> Vec<&'static str> {
        let further: &[&str] = match self {
            Purpose::Building => &[],
            Purpose::Testing => &FOR_TESTS,
            Purpose::Packaging => &["dpkg-dev"],
            Purpose::TestingPackages => &FOR_PACKAGES,
        };
        [&FOR_BUILDING, further].concat()
    }
}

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

/// Installs missing packages. Without root or sudo, it fails with the command to run.
pub(crate) fn install_packages(purpose: Purpose) -> Result<Done, Failure> {
    let packages = purpose.packages();
    if !Path::new("/usr/bin/dpkg-query").exists() {
        println!("  not a Debian system: expecting {} or their like to be installed", packages.join(", "));
        return Ok(Done::Skipped("no dpkg here".to_owned()));
    }
    let missing = missing_packages(&packages)?;
    if missing.is_empty() {
        println!("  all there: {}", packages.join(", "));
        return Ok(Done::Passed);
    }
    println!("  missing: {}", missing.join(", "));
    let by_hand =
        format!("Run `apt-get update && apt-get install --yes {}` as root, then this again.", missing.join(" "));
    let Some(prefix) = become_root() else {
        return Err(Failure::new("System packages are missing, and installing them needs root or sudo.", by_hand));
    };
    // A fresh machine has no package lists; a used one may have stale ones.
    run(&mut apt_get(prefix, &["update"]), &by_hand)?;
    let mut install = vec!["install", "--yes", "--no-install-recommends"];
    install.extend(&missing);
    run(&mut apt_get(prefix, &install), &by_hand)
}

/// Fails unless everything is there; changes nothing.
pub(crate) fn check_packages() -> Result<Done, Failure> {
    if !Path::new("/usr/bin/dpkg-query").exists() {
        return Ok(Done::Skipped("no dpkg here".to_owned()));
    }
    let missing = missing_packages(&Purpose::Testing.packages())?;
    if missing.is_empty() {
        return Ok(Done::Passed);
    }
    Err(Failure::new(
        format!("System packages are missing: {}.", missing.join(", ")),
        "Run `cargo xtask setup`, then this again.",
    ))
}

fn missing_packages(packages: &[&'static str]) -> Result<Vec<&'static str>, Failure> {
    let output = Command::new("dpkg-query")
        .args(["--show", "--showformat", "${Package} ${db:Status-Status}\n"])
        .args(packages)
        .stderr(Stdio::null())
        .output()
        .map_err(|error| {
            Failure::new(format!("dpkg-query could not be started: {error}."), "Check the Debian installation.")
        })?;
    // The exit code is ignored: dpkg-query exits with 1 for an unknown package.
    Ok(not_installed(packages, &String::from_utf8_lossy(&output.stdout)))
}

fn not_installed(packages: &[&'static str], listing: &str) -> Vec<&'static str> {
    let installed = |package: &str| listing.lines().any(|line| line.split_once(' ') == Some((package, "installed")));
    packages.iter().copied().filter(|package| !installed(package)).collect()
}

/// Returns the prefix that runs a command as root. `None` without root or sudo.
fn become_root() -> Option<&'static [&'static str]> {
    // `/proc/self` is owned by the user who runs the process.
    if fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0) {
        return Some(&[]);
    }
    let sudo = Command::new("sudo").arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status();
    sudo.is_ok_and(|status| status.success()).then_some(&["sudo"])
}

fn apt_get(prefix: &[&str], arguments: &[&str]) -> Command {
    let mut words = prefix.iter().chain(&["env", "DEBIAN_FRONTEND=noninteractive", "apt-get"]).chain(arguments);
    let mut command = Command::new(words.next().expect("the command has at least its own words"));
    command.args(words);
    command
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
    fn removed_and_unknown_packages_are_missing() {
        let packages = Purpose::Building.packages();
        let listing: String = packages
            .iter()
            .map(|package| match *package {
                "libclang-dev" => String::new(),
                "ccache" => "ccache config-files\n".to_owned(),
                package => format!("{package} installed\n"),
            })
            .collect();
        assert_eq!(not_installed(&packages, &listing), ["libclang-dev", "ccache"]);
    }

    #[test]
    fn ccache_is_put_first_in_path_without_a_duplicate() {
        let path = OsString::from("/usr/bin:/usr/lib/ccache:/bin");
        let extended = extended_path(&path, Path::new("/tools")).expect("the path is well formed");
        assert_eq!(extended, "/usr/lib/ccache:/tools:/usr/bin:/bin");
    }

    #[test]
    fn apt_get_runs_through_sudo_when_asked() {
        let command = apt_get(&["sudo"], &["update"]);
        assert_eq!(crate::steps::shown(&command), "sudo env DEBIAN_FRONTEND=noninteractive apt-get update");
    }
}
