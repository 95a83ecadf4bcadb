//! `exists` and `all`. They are evaluated here and not by the `cel` crate, so that each iteration is charged to the
//! message before it runs, and items aren't copied.

use cel::ExecutionError;
use cel::common::ast::{ComprehensionExpr, Expr, operators};
use cel::common::types::CelMap;
use cel::common::value::Val;
use cel::parser::Expression;

use super::check::children_mut;
use super::cost::{Cost, ITERATION_COST};
use super::error::FilterFailure;
use super::message::Message;
use super::program::{Program, to_bool};

/// The variable that stands for an extracted loop is this prefix and the loop's index.
pub(crate) const LOOP_PREFIX: &str = "@loop";

/// The deepest nesting of loops. It is lower than the limit for other nesting, because a loop takes more stack.
pub(crate) const NESTED_LOOPS_MAX: usize = 8;

/// One `exists` or `all`.
#[derive(Debug)]
pub(crate) struct Loop {
    items: Program,
    variable: String,
    predicate: Program,
    /// The predicate's result that decides the loop: true for `exists`, false for `all`.
    decisive: bool,
}

/// The variable of a running loop, and those of the loops around it.
pub(crate) struct Scope<'a> {
    name: &'a str,
    value: &'a dyn Val,
    outer: Option<&'a Scope<'a>>,
}

/// Recognises the comprehension into which the parser expands `exists` or `all`. Returns the predicate, and the value
/// of the predicate that decides the loop: true for `exists`, false for `all`.
pub(crate) fn predicate_of(expansion: &ComprehensionExpr) -> Option<(&Expression, bool)> {
    let Expr::Call(step) = &expansion.loop_step.expr else { return None };
    match (step.func_name.as_str(), step.args.as_slice()) {
        (operators::LOGICAL_OR, [_, predicate]) => Some((predicate, true)),
        (operators::LOGICAL_AND, [_, predicate]) => Some((predicate, false)),
        _ => None,
    }
}

/// Moves the outermost loops of a checked expression to `loops`, and puts a variable in the place of each.
pub(crate) fn extract(node: &mut Expression, json_variables: &[String], loops: &mut Vec<Loop>) {
    if let Expr::Comprehension(expansion) = &node.expr
        && let Some((predicate, decisive)) = predicate_of(expansion)
    {
        let variable = expansion.iter_var.clone();
        let (items, are_json) = Program::build(expansion.iter_range.clone(), json_variables, Cost::of_filter);
        let mut inner: Vec<String> = json_variables.iter().filter(|name| **name != variable).cloned().collect();
        inner.extend(are_json.then(|| variable.clone()));
        let (predicate, _) = Program::build(predicate.clone(), &inner, Cost::of_filter);
        node.expr = Expr::Ident(format!("{LOOP_PREFIX}{}", loops.len()));
        loops.push(Loop { items, variable, predicate, decisive });
    }
    children_mut(&mut node.expr).into_iter().for_each(|child| extract(child, json_variables, loops));
}

impl Loop {
    /// The cost of one iteration for the worst possible message.
    pub(crate) fn estimate(&self) -> usize {
        self.items.estimate() + ITERATION_COST + self.predicate.estimate()
    }

    /// Runs the loop. As with `||` and `&&`, if one item decides the result, failures of the predicate for other items
    /// are ignored.
    pub(crate) fn evaluate(&self, message: &Message<'_>, outer: Option<&Scope<'_>>) -> Result<bool, FilterFailure> {
        self.items.run(message, outer, |items| {
            let unexpected = || ExecutionError::UnexpectedType {
                got: items.get_type().name().to_owned(),
                want: "list or map".to_owned(),
            };
            let mut rest = items.as_iterable().ok_or_else(unexpected)?.iter();
            // A map's keys come in random order, so ending early would make the cost random.
            let ends_early = items.downcast_ref::<CelMap>().is_none();
            let mut is_decided = false;
            let mut failure = None;
            while !(is_decided && ends_early)
                && let Some(value) = rest.next()
            {
                if !message.charge(ITERATION_COST) {
                    return Err(FilterFailure::TooCostly);
                }
                let scope = Scope { name: &self.variable, value, outer };
                match self.predicate.run(message, Some(&scope), to_bool) {
                    Ok(result) => is_decided |= result == self.decisive,
                    // A missing value in one item must not hide a real failure for another.
                    Err(error) if failure.as_ref().is_none_or(FilterFailure::is_missing_value) => failure = Some(error),
                    Err(_) => {}
                }
            }
            match failure {
                _ if is_decided => Ok(self.decisive),
                Some(failure) => Err(failure),
                None => Ok(!self.decisive),
            }
        })
    }
}

impl<'a> Scope<'a> {
    /// Finds the innermost loop variable with this name. Returns how many loops further out it is declared (0 for this
    /// loop), and its value.
    pub(crate) fn find(&self, name: &str) -> Option<(usize, &'a dyn Val)> {
        let scopes = std::iter::successors(Some(self), |scope| scope.outer);
        scopes.enumerate().find(|(_, scope)| scope.name == name).map(|(distance, scope)| (distance, scope.value))
    }
}
