//! CEL expressions over a message. A [`Filter`] selects the messages of a subscription or reader, and a [`Template`]
//! computes a field of a routed message. docs/reference/expressions.md is the reference.
//!
//! The partition's leader runs a client's expression for every message, so its work is limited. The length and nesting
//! of the text limit the stack. `cost` limits the work and memory of the operations, and `loops` charges it for each
//! iteration. No clock is involved, so every node gets the same result.

mod check;
mod cost;
#[cfg(test)]
mod cost_tests;
mod error;
mod fields;
#[cfg(test)]
mod fields_tests;
mod json;
#[cfg(test)]
mod language_tests;
mod loops;
mod message;
mod numbers;
mod program;
mod pubsub;
mod template;
#[cfg(test)]
mod tests;
mod times;
mod zones;

use self::cost::Cost;
use self::error::Problem;
pub use self::error::{FilterError, FilterFailure};
pub use self::message::Message;
use self::program::{Program, to_bool};
pub use self::template::Template;
pub use self::zones::{time_zone, time_zone_version};

/// Maximum nesting depth of a filter expression. Limits its stack use.
const FILTER_NESTING_MAX: u16 = 32;

/// Maximum size of message data that an expression can parse as JSON.
const FILTER_JSON_BYTES_MAX: usize = 1 << 20;

/// A compiled expression that returns true or false.
#[derive(Debug)]
pub struct Filter {
    text: String,
    program: Program,
}

impl Filter {
    /// Compiles a stored filter. Rejects syntax and type errors, but not a high cost: earlier versions stored filters
    /// of any cost, and these must load. Such a filter fails for each message for which it exceeds the cost limit.
    pub fn compile(text: &str) -> Result<Self, FilterError> {
        let (program, check::References { attributes, .. }) = Program::parse(text, Cost::of_filter)?;
        let filter = Self { text: text.to_owned(), program };
        filter.check_types(&Message::sample(&Default::default()))?;
        filter.check_types(&Message::sample(&message::record_with(attributes)))?;
        Ok(filter)
    }

    /// Compiles the filter of a request. Also rejects one that is too costly, or names an unknown time zone.
    pub fn compile_new(text: &str) -> Result<Self, FilterError> {
        let filter = Self::compile(text)?;
        filter.program.check_new().map(|()| filter)
    }

    /// The text from which the filter was compiled.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Whether the filter parses the data of messages, which is its most expensive step.
    pub fn reads_json(&self) -> bool {
        !self.program.fields.is_empty()
    }

    /// Compiles the optional filter of a request. An empty text means no filter.
    pub fn optional(text: &str) -> Result<Option<Self>, FilterError> {
        (!text.is_empty()).then(|| Self::compile_new(text)).transpose()
    }

    /// Whether a message matches. The caller decides what becomes of a message for which the evaluation fails.
    pub fn matches(&self, message: &Message<'_>) -> Result<bool, FilterFailure> {
        self.program.evaluate(message, to_bool)
    }

    /// Rejects a filter with a type error, by running it on a sample. Each variable has the same type in every message;
    /// the exception is `json`, which the sample lacks.
    fn check_types(&self, sample: &Message<'_>) -> Result<(), FilterError> {
        match self.matches(sample) {
            Err(failure) if failure.is_type_error() => Err(Problem::Type(failure).into()),
            _ => Ok(()),
        }
    }
}
