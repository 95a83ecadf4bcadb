//! Checks the Python and Go SDKs: their generated code, lints and types, and their tests against real nodes.

use crate::setup::Workspace;
use crate::steps::{Done, Failure, run};

/// The lowest minor version of Go 1 that builds the module.
const GO_MINOR_MIN: u32 = 24;

pub(crate) fn python(workspace: &Workspace) -> Result<Done, Failure> {
    check(workspace, "sdks/python/check.sh", "`sdks/python/check.sh --generate` refreshes the generated code.")
}

/// Skipped where Go is missing or too old, as on Debian 12.
pub(crate) fn go(workspace: &Workspace) -> Result<Done, Failure> {
    let version = workspace.command("go").args(["env", "GOVERSION"]).output();
    if !version.is_ok_and(|version| is_recent_go(&String::from_utf8_lossy(&version.stdout))) {
        return Ok(Done::Skipped(format!("Go 1.{GO_MINOR_MIN} or later is not installed")));
    }
    check(workspace, "sdks/go/check.sh", "`sdks/go/generate.sh` refreshes the generated code.")
}

/// The scenarios that run with the Rust, Python and Go SDKs.
pub(crate) fn scenarios(workspace: &Workspace) -> Result<Done, Failure> {
    check(workspace, "sdks/scenarios/check.sh", "sdks/scenarios/README.md describes the programs.")
}

fn check(workspace: &Workspace, script: &str, advice: &str) -> Result<Done, Failure> {
    let mut command = workspace.command("env");
    command
        .arg(workspace.root.join(script))
        .env("QUORATE_BIN", workspace.quorate())
        .env("CARGO_TARGET_DIR", &workspace.target);
    run(&mut command, &format!("Fix the first error above. {advice}"))
}

fn is_recent_go(version: &str) -> bool {
    let minor = version.trim().strip_prefix("go1.").and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
    minor.is_some_and(|minor| minor >= GO_MINOR_MIN)
}

#[cfg(test)]
mod tests {
    use super::is_recent_go;

    #[test]
    fn the_version_of_go_is_compared_as_a_number() {
        assert_eq!(["go1.24.4\n", "go1.100", "go1.9.7", ""].map(is_recent_go), [true, true, false, false]);
    }
}
