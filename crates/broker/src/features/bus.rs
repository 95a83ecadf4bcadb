//! `BusService`: creates what one use of a bus needs (docs/clients/bus-protocol.md). Events, tasks and results then
//! travel through the ordinary operations, and a bus has no state besides its topics and subscriptions.
//!
//! | module | what it does |
//! |---|---|
//! | `api` | joins a bus, and gives a handler's subscription its retries |
//! | `engine`, `convert` | name the topic and the subscription of a request; check its settings |
//! | `resources` | creates missing topics and subscriptions, for sagas too |

mod api;
mod convert;
pub(crate) mod engine;
pub(crate) mod resources;
