//! The regular expressions of a JSON Schema, and what they cost. Only those with lookaround need backtracking.

use regex_syntax::ast::{self, Ast, ErrorKind, RepetitionKind, RepetitionRange};

/// How often one search may backtrack. A string that needs more doesn't match.
pub(super) const BACKTRACKS_MAX: usize = 500;

/// The number of states that is assumed for a pattern that `regex_syntax` can't parse, but that the validator may
/// translate.
const UNKNOWN_PATTERN_STATES: usize = 1_000;

/// The longest pattern with lookaround.
const LOOKAROUND_BYTES_MAX: usize = 1_000;

const LOOKAROUNDS: [&str; 4] = ["(?=", "(?!", "(?<=", "(?<!"];

#[derive(Clone, Copy, Default)]
pub(super) struct Pattern {
    /// About the number of states in the pattern's automaton. A search may visit each for every byte.
    pub(super) states: usize,
    pub(super) has_lookaround: bool,
    /// Whether an engine that can backtrack would do so for this pattern.
    pub(super) may_backtrack: bool,
}

impl Pattern {
    pub(super) fn of(text: &str) -> Self {
        let parsed = ast::parse::Parser::new().parse(text);
        let has_lookaround = parsed.as_ref().is_err_and(|error| *error.kind() == ErrorKind::UnsupportedLookAround);
        let may_backtrack = parsed.is_err() || text.contains(r"\b") || text.contains(r"\B");
        let parsed = if has_lookaround { ast::parse::Parser::new().parse(&without_lookaround(text)) } else { parsed };
        let states = parsed.map_or(UNKNOWN_PATTERN_STATES.max(text.len()), |ast| states(&ast));
        Self { states, has_lookaround, may_backtrack }
    }
}

fn without_lookaround(text: &str) -> String {
    LOOKAROUNDS.iter().fold(text.to_owned(), |text, lookaround| text.replace(lookaround, "(?:"))
}

/// Refuses a pattern in which the backtracking engine would find more than lookaround, such as a backreference.
pub(super) fn check_for_backtracking(text: &str) -> Result<(), String> {
    if !Pattern::of(text).may_backtrack {
        return Ok(());
    }
    if text.len() > LOOKAROUND_BYTES_MAX {
        return Err(format!(
            "a pattern has {} bytes; beside lookaround, the limit is {LOOKAROUND_BYTES_MAX}",
            text.len()
        ));
    }
    let parsed = ast::parse::Parser::new().parse(&without_lookaround(text));
    parsed.map(drop).map_err(|error| format!("the pattern {text:?} isn't a supported regex: {}", error.kind()))
}

fn states(ast: &Ast) -> usize {
    let sum = |all: &[Ast]| all.iter().map(states).fold(0, usize::saturating_add);
    match ast {
        Ast::Group(group) => states(&group.ast),
        Ast::Alternation(all) => sum(&all.asts),
        Ast::Concat(all) => sum(&all.asts),
        Ast::Repetition(repetition) => {
            use RepetitionRange::{AtLeast, Bounded, Exactly};
            let times = match repetition.op.kind {
                RepetitionKind::Range(Exactly(times) | AtLeast(times) | Bounded(_, times)) => times.max(1),
                _ => 1,
            };
            states(&repetition.ast).saturating_mul(times as usize)
        }
        _ => 1,
    }
}
