//! `cargo xtask optimise`: a release build that is optimised with a profile of its own run (ADR 0115).

use std::fs;
use std::path::{Path, PathBuf};

use crate::steps::{Done, Failure, Steps, output, run};
use crate::tasks::BUILD_ADVICE;
use crate::workspace::Workspace;
use crate::{rocksdb, setup, tools};

/// The number of steps that [`build`] runs.
pub(crate) const STEPS: usize = 5;

const PROFDATA: &str = "llvm-profdata";

pub(crate) fn optimise() -> Result<(), Failure> {
    let mut steps = Steps::new(STEPS);
    let binary = build(&mut Workspace::find()?, &mut steps)?;
    println!("the optimised binary is {}", binary.display());
    steps.finish("optimise", "")
}

/// Builds an instrumented binary, trains it, and builds it again with that profile. Returns the second binary.
pub(crate) fn build(workspace: &mut Workspace, steps: &mut Steps) -> Result<PathBuf, Failure> {
    let directory = workspace.target.join("optimised");
    let (counters, profile) = (directory.join("counters"), directory.join("quorate.profdata"));
    let host = output(workspace.command("rustc").args(["--print", "host-tuple"]))?.trim().to_owned();
    let binary = directory.join(&host).join("release/quorate");
    let mut profdata = PathBuf::new();
    steps.run("tools", || {
        setup::require(workspace, &[&tools::FOR_BUILDING[..], &[tools::CURL, tools::KCAT]].concat())?;
        profdata = find_profdata(workspace)?;
        rocksdb::provide(workspace)
    })?;
    let compile = |flag: String| {
        // With `--target`, build scripts and macros don't get the flag, and both builds share them.
        let mut cargo = workspace.cargo(&["build", "--locked", "--workspace", "--bin", "quorate", "--release"]);
        cargo.args(["--target", &host, "--config", &format!("target.{host}.rustflags=[{flag:?}]")]);
        run(cargo.env("CARGO_TARGET_DIR", &directory), BUILD_ADVICE)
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
        let mut merge = workspace.command(&profdata);
        run(merge.args(["merge", "--output"]).arg(&profile).arg(&counters), "The training has left no counters.")
    })?;
    steps.run("optimised build", || compile(format!("-Cprofile-use={}", profile.display())))?;
    Ok(binary)
}

/// Finds the tool of the compiler's own version of LLVM. Other versions may not read its counters.
fn find_profdata(workspace: &Workspace) -> Result<PathBuf, Failure> {
    let compiler = output(workspace.command("rustc").arg("-vV"))?;
    let fits = |tool: &Path| {
        let version = output(workspace.command(tool).args(["merge", "--version"]));
        version.is_ok_and(|version| llvm_major(&version) == llvm_major(&compiler))
    };
    let own = crate::coverage::llvm_tools(workspace)?.join(PROFDATA);
    if let Some(tool) = [own.clone(), PROFDATA.into()].into_iter().find(|tool| fits(tool)) {
        return Ok(tool);
    }
    let version = llvm_major(&compiler).unwrap_or_default();
    let advice = format!("Put {PROFDATA} of LLVM {version} into PATH, such as from conda-forge's llvm-tools.");
    run(workspace.command("rustup").args(["component", "add", "llvm-tools"]), &advice).map(|_: Done| own)
}

fn llvm_major(text: &str) -> Option<u32> {
    text.split_once("LLVM version")?.1.trim_start_matches([':', ' ']).split('.').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_of_llvm_is_read_from_the_compiler_and_from_its_tools() {
        let texts = ["release: 1.95.0\nLLVM version: 22.1.2\n", "Debian LLVM version 14.0.6\n", "unknown option"];
        assert_eq!(texts.map(llvm_major), [Some(22), Some(14), None]);
    }
}
