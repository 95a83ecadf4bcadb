//! Builds test programs, and lists their tests.

use crate::steps::{Failure, output, shown};
use crate::workspace::Workspace;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A test program that cargo has built.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TestProgram {
    /// The name of its target.
    pub(crate) name: String,
    pub(crate) executable: PathBuf,
    /// The directory of its package, in which it runs.
    package: PathBuf,
}

impl TestProgram {
    /// A command that runs the program as `cargo test` would.
    pub(crate) fn command(&self, workspace: &Workspace) -> Command {
        let mut command = workspace.command(&self.executable);
        command.current_dir(&self.package).env("CARGO_MANIFEST_DIR", &self.package);
        // Otherwise insta would run `cargo metadata` in each test's process.
        command.env("INSTA_WORKSPACE_ROOT", &workspace.root);
        command
    }

    /// The names of its tests, without the ignored ones: other tests start those.
    pub(crate) fn tests(&self, workspace: &Workspace) -> Result<Vec<String>, Failure> {
        let list = |options: &[&str]| output(self.command(workspace).args(["--list", "--format=terse"]).args(options));
        let all = list(&[])?;
        let ignored = list(&["--ignored"])?;
        let lines = all.lines().filter(|line| !ignored.lines().any(|other| other == *line));
        Ok(lines.filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
    }
}

/// Runs `cargo test --no-run` with `arguments`, and returns the programs that it built.
pub(crate) fn build(workspace: &Workspace, arguments: &[&str], advice: &str) -> Result<Vec<TestProgram>, Failure> {
    let mut command = workspace.cargo(&["test", "--no-run", "--message-format", "json-render-diagnostics"]);
    command.args(arguments);
    println!("  $ {}", shown(&command));
    let built = command.stderr(Stdio::inherit()).output();
    let built = built.map_err(|error| Failure::new(format!("cargo could not be started: {error}."), ""))?;
    if built.status.success() {
        return Ok(parse_programs(&String::from_utf8_lossy(&built.stdout)));
    }
    Err(Failure::new("The tests were not built.", advice))
}

/// Extracts the test programs from cargo's JSON messages.
fn parse_programs(messages: &str) -> Vec<TestProgram> {
    let program = |line: &str| {
        let message: Value = serde_json::from_str(line).ok()?;
        let is_test = message.get("profile")?.get("test")?.as_bool()?;
        let executable = PathBuf::from(message.get("executable")?.as_str()?);
        let target = message.get("target")?;
        let name = target.get("name")?.as_str()?.to_owned();
        let is_test = is_test && target.get("kind")?.as_array()?.iter().all(|kind| kind != "bench");
        let package = Path::new(message.get("manifest_path")?.as_str()?).parent()?.to_owned();
        is_test.then_some(TestProgram { name, executable, package })
    };
    messages.lines().filter_map(program).collect()
}

/// The name and the first source file of each target of the workspace that cargo builds tests for.
pub(crate) fn test_targets(workspace: &Workspace) -> Result<Vec<(String, PathBuf)>, Failure> {
    let printed = output(&mut workspace.cargo(&["metadata", "--no-deps", "--format-version=1"]))?;
    let metadata: Value = serde_json::from_str(&printed)
        .map_err(|error| Failure::new(format!("`cargo metadata` printed {error}."), "Run it to see its output."))?;
    let packages = metadata["packages"].as_array().into_iter().flatten();
    let targets = packages.filter_map(|package| package["targets"].as_array()).flatten();
    let name_and_root = |it: &Value| Some((it["name"].as_str()?.to_owned(), it["src_path"].as_str()?.into()));
    Ok(targets.filter(|target| target["test"] == true).filter_map(name_and_root).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_programs_are_found_among_cargos_messages() {
        let messages = concat!(
            r#"{"target":{"name":"serde","kind":["lib"]},"manifest_path":"/s/Cargo.toml","profile":{"test":false},"executable":null}"#,
            "\n",
            r#"{"target":{"name":"quorate","kind":["bin"]},"manifest_path":"/c/Cargo.toml","profile":{"test":false},"executable":"/t/quorate"}"#,
            "\n",
            r#"{"target":{"name":"crash","kind":["test"]},"manifest_path":"/c/Cargo.toml","profile":{"test":true},"executable":"/t/crash-1"}"#,
            "\n",
            r#"{"target":{"name":"engine","kind":["bench"]},"manifest_path":"/b/Cargo.toml","profile":{"test":true},"executable":"/t/engine"}"#,
            "\n",
            r#"{"reason":"build-finished","success":true}"#,
        );
        let crash = TestProgram { name: "crash".into(), executable: "/t/crash-1".into(), package: "/c".into() };
        assert_eq!(parse_programs(messages), [crash]);
    }
}
