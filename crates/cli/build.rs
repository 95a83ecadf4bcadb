//! Links the development program at a fixed address.
//!
//! A position-independent one relocates half a million pointers at each start, and the tests start it many thousand
//! times. A release stays position-independent, so that the system can randomise its addresses.

use std::env;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let is_development = env::var("PROFILE").is_ok_and(|profile| profile == "debug");
    if is_development && env::var("TARGET").is_ok_and(|target| target.ends_with("-linux-gnu")) {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
