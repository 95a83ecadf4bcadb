//! The error type of all measurements.

use quorate_client::{ClientError, PublishError};
use std::fmt;
use std::io;

/// A message that explains why a measurement failed.
#[derive(Clone, Debug)]
pub struct Failure(String);

impl Failure {
    /// Creates a failure from its message.
    pub fn new(what: impl Into<String>) -> Failure {
        Failure(what.into())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl std::error::Error for Failure {}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure(error.to_string())
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        Failure(error.to_string())
    }
}

impl From<PublishError> for Failure {
    fn from(error: PublishError) -> Failure {
        Failure(error.to_string())
    }
}
