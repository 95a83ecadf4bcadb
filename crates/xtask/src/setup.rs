//! Installs missing tools where apt-get can, and otherwise lists them.

use crate::rocksdb;
use crate::steps::{Done, Failure, Steps, run, shown};
use crate::tools::{self, Source, Tool};
use crate::workspace::Workspace;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

/// Downloads the package `$0`, and copies its programs to the directory `$1`.
const UNPACK: &str = r#"d=$(mktemp -d) && trap 'rm -rf "$d"' EXIT && cd "$d" && apt-get download "$0" &&
    dpkg-deb --extract ./*.deb . && mkdir -p "$1" && cp usr/bin/* "$1""#;

/// Compiles the Go package `$0`, and stores its program in the directory `$1` under the name `$2`.
const GO_INSTALL: &str = r#"d=$(mktemp -d) && trap 'rm -rf "$d"' EXIT && GOBIN="$d" go install "$0" &&
    mkdir -p "$1" && cp "$d"/* "$1/$2""#;

/// Runs its arguments, and repeats them for up to ten minutes while another process holds one of apt's locks, as the
/// automatic upgrades of a new machine do. apt's own `DPkg::Lock::Timeout` covers neither `update` nor downloads.
const WHEN_UNLOCKED: &str = r#"exec 3>&1
for attempt in $(seq 600); do
    errors=$(LC_ALL=C "$@" 2>&1 >&3) && exit
    case $errors in *"Could not get lock"*) ;; *) break ;; esac
    [ "$attempt" != 1 ] || echo "  waiting for up to ten minutes until another process releases apt's lock"
    sleep 1
done
echo "$errors" >&2
exit 1"#;

/// Provides the compilers and RocksDB for a development build, in two steps.
pub(crate) fn prepare_build(workspace: &mut Workspace, steps: &mut Steps) -> Result<(), Failure> {
    prepare_compilers(workspace, steps)?;
    steps.run("RocksDB", || rocksdb::provide(workspace))
}

/// Provides the compilers and RocksDB for a build of any profile, in two steps.
pub(crate) fn prepare_release_build(workspace: &mut Workspace, steps: &mut Steps) -> Result<(), Failure> {
    prepare_compilers(workspace, steps)?;
    steps.run("RocksDB", || rocksdb::provide_compiled(workspace))
}

fn prepare_compilers(workspace: &Workspace, steps: &mut Steps) -> Result<(), Failure> {
    if !cfg!(target_os = "linux") {
        let advice = "docs/getting-started/install.md says how to build only the client commands.";
        return Err(Failure::new("The server needs Linux.", advice));
    }
    steps.run("tools of the build", || require(workspace, &tools::FOR_BUILDING))
}

/// Installs tools, and fails with a list of those that are still missing.
pub(crate) fn require(workspace: &Workspace, wanted: &[Tool]) -> Result<Done, Failure> {
    install(workspace, wanted);
    check(workspace, wanted)
}

/// Fails with a list of the missing tools. Installs nothing.
pub(crate) fn check(workspace: &Workspace, wanted: &[Tool]) -> Result<Done, Failure> {
    let missing = tools::missing(workspace, wanted);
    if missing.is_empty() {
        return Ok(Done::Passed);
    }
    let advice = "Install these as root, then run this again. \
                  On Fedora, the build needs gcc-c++ and clang-devel. LIBCLANG_PATH names a libclang in another place.";
    Err(Failure::new(format!("Missing: {}.", tools::listed(&missing)), advice))
}

/// Installs tools. Those that are still missing fail the step only in CI.
pub(crate) fn try_install(workspace: &Workspace, wanted: &[Tool]) -> Result<Done, Failure> {
    install(workspace, wanted);
    tools::with(workspace, wanted, || Ok(Done::Passed))
}

/// Installs each missing tool by itself, so that a package that this system lacks doesn't keep the others out.
fn install(workspace: &Workspace, wanted: &[Tool]) {
    let mut missing = tools::missing(workspace, wanted);
    let attempt = |command: &mut Command| run(command, "").map_or_else(|failure| eprintln!("  {failure}"), drop);
    // Go needs neither apt-get nor root.
    for tool in &missing {
        if let Source::Go(package) = tool.source {
            let directory = workspace.built("tools", "bin");
            attempt(workspace.command("sh").args(["-c", GO_INSTALL, package]).arg(directory).arg(tool.name));
        }
    }

    missing.retain(|tool| !matches!(tool.source, Source::Go(_) | Source::Manual(_)));
    if missing.is_empty() || !tools::missing(workspace, &[tools::program("apt-get", "apt")]).is_empty() {
        return;
    }
    let Some(prefix) = become_root() else { return };
    // A fresh machine has no package lists; a used one may have stale ones.
    run_when_unlocked(&apt_get(prefix, "update"));
    for tool in missing {
        match tool.source {
            Source::Packages(names) => {
                run_when_unlocked(&apt_get(prefix, &format!("install --yes --no-install-recommends {names}")));
            }
            Source::Unpacked(name) => {
                attempt(Command::new("sh").args(["-c", UNPACK, name]).arg(workspace.built("tools", "bin")))
            }
            Source::Go(_) | Source::Manual(_) => {}
        }
    }
}

/// Returns the prefix that runs a command as root. `None` unless the user is root, or may use sudo.
fn become_root() -> Option<&'static [&'static str]> {
    // `/proc/self` is owned by the user who runs the process.
    if fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0) {
        return Some(&[]);
    }
    Command::new("sudo").arg("true").status().is_ok_and(|status| status.success()).then_some(&["sudo"])
}

/// Runs apt-get, and returns whether it has succeeded.
fn run_when_unlocked(apt_get: &Command) -> bool {
    println!("  $ {}", shown(apt_get));
    let mut shell = Command::new("sh");
    shell.args(["-c", WHEN_UNLOCKED, "sh"]).arg(apt_get.get_program()).args(apt_get.get_args());
    shell.status().is_ok_and(|status| status.success())
}

fn apt_get(prefix: &[&str], arguments: &str) -> Command {
    let mut words = prefix.iter().chain(&["env", "DEBIAN_FRONTEND=noninteractive", "apt-get"]);
    let mut command = Command::new(words.next().expect("the command has at least its own words"));
    command.args(words).args(arguments.split(' '));
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn apt_get_runs_through_sudo_when_asked() {
        let command = apt_get(&["sudo"], "update");
        assert_eq!(shown(&command), "sudo env DEBIAN_FRONTEND=noninteractive apt-get update");
    }

    #[test]
    fn apt_get_is_repeated_only_while_its_lock_is_held() {
        let marker = std::env::temp_dir().join(format!("quorate-apt-lock-{}", std::process::id()));
        let fails_once = |error: &str| {
            let script = r#"[ -e "$0" ] || { touch "$0"; echo "$1" >&2; exit 100; }"#;
            let has_succeeded = run_when_unlocked(Command::new("sh").args(["-c", script]).arg(&marker).arg(error));
            fs::remove_file(&marker).expect("the script has run");
            has_succeeded
        };
        assert!(fails_once("E: Could not get lock /var/lib/apt/lists/lock. It is held by process 7 (apt-get)"));
        assert!(!fails_once("E: Unable to locate package absent"));
    }

    #[test]
    fn one_failure_lists_all_missing_tools() {
        let wanted = [tools::program("absent-a", "a"), tools::program("sh", "dash"), tools::program("absent-b", "b c")];
        let failure = check(&Workspace::find().expect("a clone"), &wanted).err().expect("two are missing").to_string();
        assert!(failure.starts_with("Missing: absent-a (Debian: a), absent-b (Debian: b c)."), "{failure}");
    }
}
