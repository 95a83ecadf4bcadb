//! Parses an expression, and evaluates it within the cost limit. Filters and templates both build on this.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use cel::common::ast::{Expr, operators};
use cel::common::types::CelBool;
use cel::common::value::{CowVal, Val};
use cel::context::VariableResolver;
use cel::parser::Expression;
use cel::{Context, Env, ExecutionError, Value};
use parking_lot::Mutex;
use quorate_model::limits::FILTER_BYTES_MAX;

use super::check::{self, References};
use super::cost::{Cost, ESTIMATE_MAX};
use super::error::{FilterError, FilterFailure, Problem};
use super::fields::Fields;
use super::loops::{self, LOOP_PREFIX, Loop, NESTED_LOOPS_MAX, Scope};
use super::message::{ATTRIBUTES, JSON, Message};
use super::{numbers, times};
use crate::FILTER_NESTING_MAX;

/// CEL's standard functions, and the functions of [`numbers`] and [`times`]. Not all are available to users: [`check`]
/// rejects a call of any function that isn't in its own list.
static ENVIRONMENT: LazyLock<Arc<Env>> = LazyLock::new(|| {
    let mut env = Env::stdlib().with_optional_support(false);
    numbers::declare(&mut env).expect("the standard functions have other names or types");
    times::declare(&mut env).expect("the standard functions have other names");
    Arc::new(env)
});

/// [`Variables::charged`] has a bit for `json` and for each enclosing loop.
const _: () = assert!(NESTED_LOOPS_MAX < 63);

/// A checked expression and its cost.
#[derive(Debug)]
pub(crate) struct Program {
    expression: Expression,
    /// The cost without that of `loops`, which are charged as they run.
    cost: Cost,
    loops: Vec<Loop>,
    /// Whether the expression names an attribute that Pub/Sub gives to dead letters.
    names_pubsub_source: bool,
    /// The parts of the JSON data that the expression and its loops read. Empty in the programs of a loop.
    pub(crate) fields: Arc<Fields>,
    unknown_zone: Option<String>,
}

/// Resolves the variables of one evaluation. The costs that depend on `json` or on a loop's item are charged when that
/// is first used, so an expression that decides without the data doesn't parse it.
struct Variables<'a, 'm> {
    message: &'a Message<'m>,
    program: &'a Program,
    scope: Option<&'a Scope<'a>>,
    /// A bit for each variable whose cost has been charged already: bit 0 for `json`, and the higher bits for the
    /// variables of the enclosing loops, from the inside out.
    charged: AtomicU64,
    /// The failures of loops, keyed by the variable that stands for each loop. They are kept here because a resolver
    /// can only tell the evaluator that a variable has no value, but not why.
    failures: Mutex<BTreeMap<String, FilterFailure>>,
}

impl Program {
    /// Parses and checks an expression. `analyse` derives its cost.
    pub(crate) fn parse(text: &str, analyse: fn(&Expression) -> Cost) -> Result<(Self, References), FilterError> {
        if text.len() > FILTER_BYTES_MAX {
            return Err(Problem::TooLong { bytes: text.len() }.into());
        }
        let parser = ENVIRONMENT.parser().max_recursion_depth(FILTER_NESTING_MAX);
        // The text comes from a client. A panic in the library's parser must only fail that request.
        let parsed = catch_unwind(AssertUnwindSafe(|| parser.parse_with_source_info(text)));
        let (expression, source) =
            parsed.map_err(|_| Problem::Unreadable)?.map_err(|errors| FilterError::syntax(&errors))?;
        let references = check::expression(&expression, &source)?;
        let fields = Arc::new(Fields::of(&expression));
        let (program, _) = Self::build(expression, &[JSON.to_owned()], analyse);
        Ok((Self { fields, unknown_zone: references.unknown_zone.clone(), ..program }, references))
    }

    /// Prepares a checked expression for evaluation. Also returns whether its value may be JSON data.
    pub(crate) fn build(
        mut expression: Expression,
        json_variables: &[String],
        analyse: fn(&Expression) -> Cost,
    ) -> (Self, bool) {
        let mut loops = Vec::new();
        loops::extract(&mut expression, json_variables, &mut loops);
        let cost = analyse(&expression);
        let names_pubsub_source = check::names_pubsub_source(&expression);
        let is_json = numbers::rewrite(&mut expression, json_variables);
        times::rewrite(&mut expression);
        (Self { expression, cost, loops, names_pubsub_source, fields: Arc::default(), unknown_zone: None }, is_json)
    }

    /// The cost for the worst possible message, with one iteration of each loop.
    pub(crate) fn estimate(&self) -> usize {
        self.cost.estimate() + self.loops.iter().map(Loop::estimate).sum::<usize>()
    }

    /// Applies the rules that a stored expression may break: known time zones, and an estimate up to [`ESTIMATE_MAX`].
    pub(crate) fn check_new(&self) -> Result<(), FilterError> {
        if let Some(name) = &self.unknown_zone {
            return Err(Problem::UnknownZone(name.clone()).into());
        }
        let estimate = self.estimate();
        if estimate > ESTIMATE_MAX { Err(Problem::TooCostly { estimate }.into()) } else { Ok(()) }
    }

