//! Compiles RocksDB's CRC-32C with hardware CRC instructions.
//!
//! RocksDB checksums every log byte several times. In software that takes a ninth of a loaded cluster's CPU time.
//! RocksDB's build script enables the instructions only through `RUSTFLAGS`, which `cargo install` doesn't set. The
//! object built here defines the same functions and is linked first, so the linker drops the slow ones.

use std::env;
use std::path::PathBuf;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    refuse_prebuilt_library_in_release();
    let architecture = env::var("CARGO_CFG_TARGET_ARCH").unwrap_or_default();
    let (instructions, files): (&[&str], &[&str]) = match architecture.as_str() {
        // Nearly every x86-64 processor since 2011 has these instructions. `server/src/processor.rs` checks that.
        "x86_64" => (&["-msse4.2", "-mpclmul"], &["util/crc32c.cc"]),
        // RocksDB detects support for these instructions at run time.
        "aarch64" => (&["-march=armv8-a+crc+crypto"], &["util/crc32c.cc", "util/crc32c_arm64.cc"]),
        _ => return,
    };
    let sources = env::var_os("DEP_ROCKSDB_CARGO_MANIFEST_DIR").expect("librocksdb-sys says where its sources are");
    let rocksdb = PathBuf::from(sources).join("rocksdb");
    let mut build = cc::Build::new();
    let platform =
        ["NDEBUG", "OS_LINUX", "ROCKSDB_PLATFORM_POSIX", "ROCKSDB_LIB_IO_POSIX", "ROCKSDB_AUXV_GETAUXVAL_PRESENT"];
    for name in platform {
        build.define(name, None);
    }
    build
        .cpp(true)
        .flags(["-std=c++20", "-include", "cstdint"])
        .flags(instructions)
        .include(rocksdb.join("include"))
        .include(&rocksdb)
        .files(files.iter().map(|file| rocksdb.join(file)))
        .opt_level(3)
        .warnings(false)
        .link_lib_modifier("+whole-archive")
        .compile("quorate_crc32c");
}

/// `cargo xtask` may have chosen a prebuilt RocksDB for this clone, and cargo can't limit that choice to one profile.
/// A release must contain only what the sources in `Cargo.lock` give, because its licence notices are made from them.
fn refuse_prebuilt_library_in_release() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    let directory = env::var_os("ROCKSDB_LIB_DIR").map(PathBuf::from);
    let is_prebuilt = directory.is_some_and(|directory| directory.join("development-only").exists());
    if is_prebuilt && env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        println!(
            "cargo::error=this clone uses a prebuilt RocksDB, which is only for development builds. \
             Run `cargo xtask setup` to compile RocksDB, and then repeat this command."
        );
    }
}
