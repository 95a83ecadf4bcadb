//! Builds of older versions, for upgrades and comparisons.

use crate::setup;
use crate::steps::{Done, Failure, Steps, run};
use crate::workspace::Workspace;
use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The latest release, 0.5.0. A rolling upgrade starts from it, and its SDKs must work with today's nodes.
pub(crate) const RELEASED: &str = "afcd454c";

/// Options of `cargo build` that build all versions alike, regardless of their profiles. They use cargo's default
/// release optimisation, because link-time optimisation across crates takes minutes. `lto = "off"` would also prevent
/// inlining within a crate.
pub(crate) const FLAGS: &[&str] = &[
    "--profile=compared",
    "--config=profile.compared.inherits=\"release\"",
    "--config=profile.compared.lto=false",
    "--config=profile.compared.codegen-units=16",
    "--config=profile.compared.package.quorate-broker.codegen-units=16",
    "--config=profile.compared.package.quorate-cli.codegen-units=16",
    "--config=profile.compared.package.quorate-commands.codegen-units=16",
    "--config=profile.compared.package.quorate-server.codegen-units=16",
    "--config=profile.compared.debug=false",
];

/// Where these builds are in the target directory.
pub(crate) const DIRECTORY: &str = "compared";

/// `cargo xtask build-version`. Scripts read the program's path from the last line of the output.
pub(crate) fn build_and_print(revision: &str) -> Result<(), Failure> {
    let mut workspace = Workspace::find()?;
    setup::prepare_release_build(&mut workspace, &mut Steps::new(2))?;
    println!("{}", build(&workspace, revision)?.display());
    Ok(())
}

/// The `quorate` of a commit, built once and kept.
pub(crate) fn build(workspace: &Workspace, revision: &str) -> Result<PathBuf, Failure> {
    let advice = "Name a commit of this repository; a shallow clone lacks the older ones.";
    let commit = git(&workspace.root, &["rev-parse", "--verify", "--quiet", &format!("{revision}^{{commit}}")])
        .ok_or_else(|| Failure::new(format!("git knows no commit {revision}."), advice))?;

    let versions = workspace.cache.join("versions");
    // The kept program's name depends on the flags, because a build with other flags would distort a comparison.
    let flags = BuildHasherDefault::<DefaultHasher>::default().hash_one(FLAGS);
    let sources = versions.join(&commit);
    let program = versions.join(format!("quorate-{commit}-{flags:x}"));
    if program.is_file() {
        println!("  built before: {}", program.display());
        return Ok(program);
    }

    fs::create_dir_all(&versions).map_err(|error| failed(&versions, &error))?;
    if !sources.is_dir() {
        let mut clone = Command::new("git");
        clone.args(["clone", "--quiet", "--shared", "--no-checkout"]).arg(&workspace.root).arg(&sources);
        run(&mut clone, advice)?;
    }
    let mut checkout = Command::new("git");
    run(checkout.arg("-C").arg(&sources).args(["checkout", "--quiet", &commit]), advice)?;

    compile(workspace, &sources, &program)?;
    fs::remove_dir_all(&sources).map_err(|error| failed(&sources, &error))?;
    Ok(program)
}

/// Builds the `quorate` in the directory `sources`, and copies it to `program`. All versions share one target directory
/// for the sake of their dependencies, so the next build replaces the program there.
fn compile(workspace: &Workspace, sources: &Path, program: &Path) -> Result<(), Failure> {
    forget_own_crates(workspace, sources)?;

    let mut build = workspace.cargo(&["build", "--locked", "--workspace", "--bin", "quorate"]);
    build.args(FLAGS).current_dir(sources).env("RUSTFLAGS", "--cfg tokio_unstable");
    let copied = run(&mut build, "It must build by itself: check that commit out and try.").and_then(|_| {
        fs::copy(workspace.built(DIRECTORY, "quorate"), program).map_err(|error| failed(program, &error))
    });

    forget_own_crates(workspace, sources)?;
    copied.map(drop)
}

/// Removes what was compiled of the crates in `sources`. Cargo compares only modification times, and would link crates
/// of different versions.
fn forget_own_crates(workspace: &Workspace, sources: &Path) -> Result<Done, Failure> {
    let mut clean = workspace.cargo(&["clean", "--locked", "--workspace"]);
    run(clean.args(FLAGS).current_dir(sources), "Check the rights in the target directory.")
}

fn failed(path: &Path, error: &io::Error) -> Failure {
    Failure::new(format!("{}: {error}.", path.display()), "Check the rights and the free space there.")
}

fn git(root: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("-C").arg(root).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::steps::output;

    /// Writes a project whose `quorate` prints the name of the project's directory.
    fn write_project(parent: &Path, name: &str) -> io::Result<()> {
        let directory = parent.join(name);
        let package = "name = 'quorate-cli'\nversion = '0.1.0'\n";
        fs::create_dir_all(directory.join("src/bin"))?;
        fs::write(directory.join("Cargo.toml"), format!("[workspace]\n[package]\n{package}edition = '2024'\n"))?;
        fs::write(directory.join("Cargo.lock"), format!("version = 4\n[[package]]\n{package}"))?;
        fs::write(directory.join("src/bin/quorate.rs"), format!("fn main() {{ print!({name:?}) }}"))
    }

    #[test]
    fn a_version_is_compiled_although_its_files_are_older_than_the_build_of_another_version() {
        let scratch = std::env::temp_dir().join(format!("xtask-versions-{}", std::process::id()));
        let mut workspace = Workspace::find().expect("a clone");
        workspace.target = scratch.join("target");
        let versions = ["older", "newer"];
        for version in versions {
            write_project(&scratch, version).expect("the directory is writable");
        }

        let printed = versions.map(|version| {
            let program = scratch.join(format!("quorate-{version}"));
            compile(&workspace, &scratch.join(version), &program).expect("the project compiles");
            output(&mut Command::new(program)).expect("the program runs")
        });

        fs::remove_dir_all(scratch).expect("the directory is writable");
        assert_eq!(printed, versions);
    }

    /// An older version lacks these settings, so a comparison would favour the newer one. A lower
    /// `opt-level` stays, so that a comparison shows what it costs.
    #[test]
    fn the_flags_override_every_setting_of_a_single_crate() {
        let manifest: toml::Table = include_str!("../../../Cargo.toml").parse().expect("the manifest is TOML");
        for (name, settings) in manifest["profile"]["release"]["package"].as_table().expect("a table of crates") {
            for setting in settings.as_table().expect("a table of settings").keys().filter(|key| *key != "opt-level") {
                let flag = format!("--config=profile.compared.package.{name}.{setting}=");
                assert!(FLAGS.iter().any(|it| it.starts_with(&flag)), "FLAGS lacks {flag}");
            }
        }
    }
}
