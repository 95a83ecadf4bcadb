//! Errors of compiling an expression, and of evaluating it for a message.

use std::borrow::Cow;
use std::fmt;

use cel::{ExecutionError, ParseErrors, Value};
use quorate_model::limits::FILTER_BYTES_MAX;

use super::check::FUNCTIONS;
use super::cost::{ESTIMATE_MAX, MESSAGE_COST_MAX};
use super::loops::NESTED_LOOPS_MAX;
use super::message::VARIABLES;
use crate::{FILTER_JSON_BYTES_MAX, FILTER_NESTING_MAX};

/// Most characters of an error text from the `cel` crate. It is cut off there, because it may quote a message's
/// attributes or data.
const TEXT_CHARS_MAX: usize = 200;

/// The name of the type of `null`.
const NULL: &str = "null_type";

/// Why an expression was rejected at compile time.
#[derive(Debug, thiserror::Error)]
#[error("{field}{}: {problem}", .position.map(|position| position.to_string()).unwrap_or_default())]
pub struct FilterError {
    pub(crate) field: Cow<'static, str>,
    pub(crate) problem: Problem,
    pub(crate) position: Option<Position>,
}

/// The position of an error in the expression, counted from 1.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    pub(crate) line: usize,
    pub(crate) column: usize,
}

/// The cause of a [`FilterError`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum Problem {
    #[error("it has {bytes} bytes, the limit is {FILTER_BYTES_MAX}")]
    TooLong { bytes: usize },
    #[error("it is nested more than {FILTER_NESTING_MAX} deep, which is the limit")]
    TooDeep,
    #[error(
        "its estimated cost for the largest message is {estimate}, the limit is {ESTIMATE_MAX}; \
         copy or compare json and attributes less often"
    )]
    TooCostly { estimate: usize },
    #[error("{0}")]
    Syntax(String),
    #[error("it can't be read")]
    Unreadable,
    #[error("there is no variable {0:?}; there are {list}", list = VARIABLES.join(", "))]
    UnknownVariable(String),
    #[error("there is no function {0:?}; there are has, exists, all, {list}", list = FUNCTIONS.join(", "))]
    UnknownFunction(String),
    #[error(
        "there is no time zone {0:?}; expected a name of the IANA database, such as Europe/Berlin, or an offset such \
         as +08:00"
    )]
    UnknownZone(String),
    #[error("the only loops are exists and all: exists_one, map and filter can't be used")]
    Loop,
    #[error("more than {NESTED_LOOPS_MAX} loops are nested, which is the limit")]
    LoopsTooDeep,
    #[error("a loop's variable can't be named {0:?}; choose another name")]
    LoopVariable(String),
    #[error("{0} can't be constructed")]
    Construction(String),
    #[error("{0}")]
    Type(FilterFailure),
}

/// Why evaluating an expression failed for a message.
#[derive(Clone, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the text of each error describes it")]
pub enum FilterFailure {
    #[error("{}", shortened(.0))]
    Execution(ExecutionError),
    #[error("the data isn't JSON")]
    NoJson,
    #[error("the JSON data has {bytes} bytes, the limit is {FILTER_JSON_BYTES_MAX}")]
    JsonTooLarge { bytes: usize },
    #[error("the JSON data can't be read: {0}")]
    JsonUnreadable(String),
    #[error("its cost for this message is above the limit of {MESSAGE_COST_MAX}")]
    TooCostly,
    #[error("it returns {kind}, which can't be written as text")]
    NoText { kind: String },
    #[error("it returns {kind}; it must return true or false")]
    NotBool { kind: String },
    #[error("it could not be evaluated")]
    Panicked,
}

