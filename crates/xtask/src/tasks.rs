//! The tasks, each a list of steps.

use crate::programs::TestProgram;
use crate::setup::{self, Purpose, Workspace};
use crate::steps::{Done, Failure, Steps, run};
use crate::tidy;
use crate::{clients, kafka, linters, programs, rocksdb, sabotage, sdks};
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

pub(crate) const BUILD_ADVICE: &str =
    "Fix the first error above; if a system library is missing, run `cargo xtask setup`.";
const LOCKED_ADVICE: &str = "Fix the first error above; if Cargo.lock is out of date, run `cargo xtask fix`.";

/// Builds programs with the features of a test build, so that all tasks share the compiled crates. Cargo selects other
/// features without `--workspace`, and enables those of dev-dependencies only if an example or a test is built.
pub(crate) const BUILD_LIKE_TESTS: [&str; 4] = ["build", "--locked", "--workspace", "--examples"];

/// Builds the `quorate` binary in the `dev` profile.
pub(crate) fn build_quorate(workspace: &Workspace) -> Result<Done, Failure> {
    run(workspace.cargo(&BUILD_LIKE_TESTS).args(["--bin", "quorate"]), LOCKED_ADVICE)
}

/// The page that is generated from the table of errors in `quorate-types`.
const ERRORS_PAGE: &str = "docs/reference/errors.md";

/// A separate workspace, because only the comparison with other brokers needs their clients.
const PEERS: [&str; 2] = ["--manifest-path", "benches/peers/Cargo.toml"];

pub(crate) fn set_up() -> Result<(), Failure> {
    let mut steps = Steps::new(1);
    steps.run("system packages", || setup::install_packages(Purpose::Testing))?;
    steps.finish("setup", "")
}

pub(crate) fn dev(arguments: &[String]) -> Result<(), Failure> {
    let mut workspace = Workspace::find()?;
    let mut steps = Steps::new(4);
    steps.run("system packages", || setup::install_packages(Purpose::Building))?;
    steps.run("RocksDB", || rocksdb::provide(&mut workspace))?;
    steps.run("build", || build_quorate(&workspace))?;
    let mut command = Command::new(workspace.quorate());
    command.arg("dev").args(arguments);
    steps.run("cluster", || {
        // Replaces this process, so that Ctrl-C goes straight to the cluster.
        let error = command.exec();
        Err(Failure::new(format!("`quorate dev` could not be started: {error}."), BUILD_ADVICE))
    })
}

pub(crate) fn test() -> Result<(), Failure> {
    let mut workspace = Workspace::find()?;
    let mut steps = Steps::new(10);
    steps.run("system packages", || setup::install_packages(Purpose::Testing))?;
    steps.run("RocksDB", || rocksdb::provide(&mut workspace))?;
    let mut tests = Vec::new();
    steps.run("build everything: programs, tests, examples and benchmarks", || {
        tests = build_tests(&workspace)?;
        Ok(Done::Passed)
    })?;
    // This check needs the `quorate` binary, which `verify` does not build.
    steps.check("generated pages", || {
        let generated = errors_page(&workspace)?;
        let written = fs::read_to_string(workspace.root.join(ERRORS_PAGE)).unwrap_or_default();
        if generated == written {
            return Ok(Done::Passed);
        }
        Err(Failure::new(format!("{ERRORS_PAGE} is not what the table of errors says."), "Run `cargo xtask fix`."))
    });
    run_tests(&workspace, &tests, &mut steps);
    steps.check("examples in the documentation", || {
        run(&mut workspace.cargo(&["test", "--locked", "--workspace", "--doc"]), "Fix the example named above.")
    });
    steps.finish("test", "The step's own last line above says what to do.")
}

/// Builds all programs, and returns the test programs.
pub(crate) fn build_tests(workspace: &Workspace) -> Result<Vec<TestProgram>, Failure> {
    let tests = programs::build(workspace, &["--locked", "--workspace", "--tests", "--benches"], LOCKED_ADVICE)?;
    // Tests run the examples as programs.
    run(&mut workspace.cargo(&BUILD_LIKE_TESTS), LOCKED_ADVICE)?;
    Ok(tests)
}

/// Runs test programs, and the tests in other languages. These are five steps.
pub(crate) fn run_tests(workspace: &Workspace, tests: &[TestProgram], steps: &mut Steps) {
    steps.check("tests, among them clusters of real processes", || {
        programs::run(tests, &workspace.variables, &workspace.built("tests", ""))
    });
    steps.check("Pub/Sub and Kafka clients for Python", || clients::quick(workspace));
    steps.check("the Python SDK", || sdks::python(workspace));
    steps.check("the Go SDK", || sdks::go(workspace));
    steps.check("the scenarios of all SDKs", || sdks::scenarios(workspace));
}

