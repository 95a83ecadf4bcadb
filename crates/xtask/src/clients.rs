//! Tests with Google's Pub/Sub clients and with Kafka's clients, in `jepsen-like-tests/clients`.

use crate::steps::{Done, Failure, Steps, run};
use crate::tasks::build_quorate;
use crate::workspace::Workspace;
use crate::{kafka, pytest};
use crate::{setup, tools};
use std::process::Command;

pub(crate) const DIRECTORY: &str = "jepsen-like-tests/clients";

/// Runs the tests of all languages, and the clients' own test suites.
pub(crate) fn all(arguments: &[String]) -> Result<(), Failure> {
    let mut workspace = Workspace::find()?;
    let mut steps = Steps::new(8);
    setup::prepare_build(&mut workspace, &mut steps)?;
    steps.run("tools of the tests", || {
        setup::require(
            &workspace,
            &[tools::PYTHON, tools::KCAT, tools::OPENSSL, tools::IP, tools::GO, tools::MAVEN, tools::PROMETHEUS],
        )
    })?;
    steps.run("build", || build_quorate(&workspace))?;
    steps.run("the Python SDK", || build_python_sdk(&workspace))?;
    steps.run("Kafka's jars and the Java programs", || kafka::compile(&workspace))?;
    let advice = "Read the first failure above. These tests need go, npm and mvn in PATH.";
    steps.check("go vet", || {
        let vet = |module: &str| {
            let module = workspace.root.join(DIRECTORY).join(module);
            run(workspace.command("go").args(["vet", "./..."]).current_dir(module), advice)
        };
        ["go", "gocloud", "kafka-programs/go", "../../benches/survey/go"]
            .into_iter()
            .try_fold(Done::Passed, |_, module| vet(module))
    });
    steps.run("tests", || run(pytest(&workspace).args(arguments), advice))?;
    steps.finish("clients", "")
}

/// Builds the Python SDK, which some of the tests import.
pub(crate) fn build_python_sdk(workspace: &Workspace) -> Result<Done, Failure> {
    let mut build = workspace.command(workspace.root.join("sdks/python/tools/wheel.sh"));
    run(build.env("CARGO_TARGET_DIR", &workspace.target), "Read the first failure above.")
}

/// The command that runs the tests.
pub(crate) fn pytest(workspace: &Workspace) -> Command {
    let mut pytest = pytest::command(workspace, DIRECTORY);
    pytest.env("QUORATE_BIN", workspace.quorate()).env("KAFKA_HOME", kafka::home(workspace));
    pytest.env("PYTHONPATH", workspace.target.join("sdks/python/unpacked"));
    pytest
}
