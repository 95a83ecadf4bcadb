//! Runs real nodes and clients under faults, in a deterministic simulation or as processes. Records the clients'
//! history, and checks it against the broker's guarantees.
//!
//! ```text
//!  workload ──▶ history ──▶ checker ──▶ verdict: pass, unknown or fail
//!     │            ▲
//!     ▼            │ faults, and whether they took effect
//!  world ◀────── nemesis               everything ──▶ trace: one hash per run
//! ```
//!
//! | module | what it holds |
//! |---|---|
//! | [`world`] | the cluster: simulated with turmoil ([`world::sim`]), or real processes ([`world::real`]) |
//! | [`workload`] | the clients, one workload per file |
//! | [`nemesis`] | fault injection, one kind per file |
//! | [`history`] | operations with their beginning and end, as JSON lines |
//! | [`checker`] | properties of a history, one per file, and coverage |
//! | [`trace`] | a hash that must be equal for two runs of one seed |
//! | [`report`], [`plot`] | a run's summary and its chart |
//! | [`gap`] | a partition's outage after a leader fault |
//! | [`shrink`] | minimises the faults of a failing run |
//! | [`reference`](mod@reference) | one client that compares a simulated cluster with a model of the manual |
//! | [`run`](mod@run) | one run from beginning to end |
//!
//! In the binary `harness`, `sim` simulates one seed, `sweep` many, and `reference` runs the reference model. The
//! simulation replaces RocksDB and the operating system's network, so it does *not* test them. `chaos` and `failover`
//! run real processes, which do. `check` checks a recorded history. See `docs/internals/testing.md`.

#![expect(unexpected_cfgs, reason = "the flag is set for every build, in .cargo/config.toml")]

// rustdoc does not get the compiler's flags, and runs no simulation.
#[cfg(not(any(tokio_unstable, doc, doctest)))]
compile_error!("the simulation needs `--cfg tokio_unstable`, which .cargo/config.toml sets: without it runs differ");

pub mod checker;
pub mod gap;
pub mod history;
pub mod nemesis;
pub mod plot;
pub mod reference;
pub mod report;
pub mod run;
pub mod shrink;
pub mod trace;
pub mod workload;
pub mod world;