impl FilterFailure {
    /// Whether the message merely lacks what the expression reads: an attribute, a field, an item of a list, or JSON
    /// data. A field that is `null` counts as missing.
    pub fn is_missing_value(&self) -> bool {
        match self {
            Self::NoJson | Self::Execution(ExecutionError::NoSuchKey(_) | ExecutionError::IndexOutOfBounds(_)) => true,
            // These operators select a field or an item, and have no overload for a value that has none.
            Self::Execution(ExecutionError::NoSuchOverload(call)) => {
                ["_._", "_[_]"].contains(&call.function()) || call.argument_types().iter().any(|name| name == NULL)
            }
            Self::Execution(ExecutionError::UnexpectedType { got, .. }) => got == NULL,
            Self::Execution(ExecutionError::UnsupportedBinaryOperator(_, left, right)) => {
                matches!((left, right), (Value::Null, _) | (_, Value::Null))
            }
            _ => false,
        }
    }

    /// The error's text for the node's log. It leaves out the evaluator's own text, which may quote values from the
    /// message.
    pub fn without_data(&self) -> String {
        match self {
            Self::Execution(_) => {
                "an operation failed for the message's values; a test of the expression shows which".to_owned()
            }
            other => other.to_string(),
        }
    }
}

impl FilterError {
    /// Converts the parser's first error. Its errors are ordered by position.
    pub(crate) fn syntax(errors: &ParseErrors) -> Self {
        // The error about the recursion limit is reported without a position, because the parser wraps it in another
        // error and gives its position in a different unit.
        if errors.errors.iter().any(|error| error.msg.contains("Recursion limit")) {
            return Problem::TooDeep.into();
        }
        let Some(first) = errors.errors.first() else { return Problem::Unreadable.into() };
        let number = |number: isize| usize::try_from(number).ok();
        let position = number(first.pos.0).zip(number(first.pos.1)).map(|(line, column)| Position { line, column });
        Self { position, ..Problem::Syntax(shortened(&first.msg.replace('\n', " "))).into() }
    }

    /// Names the field that contains the expression, if it isn't `filter`.
    pub fn of(self, field: String) -> Self {
        Self { field: field.into(), ..self }
    }
}

impl FilterError {
    /// The error's metadata for clients: the field and, if known, the position, value and limit.
    pub fn metadata(&self) -> Vec<(&'static str, String)> {
        let mut metadata = vec![("field", self.field.to_string())];
        if let Some(Position { line, column }) = self.position {
            metadata.extend([("line", line.to_string()), ("column", column.to_string())]);
        }
        match self.problem {
            Problem::TooLong { bytes } => {
                metadata.extend([("value", bytes.to_string()), ("limit", FILTER_BYTES_MAX.to_string())]);
            }
            Problem::TooDeep => metadata.push(("limit", FILTER_NESTING_MAX.to_string())),
            Problem::LoopsTooDeep => metadata.push(("limit", NESTED_LOOPS_MAX.to_string())),
            Problem::TooCostly { estimate } => {
                metadata.extend([("value", estimate.to_string()), ("limit", ESTIMATE_MAX.to_string())]);
            }
            _ => {}
        }
        metadata
    }
}

impl From<Problem> for FilterError {
    fn from(problem: Problem) -> Self {
        Self { field: "filter".into(), problem, position: None }
    }
}

impl FilterFailure {
    /// Whether the types of the operands caused the failure, rather than their values.
    pub(crate) fn is_type_error(&self) -> bool {
        match self {
            Self::NotBool { .. } => true,
            Self::Execution(error) => matches!(
                error,
                ExecutionError::NoSuchOverload(_)
                    | ExecutionError::UndeclaredReference(_)
                    | ExecutionError::UnexpectedType { .. }
                    | ExecutionError::UnsupportedBinaryOperator(..)
                    | ExecutionError::ValuesNotComparable(..)
                    | ExecutionError::UnsupportedKeyType(_)
            ),
            _ => false,
        }
    }
}

impl From<ExecutionError> for FilterFailure {
    fn from(error: ExecutionError) -> Self {
        Self::Execution(error)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, ", line {}, column {}", self.line, self.column)
    }
}

fn shortened(text: &impl fmt::Display) -> String {
    let text = text.to_string();
    match text.char_indices().nth(TEXT_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}
