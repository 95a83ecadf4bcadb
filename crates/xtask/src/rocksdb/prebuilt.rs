//! conda-forge's build of RocksDB, which spares development builds several minutes of compiling.
//!
//! That build needs zlib, Snappy and a newer C++ library than most systems have. All four go into one static library,
//! so that a development program needs no file of conda-forge when it runs.

use super::{COMPILER_ADVICE, LIBRARY, Packages, create_directory, io_failure};
use crate::steps::{Failure, run};
use crate::workspace::Workspace;
use std::env::consts::ARCH;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

/// A file beside the library. `crates/storage/build.rs` refuses a release build with a library that has this file.
const MARKER: &str = "development-only";

/// A program that needs most of RocksDB. It links only if the library lacks nothing on this system.
const PROBE: &str = "#include <rocksdb/c.h>\nint main() { return !rocksdb_open(rocksdb_options_create(), \"\", 0); }\n";

/// Snappy as one compilation unit, with an overload that conda-forge's newer version has and that RocksDB calls.
const SNAPPY: &str = r#"
#include "snappy/snappy.cc"
#include "snappy/snappy-sinksource.cc"
namespace snappy {
size_t Compress(Source* source, Sink* sink) { return Compress(source, sink, CompressionOptions{}); }
}
"#;

/// Installs the library unless it is there, and returns its directory.
pub(super) fn library(workspace: &Workspace, packages: &Packages, compiler: &Path) -> Result<PathBuf, Failure> {
    let directory = workspace.cache.join("rocksdb").join(format!("{}-prebuilt", packages.release));
    if directory.join(LIBRARY).is_file() {
        println!("  prebuilt: {}", directory.display());
        return Ok(directory);
    }

    create_directory(&directory, |scratch| {
        let work = scratch.join("work");
        download(workspace, packages, &work)?;
        merge_libraries(workspace, packages, compiler, &work)?;
        link_probe(workspace, compiler, &work)?;

        fs::rename(work.join(LIBRARY), scratch.join(LIBRARY))
            .and_then(|()| fs::remove_dir_all(&work))
            .and_then(|()| fs::write(scratch.join(MARKER), ""))
            .map_err(|error| io_failure(scratch, &error))
    })?;
    Ok(directory)
}

/// Fails if a program contains the prebuilt library, whose parts the licence notices of a package don't list.
pub(crate) fn refuse_in(workspace: &Workspace, program: &Path) -> Result<(), Failure> {
    // Only the prebuilt library has Snappy. The name of this class stays even in a stripped program.
    let search = workspace.command("grep").args(["-qF", "N6snappy15ByteArraySourceE"]).arg(program).status();
    let (what, advice) = match search.ok().and_then(|status| status.code()) {
        Some(1) => return Ok(()),
        Some(0) => ("contains the prebuilt RocksDB", "Run `cargo xtask setup`, and build the program again."),
        _ => ("could not be searched with grep", "Check the file's rights."),
    };
    Err(Failure::new(format!("{} {what}.", program.display()), advice))
}

/// Creates a conda environment with exactly the version of RocksDB whose headers `librocksdb-sys` has.
fn download(workspace: &Workspace, packages: &Packages, environment: &Path) -> Result<(), Failure> {
    let version = packages.release.rsplit('+').next().unwrap_or_default();
    let platform = if ARCH == "x86_64" { "64" } else { ARCH };

    let mut create = workspace.command("micromamba");
    create.args(["create", "--quiet", "--yes", "--override-channels", "--channel", "conda-forge", "--prefix"]);
    create.arg(environment);
    // The other variant of the package needs jemalloc.
    create.arg(format!("rocksdb=={version}[build=*_default]"));
    create.arg("zlib").arg(format!("libstdcxx-devel_linux-{platform}"));
    run(&mut create, "").map(drop)
}

/// Writes [`LIBRARY`] into the top directory of the environment.
fn merge_libraries(
    workspace: &Workspace,
    packages: &Packages,
    compiler: &Path,
    environment: &Path,
) -> Result<(), Failure> {
    let failed = |error| io_failure(environment, &error);

    // conda-forge has no static Snappy, but `librocksdb-sys` has its sources. Quorate never uses that codec.
    fs::write(environment.join("snappy.cc"), SNAPPY).map_err(failed)?;
    let mut snappy = workspace.command(compiler);
    snappy.args(["-std=c++11", "-fPIC", "-DNDEBUG", "-w", "-c", "snappy.cc", "-I"]).arg(&packages.rocksdb);
    run(snappy.current_dir(environment), COMPILER_ADVICE)?;

    // The C++ library is in a directory that is named after its version. A script of `ar` can't have a `+` in a name.
    for version in fs::read_dir(environment.join(format!("lib/gcc/{ARCH}-conda-linux-gnu"))).map_err(failed)? {
        let library = version.map_err(failed)?.path().join("libstdc++.a");
        fs::copy(library, environment.join("libcxx.a")).map_err(failed)?;
    }
    run(workspace.command("strip").args(["--strip-debug", "libcxx.a"]).current_dir(environment), COMPILER_ADVICE)?;

    let script = environment.join("merge.mri");
    let members = "addlib lib/librocksdb.a\naddlib lib/libz.a\naddlib libcxx.a\naddmod snappy.o";
    fs::write(&script, format!("create {LIBRARY}\n{members}\nsave\nend\n")).map_err(failed)?;
    let script = File::open(script).map_err(failed)?;
    run(workspace.command("ar").arg("-M").stdin(script).current_dir(environment), COMPILER_ADVICE).map(drop)
}

/// Finds an unusable library now, and not at the end of the first build. In Quorate, crates supply LZ4 and Zstandard.
fn link_probe(workspace: &Workspace, compiler: &Path, environment: &Path) -> Result<(), Failure> {
    fs::write(environment.join("probe.cc"), PROBE).map_err(|error| io_failure(environment, &error))?;
    let mut link = workspace.command(compiler);
    link.args(["-Iinclude", "probe.cc", LIBRARY, "lib/liblz4.so", "lib/libzstd.so", "-pthread", "-ldl"]);
    run(link.current_dir(environment), "").map(drop)
}
