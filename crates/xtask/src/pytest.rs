//! Runs directories of Python tests, each in a virtual environment with its `requirements.txt`.

use std::process::Command;

use crate::workspace::Workspace;

/// Creates the environment `$0`, and runs pytest in it. Two suites may share an environment, so they install in turn.
const SCRIPT: &str = r#"mkdir -p "$0" &&
    (flock 9 && python3 -m venv "$0" && "$0/bin/python" -m pip install --quiet -r requirements.txt) 9<"$0" &&
    exec "$0/bin/python" -B -m pytest -rfEs "$@""#;

/// The command that installs what the tests in `directory` need, and runs them. Further arguments go to pytest.
pub(crate) fn command(workspace: &Workspace, directory: &str) -> Command {
    let mut pytest = workspace.command("sh");
    pytest.args(["-c", SCRIPT]).arg(workspace.built("python", directory)).current_dir(workspace.root.join(directory));
    pytest
}
