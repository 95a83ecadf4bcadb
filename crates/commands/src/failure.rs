//! [`Failure`]: a command's error message, advice and exit code.

use crate::terminal::{escape, marked_lines, print_error_line};
use crate::values::exact_time;
use quorate_client::{Cause, ClientError, Executed};
use std::fmt;
use std::io;
use std::process::ExitCode;

/// The error of a command: `what` went wrong, and `advice` on what to do.
#[derive(Debug)]
pub struct Failure {
    kind: Kind,
    what: String,
    advice: Option<String>,
}

/// The kind of a failure, which determines the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Standard output was closed, as in `quorate read … | head`. Prints nothing, and exits with 0.
    ReaderLeft,
    Failed,
    Usage,
    Partial,
    Unhealthy,
}

impl Failure {
    pub fn new(what: impl Into<String>) -> Failure {
        Failure { kind: Kind::Failed, what: what.into(), advice: None }
    }

    /// Creates an error for wrong usage: exit code 2.
    pub fn usage(what: impl Into<String>) -> Failure {
        Failure { kind: Kind::Usage, ..Failure::new(what) }
    }

    /// Creates an error for a command that did only a part of its work: exit code 3.
    pub fn partial(what: impl Into<String>) -> Failure {
        Failure { kind: Kind::Partial, ..Failure::new(what) }
    }

    /// Creates an error for a check that found the cluster unhealthy: exit code 10.
    pub(crate) fn unhealthy(what: impl Into<String>) -> Failure {
        Failure { kind: Kind::Unhealthy, ..Failure::new(what) }
    }

    /// Creates the error for a command that needs the Cargo feature `server`, in a build without it.
    pub(crate) fn client_only() -> Failure {
        Failure::usage("this build of quorate has only the client commands")
            .advise("install it without --no-default-features")
    }

    /// Sets the advice, which is printed after the message as `next: …`. It replaces any earlier advice.
    pub fn advise(self, advice: impl Into<String>) -> Failure {
        Failure { advice: Some(advice.into()), ..self }
    }

    /// Appends a step to the advice.
    pub(crate) fn advise_also(self, step: &str) -> Failure {
        let advice = self.advice.as_ref().map_or_else(|| step.to_owned(), |first| format!("{first}; then {step}"));
        self.advise(advice)
    }

    /// Prefixes the message with the operation that failed.
    pub(crate) fn during(self, doing: impl fmt::Display) -> Failure {
        Failure { what: format!("{doing}: {}", self.what), ..self }
    }

    /// Returns the message and the advice.
    pub fn into_parts(self) -> (String, String) {
        (self.what, self.advice.unwrap_or_default())
    }

    /// Prints the error on standard error, and returns the exit code.
    pub fn report(&self) -> ExitCode {
        if self.kind != Kind::ReaderLeft {
            self.to_string().lines().for_each(print_error_line);
        }
        ExitCode::from(match self.kind {
            Kind::ReaderLeft => 0,
            Kind::Failed => 1,
            Kind::Usage => 2,
            Kind::Partial => 3,
            Kind::Unhealthy => 10,
        })
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = match self.kind {
            Kind::Unhealthy => "unhealthy",
            Kind::Partial => "incomplete",
            _ => "error",
        };
        write!(f, "{word}: {}", marked_lines(&self.what).join("\n"))?;
        match &self.advice {
            Some(advice) => write!(f, "\n  next: {}", escape(advice)),
            None => Ok(()),
        }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        let failure = Failure::new(error.to_string());
        let advice = match error.cause() {
            Cause::Known(reason) => Some(format!("{} (`quorate explain {reason}`)", reason.advice())),
            // TLS errors contain their own advice.
            Cause::Unreachable if ["certificate", "TLS"].iter().any(|word| failure.what.contains(word)) => None,
            Cause::Unreachable => Some(
                "check the address given with --server, QUORATE_SERVER or `quorate context use`; \
                 `quorate dev` starts a local cluster"
                    .to_owned(),
            ),
            Cause::Deadline | Cause::ConnectionLost => Some("see `quorate cluster health`, then try again".to_owned()),
            _ => None,
        };
        // Warn if the request may have been executed. The advice for the broker's own error reasons says so already.
        let advice = match (advice, error.executed()) {
            (Some(advice), Executed::Maybe) if !matches!(error.cause(), Cause::Known(_)) => {
                Some(format!("{advice}; the request may have been carried out, so look before repeating it"))
            }
            (advice, _) => advice,
        };
        Failure { advice, ..failure }
    }
}

impl From<quorate_archive::Error> for Failure {
    fn from(error: quorate_archive::Error) -> Failure {
        match error {
            quorate_archive::Error::Cluster(error) => error.into(),
            quorate_archive::Error::OtherTime { until_ms, .. } => Failure::new(error.to_string())
                .advise(format!("resume with --until {}, or delete the topic", exact_time(until_ms))),
            quorate_archive::Error::NameTaken(_) => Failure::new(error.to_string())
                .advise("choose others with --topic, restore beside it with --as, or delete it"),
            quorate_archive::Error::Damaged { .. } => {
                Failure::new(error.to_string()).advise("`quorate backup verify` lists all damage")
            }
            _ => Failure::new(error.to_string()),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Failure { kind: Kind::ReaderLeft, ..Failure::new("") },
            _ => Failure::new(error.to_string()),
        }
    }
}
