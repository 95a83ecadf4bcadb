//! The steps of `verify` that run tools from outside the Rust toolchain.
//!
//! A step whose tool is missing is skipped, except in CI.

use crate::steps::{Done, Failure, output, run, shown};
use crate::tidy;
use crate::tools::{self, BIOME, CARGO_DENY, GO, PYTHON, RUFF, SHELLCHECK, TSC};
use crate::workspace::Workspace;
use std::process::Command;

/// The console's libraries, which stay as they were published.
const VENDORED: &str = "crates/gateway/console/vendor/";

const ADVICE: &str = "Fix the first error above.";

/// A command that runs at the root of the repository.
fn at_root(workspace: &Workspace, tool: &str) -> Command {
    let mut command = workspace.command(tool);
    command.current_dir(&workspace.root);
    command
}

/// Checks licences, bans and sources, and advisories if their database is reachable.
pub(crate) fn dependencies(workspace: &Workspace) -> Result<Done, Failure> {
    tools::with(workspace, &[CARGO_DENY], || {
        let checks = ["deny", "--locked", "check", "bans", "licenses", "sources"];
        run(&mut workspace.cargo(&checks), "deny.toml gives the reason for each rule.")?;
        let mut advisories = workspace.cargo(&["deny", "--locked", "check", "advisories"]);
        println!("  $ {}", shown(&advisories));
        let output = advisories.output();
        let output = output.map_err(|error| Failure::new(format!("cargo-deny could not be started: {error}."), ""))?;
        let errors = String::from_utf8_lossy(&output.stderr);
        if output.status.success() {
            return Ok(Done::Passed);
        }
        if errors.contains("failed to fetch advisory database") || errors.contains("failed to load advisory database") {
            println!("  advisories were NOT checked: their database is unreachable. Licences, bans and sources passed");
            return Ok(Done::Passed);
        }
        eprint!("{errors}");
        Err(Failure::new("An advisory applies.", "Update the crate, or document in deny.toml why it can be ignored."))
    })
}

/// Lints all Python files with Ruff, and type-checks them with mypy.
pub(crate) fn python(workspace: &Workspace) -> Result<Done, Failure> {
    tools::with(workspace, &[RUFF], || {
        run(at_root(workspace, "ruff").args(["check", "--no-cache"]), ADVICE)?;
        tools::with(workspace, &[PYTHON], || {
            let mut mypy = workspace.command(workspace.root.join("sdks/python/tools/check_types.sh"));
            mypy.args(tidy::files_with_extension(&workspace.root, &["py"])?);
            run(mypy.env("CARGO_TARGET_DIR", &workspace.target), ADVICE)
        })
    })
}

/// Type-checks the console with tsc, and lints the project's own JavaScript files with Biome.
pub(crate) fn javascript(workspace: &Workspace) -> Result<Done, Failure> {
    tools::with(workspace, &[TSC], || {
        run(at_root(workspace, "tsc").args(["--project", "crates/gateway/console/jsconfig.json"]), ADVICE)?;
        tools::with(workspace, &[BIOME], || {
            let mut lint = at_root(workspace, "biome");
            lint.args(["lint", "--error-on-warnings", "--diagnostic-level=warn"]);
            let files = tidy::files_with_extension(&workspace.root, &["js", "mjs"])?;
            run(lint.args(files.iter().filter(|path| !path.starts_with(VENDORED))), ADVICE)
        })
    })
}

/// Checks the format of all Go files. `go vet` must compile Google's libraries, so `cargo xtask clients` runs it.
pub(crate) fn go(workspace: &Workspace) -> Result<Done, Failure> {
    let files = tidy::files_with_extension(&workspace.root, &["go"])?;
    tools::with(workspace, &[GO], || {
        let text = output(at_root(workspace, "gofmt").arg("-l").args(files))?;
        tidy::conclude(&Vec::from_iter(text.lines().map(str::to_owned)), "Run `gofmt -w` on these files.")
    })
}

pub(crate) fn shell(workspace: &Workspace) -> Result<Done, Failure> {
    let without_extension =
        [".ci/run", ".ci/install-tools", "cluster-configs/debian/postinst", "cluster-configs/debian/prerm"];
    let scripts = tidy::files_with_extension(&workspace.root, &["sh"])?;
    tools::with(workspace, &[SHELLCHECK], || {
        run(at_root(workspace, "shellcheck").args(without_extension).args(scripts), ADVICE)
    })
}
