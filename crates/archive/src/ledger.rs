//! Tamper-evident topics: a signed Merkle tree for each partition, kept outside the cluster. The formats are defined in
//! `docs/reference/ledger.md`.
//!
//! | module | what it holds |
//! |---|---|
//! | `merkle` | the hashes and proofs of RFC 6962 |
//! | `key`, `checkpoint`, `entry` | signed notes, a tree's signed root, and its leaves |
//! | `tree`, `log` | a tree's tiles; the files of one partition |
//! | `source` | the entries of the messages that a partition holds now |
//! | `signer`, `proof`, `audit` | the commands |

mod audit;
mod checkpoint;
mod entry;
mod key;
mod log;
mod merkle;
mod proof;
mod signer;
mod source;
mod tree;

pub use audit::{Audit, Offsets, audit};
pub use checkpoint::Checkpoint;
pub use entry::ProvenMessage;
pub use key::{Key, KeyFiles};
pub use proof::{Proof, prove};
pub use signer::{Progress, Signer, is_transient};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::Error;

fn refused(why: impl Into<String>) -> Error {
    Error::Refused(why.into())
}

/// Decodes base64 that must have exactly `N` bytes.
fn decode<const N: usize>(text: &str) -> Option<[u8; N]> {
    STANDARD.decode(text).ok()?.try_into().ok()
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    STANDARD.encode(bytes)
}
