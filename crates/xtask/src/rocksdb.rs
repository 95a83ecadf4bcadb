//! RocksDB as a static library, compiled once per machine and shared by every clone and target directory.
//!
//! `librocksdb-sys` compiles each of RocksDB's 343 source files by itself, and most of that time goes into parsing the
//! same headers again. This module compiles the same sources with the same flags in a few large units, which takes a
//! fifth of the processor time, and tells cargo where the library is. Without the library cargo compiles RocksDB
//! itself. Development builds can use a [`prebuilt`] library instead.

pub(crate) mod prebuilt;

use crate::steps::{Done, Failure, output, run, seconds};
use crate::workspace::Workspace;
use serde_json::Value;
use std::fmt::Write as _;
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{self, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Instant;

/// The release of `librocksdb-sys` whose build script the flags below were taken from. `cargo xtask verify` compares it
/// with Cargo.lock. For any other release cargo compiles RocksDB itself.
const KNOWN_RELEASE: &str = "0.19.0+11.8.1";

/// The features of `librocksdb-sys` that the flags below stand for, in cargo's order.
const KNOWN_FEATURES: [&str; 6] = ["bindgen-runtime", "lz4", "lz4-sys", "static", "zstd", "zstd-sys"];

/// What the build script of `librocksdb-sys` defines on Linux, with the features above.
const DEFINITIONS: [&str; 12] = [
    "-DLZ4=1",
    "-DZSTD=1",
    "-DNDEBUG=1",
    "-DHAVE_ALIGNED_NEW",
    "-DHAVE_UINT128_EXTENSION",
    "-DOS_LINUX",
    "-DROCKSDB_PLATFORM_POSIX",
    "-DROCKSDB_LIB_IO_POSIX",
    "-DROCKSDB_SCHED_GETCPU_PRESENT",
    "-DROCKSDB_AUXV_GETAUXVAL_PRESENT",
    "-DROCKSDB_FALLOCATE_PRESENT",
    "-DROCKSDB_RANGESYNC_PRESENT",
];

/// The build script's compiler flags, which are the same in every profile. Warnings are off, because the code is not
/// ours.
const FLAGS: [&str; 9] =
    ["-O3", "-std=c++20", "-fPIC", "-ffunction-sections", "-fdata-sections", "-include", "cstdint", "-w", "-c"];

/// The first installed compiler is used. With the same flags, clang needs two thirds of GCC's time.
const COMPILERS: [&str; 2] = ["clang++", "c++"];

/// Minimum number of compilation units. Fewer need less CPU time in total, and more use more cores.
const FEWEST_UNITS: usize = 8;

/// Compiled separately, so that `quorate-storage` can link a version with hardware CRC instructions in its place.
const CHECKSUMS: &str = "util/crc32c.cc";

/// Replaced by a file beside `rocksdb/`, which the packager of `librocksdb-sys` filled in.
const VERSION: &str = "util/build_version.cc";

const LIBRARY: &str = "librocksdb.a";

/// A cargo configuration file beside the library. `.cargo/config.toml` includes it through [`LINK`] if it exists, so a
/// plain `cargo build` uses the library too, and still works if the library is deleted.
const SETTINGS: &str = "cargo.toml";
const LINK: &str = ".cargo/rocksdb.toml";

/// Has cargo use a library that is good for development builds: the compiled one if it is there, or else the prebuilt
/// one. Compiles the library if the prebuilt one isn't available.
pub(crate) fn provide(workspace: &mut Workspace) -> Result<Done, Failure> {
    select(workspace, |workspace, packages, compiler| {
        let is_compiled = compiled_directory(workspace, packages, compiler)?.join(LIBRARY).is_file();
        if !is_compiled {
            match prebuilt::library(workspace, packages, compiler) {
                Ok(directory) => return Ok(directory),
                Err(failure) => println!("  no prebuilt RocksDB, so it is compiled instead: {failure}"),
            }
        }
        library(workspace, packages, compiler)
    })
}

/// Compiles the library unless it is there, and has cargo use it. Optimised builds and packages need this library.
pub(crate) fn provide_compiled(workspace: &mut Workspace) -> Result<Done, Failure> {
    select(workspace, library)
}

/// Has cargo use the library whose directory `find` returns. `find` gets the installed compiler.
fn select(
    workspace: &mut Workspace,
    find: fn(&Workspace, &Packages, &Path) -> Result<PathBuf, Failure>,
) -> Result<Done, Failure> {
    let packages = Packages::fetch(workspace)?;
    if let Some(reason) = packages.unknown() {
        return Ok(Done::Skipped(format!("{reason}; cargo compiles RocksDB itself, which takes much longer")));
    }
    let installed = COMPILERS.map(Path::new).into_iter().find(|compiler| version(workspace, compiler).is_ok());
    let missing = || Failure::new(format!("None of {} is installed.", COMPILERS.join(" and ")), COMPILER_ADVICE);
    let directory = find(workspace, &packages, installed.ok_or_else(missing)?)?;
    link_settings(&workspace.root, &directory).map_err(|error| io_failure(&workspace.root.join(LINK), &error))?;
    workspace.rocksdb = Some(directory);
    Ok(Done::Passed)
}

/// Returns the directory of a library that `compiler` has compiled. Other builds don't use it.
pub(crate) fn compiled_with(workspace: &Workspace, compiler: &Path) -> Result<PathBuf, Failure> {
    check(workspace)?;
    library(workspace, &Packages::fetch(workspace)?, compiler)
}

/// Compiles the library unless it is there, and returns its directory.
fn library(workspace: &Workspace, packages: &Packages, compiler: &Path) -> Result<PathBuf, Failure> {
    let directory = compiled_directory(workspace, packages, compiler)?;
    if directory.join(LIBRARY).is_file() {
        println!("  compiled before: {}", directory.display());
    } else {
        create_directory(&directory, |scratch| compile(workspace, packages, compiler, scratch))?;
    }
    Ok(directory)
}

fn compiled_directory(workspace: &Workspace, packages: &Packages, compiler: &Path) -> Result<PathBuf, Failure> {
    let name = format!("{}-{}", packages.release, version(workspace, compiler)?);
    Ok(workspace.cache.join("rocksdb").join(name))
}

/// Fails if the flags in this file were taken from another release than the one in Cargo.lock.
pub(crate) fn check(workspace: &Workspace) -> Result<Done, Failure> {
    match Packages::fetch(workspace)?.unknown() {
        None => Ok(Done::Passed),
        Some(reason) => Err(Failure::new(
            format!("{reason}."),
            "Compare the flags in crates/xtask/src/rocksdb.rs with the build script of the new release, then name it there.",
        )),
    }
}

/// The release, features and source directories of the `-sys` crates.
struct Packages {
    release: String,
    features: Vec<String>,
    rocksdb: PathBuf,
    lz4: PathBuf,
    zstd: PathBuf,
}

impl Packages {
    /// Runs `cargo metadata`, which downloads missing sources.
    fn fetch(workspace: &Workspace) -> Result<Packages, Failure> {
        let advice = "Check the network, then run this again; if Cargo.lock is out of date, run `cargo xtask fix`.";
        let mut command = workspace.cargo(&["metadata", "--locked", "--format-version", "1"]);
        let output = command.stderr(Stdio::inherit()).output();
        let output = output.map_err(|error| Failure::new(format!("cargo could not be started: {error}."), advice))?;
        if !output.status.success() {
            return Err(Failure::new("`cargo metadata --locked` failed.", advice));
        }
        let metadata = serde_json::from_slice(&output.stdout);
        let metadata = metadata.map_err(|error| Failure::new(format!("`cargo metadata` printed {error}."), advice))?;
        Packages::read(&metadata)
            .ok_or_else(|| Failure::new("librocksdb-sys, lz4-sys or zstd-sys is missing in Cargo.lock.", advice))
    }

    fn read(metadata: &Value) -> Option<Packages> {
        let package = |name: &str| metadata["packages"].as_array()?.iter().find(|package| package["name"] == name);
        let directory =
            |name: &str| Path::new(package(name)?["manifest_path"].as_str()?).parent().map(Path::to_path_buf);
        let rocksdb = package("librocksdb-sys")?;
        let node = metadata["resolve"]["nodes"].as_array()?.iter().find(|node| node["id"] == rocksdb["id"])?;
        let features = node["features"].as_array()?.iter().filter_map(|feature| feature.as_str().map(str::to_owned));
        Some(Packages {
            release: rocksdb["version"].as_str()?.to_owned(),
            features: features.collect(),
            rocksdb: directory("librocksdb-sys")?,
            lz4: directory("lz4-sys")?,
            zstd: directory("zstd-sys")?,
        })
    }

    /// Why the flags in this file may be wrong for these sources.
    fn unknown(&self) -> Option<String> {
        if self.release != KNOWN_RELEASE {
            return Some(format!(
                "librocksdb-sys is {}, and the flags here are those of {KNOWN_RELEASE}",
                self.release
            ));
        }
        if self.features != KNOWN_FEATURES {
            let features = self.features.join(", ");
            let known = KNOWN_FEATURES.join(", ");
            return Some(format!(
                "librocksdb-sys has the features {features}, and the flags here are those of {known}"
            ));
        }
        (!cfg!(target_os = "linux")).then(|| "the flags here are those of Linux".to_owned())
    }

    /// Returns the name and the source text of each compilation unit. The text is a list of `#include` lines.
    fn units(&self, most: usize) -> io::Result<Vec<(String, String)>> {
        let listed = fs::read_to_string(self.rocksdb.join("rocksdb_lib_sources.txt"))?;
        let apart = |file: &&str| **file == *CHECKSUMS || **file == *VERSION;
        let files: Vec<&str> = listed.lines().map(str::trim).filter(|file| !file.is_empty() && !apart(file)).collect();
        let mut units: Vec<(String, String)> = Vec::new();
        for (number, share) in files.chunks(files.len().div_ceil(most)).enumerate() {
            units.push((format!("unit{number}"), self.include(share)));
        }
        units.push(("crc32c".to_owned(), self.include(&[CHECKSUMS])));
        units.push(("version".to_owned(), self.include(&["../build_version.cc"])));
        Ok(units)
    }

    fn include(&self, files: &[&str]) -> String {
        let directory = self.rocksdb.join("rocksdb");
        files.iter().fold(String::new(), |mut text, file| {
            let _ = writeln!(text, "#include \"{}\"", directory.join(file).display());
            text
        })
    }

    fn compile(&self, workspace: &Workspace, compiler: &Path, directory: &Path, unit: &str) -> Command {
        let mut command = workspace.command(compiler);
        command.args(FLAGS).args(DEFINITIONS).current_dir(directory);
        for headers in [
            self.rocksdb.join("rocksdb/include"),
            self.rocksdb.join("rocksdb"),
            self.rocksdb.clone(),
            self.lz4.join("liblz4/lib"),
            self.zstd.join("zstd/lib"),
        ] {
            command.arg("-I").arg(headers);
        }
        command.arg(format!("{unit}.cc")).arg("-o").arg(format!("{unit}.o"));
        command
    }
}

/// Lets `fill` put a library into a scratch directory, and renames that directory. So `directory` is complete as soon
/// as it exists, even with concurrent builds.
fn create_directory(directory: &Path, fill: impl FnOnce(&Path) -> Result<(), Failure>) -> Result<(), Failure> {
    let scratch = directory.with_extension(format!("building-{}", process::id()));
    let failed = |error: io::Error| io_failure(&scratch, &error);
    fs::create_dir_all(&scratch).map_err(failed)?;
    if let Err(failure) = fill(&scratch) {
        fs::remove_dir_all(&scratch).map_err(failed)?;
        return Err(failure);
    }

    fs::write(scratch.join(SETTINGS), settings(directory)).map_err(failed)?;
    match fs::rename(&scratch, directory) {
        // Another process was faster: its library is as good.
        Err(_) if directory.join(LIBRARY).is_file() => fs::remove_dir_all(&scratch).map_err(failed),
        renamed => renamed.map_err(failed),
    }
}

fn compile(workspace: &Workspace, packages: &Packages, compiler: &Path, scratch: &Path) -> Result<(), Failure> {
    let failed = |error: io::Error| io_failure(scratch, &error);
    let processors = thread::available_parallelism().map_or(1, usize::from);
    let units = packages.units(processors.max(FEWEST_UNITS)).map_err(failed)?;
    for (unit, text) in &units {
        fs::write(scratch.join(format!("{unit}.cc")), text).map_err(failed)?;
    }
    println!("  compiling RocksDB in {} parts, {processors} at a time; needed once on this machine", units.len());
    let names: Vec<&str> = units.iter().map(|(name, _)| name.as_str()).collect();
    compile_all(&names, processors, |unit| packages.compile(workspace, compiler, scratch, unit))?;

    let mut archive = workspace.command("ar");
    archive.args(["crs", LIBRARY]).args(names.iter().map(|name| format!("{name}.o"))).current_dir(scratch);
    run(&mut archive, COMPILER_ADVICE)?;
    for unit in &names {
        fs::remove_file(scratch.join(format!("{unit}.cc"))).map_err(failed)?;
        fs::remove_file(scratch.join(format!("{unit}.o"))).map_err(failed)?;
    }
    Ok(())
}

const COMPILER_ADVICE: &str = "Run `cargo xtask setup` if a tool is missing; RocksDB needs a C++20 compiler and 2 GiB of memory for each part that is compiled at a time.";

/// Compiles the units in parallel, and prints the progress. Stops after a failure, and returns it.
fn compile_all(units: &[&str], at_a_time: usize, command: impl Fn(&str) -> Command + Sync) -> Result<(), Failure> {
    let next = AtomicUsize::new(0);
    let compiled = AtomicUsize::new(0);
    let started = Instant::now();
    let failure = Mutex::new(None);
    let work = || {
        while let Some(unit) = units.get(next.fetch_add(1, Ordering::Relaxed)) {
            match command(unit).output() {
                Ok(output) if output.status.success() => {
                    let compiled = compiled.fetch_add(1, Ordering::Relaxed) + 1;
                    println!("  {compiled} of {} parts after {}", units.len(), seconds(started.elapsed()));
                }
                outcome => {
                    let what = outcome.map_or_else(
                        |error| format!("The C++ compiler could not be started: {error}."),
                        |output| format!("{}The C++ compiler failed.", String::from_utf8_lossy(&output.stderr)),
                    );
                    // The other threads stop after their current unit.
                    next.store(units.len(), Ordering::Relaxed);
                    *failure.lock().expect("nobody panics while holding it") =
                        Some(Failure::new(what, COMPILER_ADVICE));
                }
            }
        }
    };
    thread::scope(|scope| (0..at_a_time).for_each(|_| drop(scope.spawn(work))));
    failure.into_inner().expect("nobody panics while holding it").map_or(Ok(()), Err)
}

/// The name and version of a compiler as a part of a file name, such as `g++-12.2.0`.
fn version(workspace: &Workspace, compiler: &Path) -> Result<String, Failure> {
    Ok(file_name(output(workspace.command(compiler).arg("--version"))?.lines().next().unwrap_or_default()))
}

fn file_name(words: &str) -> String {
    let kept = |c: char| if c.is_ascii_alphanumeric() || ".+-".contains(c) { c } else { ' ' };
    words.chars().map(kept).collect::<String>().split_whitespace().collect::<Vec<_>>().join("-")
}

fn settings(directory: &Path) -> String {
    // A JSON string is also a valid TOML string.
    let directory = Value::from(directory.display().to_string());
    format!("[env]\nROCKSDB_LIB_DIR = {directory}\nROCKSDB_STATIC = \"1\"\n")
}

/// Makes [`LINK`] lead to the settings in `directory`.
fn link_settings(root: &Path, directory: &Path) -> io::Result<()> {
    let link = root.join(LINK);
    let settings = directory.join(SETTINGS);
    if fs::read_link(&link).is_ok_and(|target| target == settings) {
        return Ok(());
    }
    match fs::remove_file(&link) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => symlink(settings, link),
    }
}

fn io_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::new(format!("{}: {error}.", path.display()), "Check the rights and the free space there.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compiler_version_line_is_converted_to_a_file_name() {
        assert_eq!(file_name("g++ (Debian 12.2.0-14+deb12u1) 12.2.0"), "g++-Debian-12.2.0-14+deb12u1-12.2.0");
    }

    #[test]
    fn the_first_unit_that_fails_to_compile_is_reported() {
        let command = |unit: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", &format!("echo {unit} >&2; test {unit} = good")]);
            command
        };
        assert!(compile_all(&["good", "good"], 2, command).is_ok());
        let failure = compile_all(&["good", "bad", "good"], 1, command).expect_err("one of them fails");
        assert!(failure.to_string().starts_with("bad\nThe C++ compiler failed."), "{failure}");
    }

    #[test]
    fn generated_cargo_settings_escape_quotes_in_the_rocksdb_path() {
        let text = settings(Path::new("/home/a \"b\"/rocksdb"));
        let parsed: toml::Table = text.parse().expect("the settings are TOML");
        assert_eq!(parsed["env"]["ROCKSDB_LIB_DIR"].as_str(), Some("/home/a \"b\"/rocksdb"));
    }
}
