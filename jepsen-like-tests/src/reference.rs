//! The reference model: one client sends a sequence of operations to a simulated cluster and to an exact model of the
//! manual, and compares the two. It finds the faults where features meet. The workloads test concurrency instead.
//!
//! ```text
//!  generator ──▶ sequence ──▶ run ──▶ driver ──▶ simulated cluster
//!      │                       │                       │
//!      └───────▶ model ◀───────┴──── compare ◀─────────┘
//!                                       │
//!                                       ▼
//!                                   mismatch: a known fault, or a failure
//! ```
//!
//! | module | what it holds |
//! |---|---|
//! | `operations`, `sequence` | the steps, and their form as a text file |
//! | `model` | the specification |
//! | `generator` | draws sequences, and selects those with rare situations |
//! | `driver` | turns a step into calls of gRPC, Pub/Sub or Kafka, or into an event of the simulation |
//! | `run`, `calling` | apply each step to both, and wait for the broker's background work |
//! | `adoption` | checks a reply or a log against the model, which then adopts the broker's choices |
//! | `unseen` | infers which messages were removed before any read showed them |
//! | `compare` | the audit of everything that the cluster shows |
//! | `closing` | the steps at the end of every sequence, which work off all messages |
//! | `events`, `mismatch`, `known` | what happened to each topic, what differed, and whether that is a known fault |
//! | `surface` | the parts of the API, and which of them a sequence has used |

mod adoption;
mod calling;
mod closing;
mod compare;
mod driver;
mod events;
mod generator;
mod known;
mod mismatch;
mod model;
mod operations;
mod pauses;
mod run;
mod sequence;
mod surface;
mod unseen;

pub use self::generator::Selector;
pub use self::known::KnownFaults;
pub use self::mismatch::Mismatch;
pub use self::run::{Report, run};
pub use self::sequence::Sequence;
pub use self::surface::whole_surface;