    /// Evaluates the expression and converts its result. The message is charged before the work is done.
    pub(crate) fn evaluate<T>(
        &self,
        message: &Message<'_>,
        convert: impl FnOnce(&dyn Val) -> Result<T, FilterFailure>,
    ) -> Result<T, FilterFailure> {
        message.require(&self.fields);
        let result = catch_unwind(AssertUnwindSafe(|| self.run(message, None, convert)));
        // The cost limit is checked again here, because `||`, `&&` and loops can hide the error of an operand that
        // exceeded it.
        if !message.is_within_limit() {
            return Err(FilterFailure::TooCostly);
        }
        result.unwrap_or(Err(FilterFailure::Panicked))
    }

    /// Evaluates the expression as a part of another, with the variables of the loops around it.
    pub(crate) fn run<T>(
        &self,
        message: &Message<'_>,
        scope: Option<&Scope<'_>>,
        convert: impl FnOnce(&dyn Val) -> Result<T, FilterFailure>,
    ) -> Result<T, FilterFailure> {
        if !message.charge(self.cost.without_json(message.attribute_list())) {
            return Err(FilterFailure::TooCostly);
        }
        let variables =
            Variables { message, program: self, scope, charged: AtomicU64::new(0), failures: Mutex::default() };
        let mut context = Context::with_env(Arc::clone(&ENVIRONMENT));
        context.set_variable_resolver(&variables);
        convert(variables.value(&self.expression, &context)?.as_ref())
    }
}

/// The operands of `||` or `&&`, and the value with which one of them decides the result.
fn logical_operands(node: &Expression) -> Option<(&Expression, &Expression, bool)> {
    let Expr::Call(call) = &node.expr else { return None };
    match (call.func_name.as_str(), call.args.as_slice()) {
        (operators::LOGICAL_OR, [left, right]) => Some((left, right, true)),
        (operators::LOGICAL_AND, [left, right]) => Some((left, right, false)),
        _ => None,
    }
}

/// Converts the result of a filter or of a loop's predicate.
pub(crate) fn to_bool(value: &dyn Val) -> Result<bool, FilterFailure> {
    match value.downcast_ref::<CelBool>() {
        Some(result) => Ok(*result.inner()),
        None => Err(FilterFailure::NotBool { kind: value.get_type().name().to_owned() }),
    }
}

impl Variables<'_, '_> {
    /// Evaluates an expression. Its outermost `||` and `&&` are evaluated here, because the `cel` crate reports only
    /// the right operand's failure if both fail, and a missing value would then hide a real failure.
    fn value<'e, 'v>(
        &self,
        node: &'e Expression,
        context: &'e Context<'_, 'v>,
    ) -> Result<CowVal<'e, 'v>, FilterFailure> {
        let Some((left, right, decisive)) = logical_operands(node) else {
            return Value::resolve_val(node, context).map_err(|error| self.failure(error));
        };
        let operand = |node| to_bool(self.value(node, context)?.as_ref());
        let result = match operand(left) {
            Ok(left) if left == decisive => decisive,
            Ok(_) => operand(right)?,
            Err(left) => match operand(right) {
                Ok(right) if right == decisive => decisive,
                // With a missing value, `&&` can't be true, whatever the other operand is. `||` still could be.
                Err(right) if left.is_missing_value() == decisive => return Err(right),
                Ok(_) | Err(_) => return Err(left),
            },
        };
        Ok(CowVal::owned(CelBool::from(result)))
    }

    /// Charges the costs that depend on a variable's value, once. Returns whether the message is within its limit.
    fn charge(&self, bit: usize, variable: &str, value: &dyn Val) -> bool {
        if self.charged.fetch_or(1 << bit, Ordering::Relaxed) & (1 << bit) == 0 {
            return self.program.cost.for_variable(variable, value).all(|cost| self.message.charge(cost));
        }
        self.message.is_within_limit()
    }

    fn run_loop(&self, variable: &str, index: &str) -> Option<bool> {
        let result = self.program.loops.get(index.parse::<usize>().ok()?)?.evaluate(self.message, self.scope);
        let mut failures = self.failures.lock();
        result.map_err(|failure| failures.insert(variable.to_owned(), failure)).ok()
    }

    /// Converts the evaluator's error, or replaces it by the failure of the loop or the data that it refers to.
    fn failure(&self, error: ExecutionError) -> FilterFailure {
        let ExecutionError::UndeclaredReference(name) = &error else { return error.into() };
        if name.as_str() == JSON
            && let Err(failure) = self.message.json()
        {
            return failure.clone();
        }
        let of_loop = self.failures.lock().remove(name.as_str());
        of_loop.unwrap_or_else(|| error.into())
    }
}

impl VariableResolver for Variables<'_, '_> {
    fn resolve<'b>(&'b self, variable: &str) -> Option<CowVal<'b, 'b>> {
        if let Some(index) = variable.strip_prefix(LOOP_PREFIX) {
            return self.run_loop(variable, index).map(|result| CowVal::owned(CelBool::from(result)));
        }
        if let Some((distance, item)) = self.scope.and_then(|scope| scope.find(variable)) {
            return self.charge(distance + 1, variable, item).then_some(CowVal::Borrowed(item));
        }
        if variable == ATTRIBUTES && self.program.names_pubsub_source {
            return Some(CowVal::Borrowed(self.message.attributes_with_pubsub_source()));
        }
        let value = self.message.resolve(variable)?;
        (variable != JSON || self.charge(0, JSON, value.as_ref())).then_some(value)
    }
}
