//! `cargo xtask optimise`: the binary of a release, which is optimised with a profile of its own run
//! (docs/design/builds.md).

use std::fs;
use std::path::PathBuf;

use crate::steps::{Failure, Steps, run};
use crate::tasks::BUILD_ADVICE;
use crate::toolchain::{Toolchain, host, provide_llvm_tools};
use crate::workspace::Workspace;
use crate::{rocksdb, setup, tools};

/// The number of steps that [`build`] runs.
pub(crate) const STEPS: usize = 5;

pub(crate) fn optimise() -> Result<(), Failure> {
    let mut steps = Steps::new(STEPS);
    let binary = build(&mut Workspace::find()?, &mut steps)?;
    println!("the optimised binary is {}", binary.display());
    steps.finish("optimise", "")
}

/// Builds an instrumented binary, trains it, and builds it again with that profile. Returns the second binary.
pub(crate) fn build(workspace: &mut Workspace, steps: &mut Steps) -> Result<PathBuf, Failure> {
    let directory = workspace.target.join("optimised");
    let counters = directory.join("counters");
    let profile = directory.join("quorate.profdata");
    let host = host(workspace)?;
    let binary = directory.join(&host).join("release/quorate");

    let mut provided = None;
    steps.run("tools", || {
        setup::require(workspace, &[&tools::FOR_BUILDING[..], &[tools::CURL, tools::KCAT]].concat())?;
        let toolchain = Toolchain::provide(workspace)?;
        let llvm_tools = provide_llvm_tools(workspace)?;
        provided = Some((rocksdb::compiled_with(workspace, &toolchain.cxx())?, toolchain, llvm_tools));
        rocksdb::provide(workspace)
    })?;
    let (library, toolchain, llvm_tools) = provided.expect("the step has passed");

    let compile = |flag: String| {
        let mut cargo = workspace.cargo(&["build", "--locked", "--workspace", "--bin", "quorate", "--release"]);
        toolchain.configure(&mut cargo, &host, Some(flag));
        run(cargo.env("CARGO_TARGET_DIR", &directory).env("ROCKSDB_LIB_DIR", &library), BUILD_ADVICE)
    };
    steps.run("instrumented build", || compile(format!("-Cprofile-generate={}", counters.display())))?;

    steps.run("training", || {
        _ = fs::remove_dir_all(&counters);
        // See `features::BUILD_LIKE_TESTS`.
        run(
            &mut workspace.cargo(&["build", "--locked", "--workspace", "--bin", "measure", "--examples"]),
            BUILD_ADVICE,
        )?;
        let mut measure = workspace.command(workspace.built("debug", "measure"));
        // All processes add their counters to one file.
        measure.env("LLVM_PROFILE_FILE", counters.join("%m.profraw")).arg("--quorate").arg(&binary).arg("training");
        run(&mut measure, "Read the failure above.")
    })?;

    steps.run("profile", || {
        let mut merge = workspace.command(llvm_tools.join("llvm-profdata"));
        run(merge.args(["merge", "--output"]).arg(&profile).arg(&counters), "The training has left no counters.")
    })?;
    steps.run("optimised build", || compile(format!("-Cprofile-use={}", profile.display())))?;
    Ok(binary)
}
