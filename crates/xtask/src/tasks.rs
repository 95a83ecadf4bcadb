//! The tasks, each a list of steps.

use crate::steps::{Done, Failure, Steps, output, run};
use crate::suites::{Selection, table};
use crate::tidy;
use crate::workspace::Workspace;
use crate::{features, kafka, linters, rocksdb, sabotage, setup, tools};
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

pub(crate) const BUILD_ADVICE: &str =
    "Fix the first error above; if a system library is missing, run `cargo xtask setup`.";
pub(crate) const LOCKED_ADVICE: &str =
    "Fix the first error above; if Cargo.lock is out of date, run `cargo xtask fix`.";

/// Builds the `quorate` binary in the `dev` profile.
pub(crate) fn build_quorate(workspace: &Workspace) -> Result<Done, Failure> {
    run(workspace.cargo(&features::BUILD_LIKE_TESTS).args(["--bin", "quorate"]), LOCKED_ADVICE)
}

/// The page that is generated from the table of errors in `quorate-types`.
const ERRORS_PAGE: &str = "docs/reference/errors.md";

/// A separate workspace, because only the comparison with other brokers needs their clients.
const PEERS: [&str; 2] = ["--manifest-path", "benches/peers/Cargo.toml"];

pub(crate) fn set_up(with_tests: bool) -> Result<(), Failure> {
    let mut workspace = Workspace::find()?;
    let mut steps = Steps::new(2 + usize::from(with_tests));
    if with_tests {
        setup::prepare_build(&mut workspace, &mut steps)?;
        let mut wanted = Selection { suites: table::suites().collect(), filter: String::new() }.tools();
        wanted.extend([tools::SHELLCHECK, tools::TSC]);
        steps.run("tools of the tests and linters", || setup::try_install(&workspace, &wanted))?;
    } else {
        setup::prepare_release_build(&mut workspace, &mut steps)?;
    }
    steps.finish("setup", "")
}

pub(crate) fn dev(arguments: &[String]) -> Result<(), Failure> {
    let mut workspace = Workspace::find()?;
    let mut steps = Steps::new(4);
    setup::prepare_build(&mut workspace, &mut steps)?;
    steps.run("build", || build_quorate(&workspace))?;
    let mut command = Command::new(workspace.quorate());
    command.arg("dev").args(arguments);
    steps.run("cluster", || {
        // Replaces this process, so that Ctrl-C goes straight to the cluster.
        let error = command.exec();
        Err(Failure::new(format!("`quorate dev` could not be started: {error}."), BUILD_ADVICE))
    })
}

pub(crate) fn verify() -> Result<(), Failure> {
    let mut workspace = Workspace::find()?;
    let mut steps = Steps::new(23);

    steps.check("tools of the build", || setup::check(&workspace, &tools::FOR_BUILDING));
    steps.check("flags of RocksDB", || rocksdb::check(&workspace));
    steps.check("RocksDB", || rocksdb::provide(&mut workspace));

    steps.check("format", || {
        let advice = "Run `cargo xtask fix`; if rustfmt is missing, `rustup component add rustfmt`.";
        run(&mut workspace.cargo(&["fmt", "--check", PEERS[0], PEERS[1]]), advice)?;
        run(&mut workspace.cargo(&["fmt", "--all", "--check"]), advice)
    });
    steps.check("arrows between crates", || tidy::arrows(&workspace.root));
    steps.check("imports between modules of the broker", || tidy::layers(&workspace.root));
    steps.check("features of partial builds", || features::check(&workspace));
    steps.check("tests that no suite compiles", || tidy::uncompiled_tests(&workspace));
    steps.check("stray files", || tidy::top(&workspace.root));
    steps.check("file lengths and names", || tidy::files_and_names(&workspace.root));
    steps.check("tuples in `let`s and parameters", || tidy::needless_tuples(&workspace.root));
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
    steps.check("Java", || tools::with(&workspace, &[tools::MAVEN], || kafka::compile(&workspace)));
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
        let page = output(Command::new(workspace.quorate()).args(["explain", "--all", "--markdown"]))?;
        write_page(&workspace.root.join(ERRORS_PAGE), &page)?;
        Ok(Done::Passed)
    })?;
    steps.finish("fix", "")
}

fn write_page(path: &Path, text: &str) -> Result<(), Failure> {
    let directory = path.parent().unwrap_or(path);
    fs::create_dir_all(directory).and_then(|()| fs::write(path, text)).map_err(|error| {
        Failure::new(format!("{} could not be written: {error}.", path.display()), "Check the directory's rights.")
    })
}
