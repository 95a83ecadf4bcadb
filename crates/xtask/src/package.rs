//! `cargo xtask package`: builds the files of a release, and tests them, the image and the Compose file.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;

use crate::steps::{Done, Failure, Steps, run};
use crate::tasks::BUILD_ADVICE;
use crate::toolchain::{GLIBC, Toolchain, host};
use crate::workspace::Workspace;
use crate::{optimise, pytest, rocksdb, setup, tools};

pub(crate) const TESTS: &str = "jepsen-like-tests/packages";

#[derive(Args)]
pub(crate) struct Package {
    /// Pack this `quorate` binary instead of building one with `cargo xtask optimise`
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Require that FILE runs with the oldest supported glibc, as a binary that this command builds must
    #[arg(long, requires = "binary", conflicts_with = "no_tests")]
    portable: bool,
    /// Only build the Debian package, from a plain release build
    #[arg(long)]
    no_tests: bool,
}

impl Package {
    pub(crate) fn run(&self) -> Result<(), Failure> {
        let mut workspace = Workspace::find()?;
        let building = match &self.binary {
            Some(_) => 0,
            None if self.no_tests => 1,
            None => optimise::STEPS,
        };
        let mut steps = Steps::new(building + if self.no_tests { 2 } else { 3 });
        steps.run("tools", || self.require_tools(&workspace))?;

        let binary = match &self.binary {
            Some(binary) => binary.clone(),
            None if self.no_tests => {
                steps.run("release build", || {
                    setup::require(&workspace, &tools::FOR_BUILDING)?;
                    rocksdb::provide_compiled(&mut workspace)?;
                    let build = ["build", "--locked", "--workspace", "--bin", "quorate", "--release"];
                    run(&mut workspace.cargo(&build), BUILD_ADVICE)
                })?;
                workspace.built("release", "quorate")
            }
            None => optimise::build(&mut workspace, &mut steps)?,
        };
        let binary = fs::canonicalize(&binary).map_err(|error| {
            Failure::new(format!("{}: {error}.", binary.display()), "Name a built `quorate` binary.")
        })?;
        rocksdb::prebuilt::refuse_in(&workspace, &binary)?;

        if self.no_tests {
            steps.run("Debian package", || pack(&workspace, &binary, &workspace.built("package", "quorate.deb")))?;
            return steps.finish("package", "");
        }

        let release = workspace.built("package", "release");
        steps.run("files of the release", || build_files(&workspace, &binary, &release))?;
        steps.run("tests", || self.test(&workspace, &release))?;
        steps.finish("package", "")
    }

    fn require_tools(&self, workspace: &Workspace) -> Result<Done, Failure> {
        let mut wanted = vec![tools::DPKG_DEV, tools::ANY_PYTHON];
        wanted.extend(tools::FOR_PACKAGE_TESTS.into_iter().filter(|_| !self.no_tests));
        if !self.no_tests {
            run(workspace.command("helm").args(["version", "--short"]), "Install Helm, or run `.ci/install-tools`.")?;
        }
        setup::require(workspace, &wanted)
    }

    /// Tests the files in the directory `release`.
    fn test(&self, workspace: &Workspace, release: &Path) -> Result<Done, Failure> {
        let files = fs::read_dir(release).into_iter().flatten().flatten().map(|entry| entry.path());
        let package = files.filter(|path| path.extension().is_some_and(|it| it == "deb")).map(|it| ("QUORATE_DEB", it));
        let mut tests = pytest::command(workspace, TESTS);
        if self.portable || self.binary.is_none() {
            // This turns on `test_portable.py`, which runs the binary with the compiler's glibc.
            tests.env("QUORATE_RELEASE_COMPILER", Toolchain::provide(workspace)?.cxx());
        }
        run(tests.env("QUORATE_RELEASE", release).envs(package), "Read the first failure above.")
    }
}

fn build_files(workspace: &Workspace, binary: &Path, release: &Path) -> Result<Done, Failure> {
    // It may hold the files of another version.
    _ = fs::remove_dir_all(release);
    let mut build = workspace.command(workspace.root.join("cluster-configs/release.sh"));
    build.arg(binary).arg(env!("CARGO_PKG_VERSION")).arg(release).env("CARGO_TARGET_DIR", &workspace.target);
    // maturin refuses to build the Python SDK's wheel if its core needs a newer glibc.
    build.arg(format!("--compatibility=manylinux_{}", GLIBC.replace('.', "_")));
    Toolchain::provide(workspace)?.configure(&mut build, &host(workspace)?, None);
    run(&mut build, "Read the first failure above.")
}

fn pack(workspace: &Workspace, binary: &Path, package: &Path) -> Result<Done, Failure> {
    let mut build = workspace.command(workspace.root.join("cluster-configs/debian/build.sh"));
    run(build.arg(binary).arg(env!("CARGO_PKG_VERSION")).arg(package), "This needs Debian's dpkg-dev.")
}
