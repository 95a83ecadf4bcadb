//! All integration tests of the storage crate. One program links faster than many.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

mod crash;
mod disk;
mod encryption;
mod records;
mod rocks;
