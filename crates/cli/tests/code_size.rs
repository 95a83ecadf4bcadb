//! A budget for the size of the Rust code in the development build. The time of a build grows with this size, and
//! unlike a time, a size can be measured without noise.

#![allow(clippy::unwrap_used)]

use std::process::Command;

/// About 8 % above the size on x86-64 with Rust 1.95. To raise it, give the reason in the commit.
const RUST_CODE_BYTES_MAX: u64 = 110_400_000;

/// Tells Rust's symbols from those of RocksDB and other libraries in C and C++. The older of Rust's two manglings looks
/// like that of C++, but ends with a hash.
fn is_rust_symbol(name: &str) -> bool {
    let hash = name.rsplit_once("17h").and_then(|(_, rest)| rest.get(..17)?.strip_suffix('E'));
    name.starts_with("_R") || hash.is_some_and(|hash| u64::from_str_radix(hash, 16).is_ok())
}

#[test]
fn the_rust_code_of_the_development_program_stays_within_its_budget() {
    let mut nm = Command::new("nm");
    let symbols = nm.args(["--print-size", "--no-sort", "--defined-only", env!("CARGO_BIN_EXE_quorate")]).output();
    let function_size = |line: &str| match Vec::from_iter(line.split(' '))[..] {
        [_, size, "t" | "T" | "W", name] if is_rust_symbol(name) => u64::from_str_radix(size, 16).unwrap(),
        _ => 0,
    };
    let bytes: u64 = String::from_utf8(symbols.unwrap().stdout).unwrap().lines().map(function_size).sum();

    println!("{bytes} bytes of Rust code");
    assert!(bytes > RUST_CODE_BYTES_MAX / 2, "only {bytes} bytes were found: correct the count, or lower the budget");
    assert!(
        bytes <= RUST_CODE_BYTES_MAX,
        "{bytes} bytes of Rust code exceed the budget of {RUST_CODE_BYTES_MAX}. Look for a large generic function with \
         many instances: `nm --size-sort --demangle` lists them"
    );
}
