//! Kafka's protocol as a front end of the broker. Handlers decode a request, call the broker's `Session`, and encode
//! the response. The crate has no state that outlives a connection.

// The futures of requests are nested more deeply than the compiler's default of 128.
#![recursion_limit = "256"]

mod call;
mod connection;
mod dispatch;
mod errors;
mod handlers;
mod topics;

pub use call::Listener;
pub use connection::{FrontEnd, Options, begins_frame};
