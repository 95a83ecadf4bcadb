//! The C and C++ compilers of a release, from conda-forge. They link against an old glibc, and put the C++ library into
//! the binary (docs/design/builds.md). LLVM's tools come from rustup.

use std::env::consts::ARCH;
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::steps::{Failure, output, run};
use crate::workspace::Workspace;

/// The oldest glibc on which a released binary runs. RHEL 8 has it.
pub(crate) const GLIBC: &str = "2.28";
const GCC: u32 = 16;

/// A subdirectory that has only the static C++ library. The linker searches it first.
const STATIC_LIBRARIES: &str = "static";

/// A file with GCC's built-in rules for linking. conda-forge's rules add the toolchain's directory as an rpath.
const SPECS: &str = "built-in.specs";

pub(crate) struct Toolchain {
    directory: PathBuf,
}

impl Toolchain {
    /// Installs the toolchain into the cache, unless it is there.
    pub(crate) fn provide(workspace: &Workspace) -> Result<Toolchain, Failure> {
        let directory = workspace.cache.join("toolchain").join(format!("glibc-{GLIBC}-gcc-{GCC}"));
        let toolchain = Toolchain { directory };
        if !toolchain.directory.join(SPECS).is_file() {
            toolchain.install(workspace)?;
        }
        Ok(toolchain)
    }

    fn install(&self, workspace: &Workspace) -> Result<(), Failure> {
        let platform = if ARCH == "x86_64" { "64" } else { ARCH };
        let mut create = workspace.command("micromamba");
        create.args(["create", "--quiet", "--yes", "--channel", "conda-forge", "--prefix"]).arg(&self.directory);
        create.arg(format!("gxx_impl_linux-{platform}={GCC}")).arg(format!("sysroot_linux-{platform}={GLIBC}"));
        run(&mut create, "The compilers of a release are installed with micromamba.")?;

        let library = output(workspace.command(self.cxx()).arg("-print-file-name=libstdc++.a"))?;
        let specs = output(workspace.command(self.cxx()).arg("-dumpspecs"))?;
        self.add_files(Path::new(library.trim()), &specs).map_err(|error| {
            Failure::new(format!("{}: {error}.", self.directory.display()), "Delete it, and run this again.")
        })
    }

    /// Writes [`SPECS`] last, because it marks a complete installation.
    fn add_files(&self, library: &Path, specs: &str) -> io::Result<()> {
        let libraries = self.directory.join(STATIC_LIBRARIES);
        fs::create_dir_all(&libraries)?;
        symlink(library, libraries.join("libstdc++.a"))?;
        fs::write(self.directory.join(SPECS), specs)
    }

    fn program(&self, name: &str) -> PathBuf {
        self.directory.join(format!("bin/{ARCH}-conda-linux-gnu-{name}"))
    }

    pub(crate) fn cxx(&self) -> PathBuf {
        self.program("g++")
    }

    /// Makes `cargo` or maturin compile and link for `target` with this toolchain, and pass `flag` to rustc.
    pub(crate) fn configure(&self, cargo: &mut Command, target: &str, flag: Option<String>) {
        let mut flags = vec![
            format!("-Clinker={}", self.program("gcc").display()),
            format!("-Clink-arg=-specs={}", self.directory.join(SPECS).display()),
            format!("-Lnative={}", self.directory.join(STATIC_LIBRARIES).display()),
        ];
        flags.extend(flag);
        // With `--target`, build scripts and macros don't get the flags.
        cargo.args(["--target", target, "--config", &format!("target.{target}.rustflags={flags:?}")]);
        cargo.env("CC", self.program("gcc")).env("CXX", self.cxx());
    }
}

/// The target that rustc compiles for by default.
pub(crate) fn host(workspace: &Workspace) -> Result<String, Failure> {
    Ok(output(workspace.command("rustc").args(["--print", "host-tuple"]))?.trim().to_owned())
}

/// Installs the tools of rustc's own LLVM, and returns their directory. Other versions may not read rustc's counters.
pub(crate) fn provide_llvm_tools(workspace: &Workspace) -> Result<PathBuf, Failure> {
    run(workspace.command("rustup").args(["component", "add", "llvm-tools"]), "This needs Rust from rustup.")?;
    let libraries = output(workspace.command("rustc").args(["--print", "target-libdir"]))?;
    Ok(Path::new(libraries.trim()).with_file_name("bin"))
}