pub(crate) fn verify() -> Result<(), Failure> {
    let mut workspace = Workspace::find()?;
    let mut steps = Steps::new(20);
    steps.check("system packages", setup::check_packages);
    steps.check("flags of RocksDB", || rocksdb::check(&workspace));
    steps.check("RocksDB", || rocksdb::provide(&mut workspace));
    steps.check("format", || {
        let advice = "Run `cargo xtask fix`; if rustfmt is missing, `rustup component add rustfmt`.";
        run(&mut workspace.cargo(&["fmt", "--check", PEERS[0], PEERS[1]]), advice)?;
        run(&mut workspace.cargo(&["fmt", "--all", "--check"]), advice)
    });
    steps.check("arrows between crates", || tidy::arrows(&workspace.root));
    steps.check("imports between modules of the broker", || tidy::layers(&workspace.root));
    steps.check("stray files", || tidy::top(&workspace.root));
    steps.check("file lengths and names", || tidy::files_and_names(&workspace.root));
    steps.check("planted bugs and what catches them", || sabotage::check(&workspace.root));
    steps.check("width of prose and comments", || tidy::line_widths(&workspace.root));
    steps.check("links in the documentation", || tidy::links(&workspace.root));
    steps.check("licences, advisories, bans, sources", || linters::dependencies(&workspace));
    steps.check("lock file of the comparison with other brokers", || {
        let mut resolve = workspace.cargo(&["metadata", "--locked", "--format-version", "1", PEERS[0], PEERS[1]]);
        run(resolve.stdout(Stdio::null()), "Run `cargo xtask fix`.")
    });
    steps.check("clippy", || {
        let advice = "Fix the warnings above (`cargo xtask fix` fixes some); if clippy is missing, `rustup component add clippy`.";
        let arguments = ["clippy", "--locked", "--workspace", "--all-targets", "--", "--deny", "warnings"];
        run(&mut workspace.cargo(&arguments), advice)
    });
    steps.check("the command line without the server", || {
        let arguments =
            ["clippy", "--locked", "--package", "quorate-cli", "--no-default-features", "--", "--deny", "warnings"];
        run(&mut workspace.cargo(&arguments), BUILD_ADVICE)
    });
    steps.check("JavaScript", || linters::javascript(&workspace));
    steps.check("Python", || linters::python(&workspace));
    steps.check("Go", || linters::go(&workspace));
    steps.check("Java", || kafka::lint(&workspace));
    steps.check("shell scripts", || linters::shell(&workspace));
    steps.finish("verify", "Each failed step's own last line above says what to do.")
}

pub(crate) fn fix() -> Result<(), Failure> {
    let mut workspace = Workspace::find()?;
    let mut steps = Steps::new(5);
    steps.run("RocksDB", || rocksdb::provide(&mut workspace))?;
    steps.run("lock file of the comparison with other brokers", || {
        run(&mut workspace.cargo(&["update", "--workspace", PEERS[0], PEERS[1]]), BUILD_ADVICE)
    })?;
    steps.run("clippy's own repairs", || {
        let arguments = ["clippy", "--fix", "--allow-dirty", "--allow-staged", "--workspace", "--all-targets"];
        run(&mut workspace.cargo(&arguments), BUILD_ADVICE)
    })?;
    steps.run("format", || {
        let advice = "Run `rustup component add rustfmt` if it is missing.";
        run(&mut workspace.cargo(&["fmt", PEERS[0], PEERS[1]]), advice)?;
        run(&mut workspace.cargo(&["fmt", "--all"]), advice)
    })?;
    steps.run("generated pages", || {
        build_quorate(&workspace)?;
        write_page(&workspace.root.join(ERRORS_PAGE), &errors_page(&workspace)?)?;
        Ok(Done::Passed)
    })?;
    steps.finish("fix", "")
}

/// Generates `docs/reference/errors.md` with the built binary.
fn errors_page(workspace: &Workspace) -> Result<String, Failure> {
    let mut explain = Command::new(workspace.quorate());
    explain.args(["explain", "--all", "--markdown"]);
    let failed = |why: String| Failure::new(format!("`quorate explain --all --markdown` failed: {why}."), BUILD_ADVICE);
    let output = explain.output().map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        return Err(failed(output.status.to_string()));
    }
    String::from_utf8(output.stdout).map_err(|error| failed(error.to_string()))
}

fn write_page(path: &Path, text: &str) -> Result<(), Failure> {
    let directory = path.parent().unwrap_or(path);
    fs::create_dir_all(directory).and_then(|()| fs::write(path, text)).map_err(|error| {
        Failure::new(format!("{} could not be written: {error}.", path.display()), "Check the directory's rights.")
    })
}
