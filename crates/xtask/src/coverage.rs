//! `cargo xtask coverage`: runs the tests with instrumented programs, and reports the lines that they executed.

use crate::programs::TestProgram;
use crate::setup;
use crate::steps::{Done, Failure, Steps, output, run};
use crate::suites::{Selection, table};
use crate::toolchain::provide_llvm_tools;
use crate::workspace::Workspace;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::{fs, io};

mod report;

use report::Report;

/// The task fails below this share of lines.
const PERCENT_MIN: f64 = 85.0;

/// Instruments the workspace's crates only, so that the compiled dependencies are reused. Counter relocation maps the
/// counters into their file, so that a node keeps them when a test kills it.
const WRAPPER: &str = "#!/bin/sh\nexec \"$@\" -Cinstrument-coverage -Cllvm-args=-runtime-counter-relocation\n";

/// `%m` gives all processes of one program the same file, and `%c` updates it continuously.
const PROFILE_PATTERN: &str = "%m%c.profraw";

pub(crate) fn measure() -> Result<(), Failure> {
    let mut workspace = Workspace::find()?;
    let directory = workspace.target.join("coverage");
    let mut steps = Steps::new(7);
    setup::prepare_build(&mut workspace, &mut steps)?;
    steps.run("LLVM's tools", || provide_llvm_tools(&workspace).map(|_| Done::Passed))?;
    instrument(&mut workspace, &directory).map_err(|error| unwritable(&directory, &error))?;
    // The simulation is much slower with counters, and the examples in doc comments get none. Counters would
    // exceed the budget of the program's size.
    let left_out = ["simulation", "simulated", "seeds", "docs", "size"];
    let suites = table::suites().filter(|suite| !left_out.contains(&suite.name)).collect();
    let selection = Selection { suites, filter: String::new() };
    let tests = selection.prepare(&workspace, &mut steps)?;
    steps.check("tests", || selection.run(&workspace, &tests));
    steps.check("report", || report(&workspace, &tests, &directory));
    steps.finish("coverage", "The step's own last line above says what to do.")
}

/// Makes the workspace's commands build and run instrumented programs, and deletes the counters of earlier runs.
fn instrument(workspace: &mut Workspace, directory: &Path) -> io::Result<()> {
    let profiles = directory.join("profiles");
    let wrapper = directory.join("rustc-with-counters");
    if profiles.exists() {
        fs::remove_dir_all(&profiles)?;
    }
    fs::create_dir_all(&profiles)?;
    fs::write(&wrapper, WRAPPER)?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
    workspace.variables.extend([
        ("RUSTC_WORKSPACE_WRAPPER", wrapper.into_os_string()),
        ("LLVM_PROFILE_FILE", profiles.join(PROFILE_PATTERN).into_os_string()),
        ("CARGO_INCREMENTAL", "0".into()),
    ]);
    Ok(())
}

/// Merges the counters, prints a table, and writes the lines that were not executed.
fn report(workspace: &Workspace, tests: &[TestProgram], directory: &Path) -> Result<Done, Failure> {
    let tools = provide_llvm_tools(workspace)?;
    let merged = directory.join("merged.profdata");
    let advice = "Read the error above.";
    let mut merge = Command::new(tools.join("llvm-profdata"));
    run(merge.args(["merge", "--sparse"]).arg(directory.join("profiles")).arg("--output").arg(&merged), advice)?;

    let mut export = Command::new(tools.join("llvm-cov"));
    export.args(["export", "--format=lcov", "--skip-functions", "--instr-profile"]).arg(&merged);
    export.arg(workspace.quorate());
    for program in tests {
        export.arg("--object").arg(&program.executable);
    }
    let lcov = output(&mut export)?;
    let report = Report::new(&lcov, &workspace.root, |path| fs::read_to_string(path).unwrap_or_default());
    for (name, text) in [("lcov.info", &lcov), ("uncovered.txt", &report.uncovered())] {
        fs::write(directory.join(name), text).map_err(|error| unwritable(directory, &error))?;
    }
    let uncovered = directory.join("uncovered.txt");
    println!("{}\nThe lines that no test executed are in {}.", report.table(), uncovered.display());
    if report.percent() >= PERCENT_MIN {
        return Ok(Done::Passed);
    }
    let what = format!("The tests execute {:.1} % of the lines; the minimum is {PERCENT_MIN} %.", report.percent());
    Err(Failure::new(what, "Test what that file lists."))
}

fn unwritable(directory: &Path, error: &io::Error) -> Failure {
    Failure::new(format!("{}: {error}.", directory.display()), "Check the rights and the free space there.")
}
