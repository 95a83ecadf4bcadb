//! Tests with Google's Pub/Sub clients and with Kafka's clients, in `jepsen-like-tests/clients`.

use crate::setup::{self, Purpose, Workspace};
use crate::steps::{Done, Failure, Steps, run};
use crate::tasks::build_quorate;
use crate::{kafka, pytest, rocksdb};

pub(crate) const DIRECTORY: &str = "jepsen-like-tests/clients";

/// Runs the tests of all languages, and the clients' own test suites.
pub(crate) fn all(arguments: &[String]) -> Result<(), Failure> {
    let mut workspace = Workspace::find()?;
    let mut steps = Steps::new(6);
    steps.run("system packages", || setup::install_packages(Purpose::Testing))?;
    steps.run("RocksDB", || rocksdb::provide(&mut workspace))?;
    steps.run("build", || build_quorate(&workspace))?;
    steps.run("Kafka's jars and the Java programs", || kafka::compile(&workspace))?;
    let advice = "Read the first failure above. These tests need go, npm and mvn in PATH.";
    steps.check("go vet", || {
        let vet = |module: &str| {
            let module = workspace.root.join(DIRECTORY).join(module);
            run(workspace.command("go").args(["vet", "./..."]).current_dir(module), advice)
        };
        vet("go").and_then(|_| vet("gocloud")).and_then(|_| vet("kafka-programs/go"))
    });
    steps.run("tests", || pytest(&workspace, &Vec::from_iter(arguments.iter().map(String::as_str)), advice))?;
    steps.finish("clients", "")
}

/// Runs the tests that need only Python and kcat.
pub(crate) fn quick(workspace: &Workspace) -> Result<Done, Failure> {
    pytest(workspace, &["-m", "not all_clients"], "Repeat one test with `cargo xtask clients -k NAME`.")
}

fn pytest(workspace: &Workspace, arguments: &[&str], advice: &str) -> Result<Done, Failure> {
    let mut pytest = pytest::command(workspace, DIRECTORY)?;
    pytest.env("QUORATE_BIN", workspace.quorate()).env("KAFKA_HOME", kafka::home(workspace));
    run(pytest.args(arguments), advice)
}
