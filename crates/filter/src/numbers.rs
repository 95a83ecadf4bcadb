//! Arithmetic that doesn't depend on how a number is written, and timestamps in UTC.
//!
//! A JSON writer prints `200` or `200.5` for the same field. Integers are parsed as integers, so that 64-bit ids stay
//! exact, and CEL's operators reject operands of different types. So [`rewrite`] replaces the operators by functions
//! that accept any two numbers. Their names begin with `@`, which no expression can contain.

use cel::common::ast::{CallExpr, Expr, LiteralValue, operators};
use cel::common::functions::Function;
use cel::common::types::{CelBool, CelDouble, CelInt, CelTimestamp, CelUInt, DOUBLE_TYPE, DYN_TYPE, TIMESTAMP_TYPE};
use cel::common::value::{CowVal, Val};
use cel::parser::Expression;
use cel::{DeclarationError, Env, ExecutionError, Value};
use chrono::{DateTime, Datelike};

use super::check::children_mut;

const TIMESTAMP: &str = "timestamp";
const IN_UTC: &str = "@utc";

/// Each arithmetic operator, with the name and the code of the function that replaces it. The function takes both
/// operands, and a flag that tells whether either comes from JSON.
const ARITHMETIC: [(&str, &str, Function); 5] = [
    (operators::ADD, "@add", |arguments| Operator::Add.call(&arguments)),
    (operators::SUBSTRACT, "@sub", |arguments| Operator::Subtract.call(&arguments)),
    (operators::MULTIPLY, "@mul", |arguments| Operator::Multiply.call(&arguments)),
    (operators::DIVIDE, "@div", |arguments| Operator::Divide.call(&arguments)),
    (operators::MODULO, "@rem", |arguments| Operator::Remainder.call(&arguments)),
];

/// Adds the functions that a rewritten expression calls.
pub(crate) fn declare(env: &mut Env) -> Result<(), DeclarationError> {
    for (_, name, function) in ARITHMETIC {
        env.add_overload(name, name, vec![DYN_TYPE, DYN_TYPE, DYN_TYPE], function)?;
    }
    env.add_overload(IN_UTC, IN_UTC, vec![TIMESTAMP_TYPE], in_utc)?;
    env.add_overload(TIMESTAMP, "double_to_timestamp", vec![DOUBLE_TYPE], timestamp_of_seconds)
}

/// Replaces the arithmetic operators, and converts the results of `timestamp` to UTC. `json_variables` are the
/// variables that hold JSON data. Returns whether the expression's value may be a number from JSON, or contain one.
pub(crate) fn rewrite(node: &mut Expression, json_variables: &[String]) -> bool {
    let operands: Vec<bool> =
        children_mut(&mut node.expr).into_iter().map(|child| rewrite(child, json_variables)).collect();
    let has_json = operands.contains(&true);
    let call = match &mut node.expr {
        Expr::Ident(name) => return json_variables.contains(name),
        Expr::Call(call) => call,
        _ => return has_json,
    };
    if let Some((_, name, _)) = ARITHMETIC.iter().find(|(operator, ..)| *operator == call.func_name) {
        call.func_name = (*name).to_owned();
        call.args.push(Expression { id: node.id, expr: Expr::Literal(LiteralValue::Boolean(has_json.into())) });
        return has_json;
    }
    match call.func_name.as_str() {
        operators::CONDITIONAL => operands.iter().skip(1).any(|is_json| *is_json),
        operators::INDEX | operators::NEGATE => operands.first() == Some(&true),
        TIMESTAMP => {
            let args = vec![Expression { id: node.id, expr: Expr::Call(std::mem::take(call)) }];
            *call = CallExpr { func_name: IN_UTC.to_owned(), target: None, args };
            false
        }
        // The result of a function has a fixed type: `int(json.cents) / 100` divides integers.
        _ => false,
    }
}

/// The integer that a double is equal to, if it is within the range of 64-bit integers.
#[allow(clippy::cast_possible_truncation, reason = "the value is whole and in range")]
pub(crate) fn whole(value: f64) -> Option<i128> {
    (value.fract() == 0.0 && (i64::MIN as f64..u64::MAX as f64).contains(&value)).then_some(value as i128)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operator {
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
}

#[derive(Clone, Copy)]
enum Number {
    Int(i64),
    UInt(u64),
    Double(f64),
}

impl Operator {
    fn call<'b, 'v>(self, arguments: &[CowVal<'_, 'v>]) -> Result<CowVal<'b, 'v>, ExecutionError> {
        let [left, right, has_json] = arguments else {
            return Err(ExecutionError::invalid_argument_count(3, arguments.len()));
        };
        let has_json = has_json.as_ref().downcast_ref::<CelBool>().is_some_and(|flag| *flag.inner());
        let left = left.as_ref();
        let right = right.as_ref();
        let Some((left, right)) = Number::of(left).zip(Number::of(right)) else {
            return self.of_others(left, right).map(CowVal::Owned);
        };
        Ok(match self.of_numbers(left, right, has_json)? {
            Number::Int(result) => CowVal::owned(CelInt::from(result)),
            Number::UInt(result) => CowVal::owned(CelUInt::from(result)),
            Number::Double(result) => CowVal::owned(CelDouble::from(result)),
        })
    }

    /// Applies CEL's own operator, for strings, lists, times and durations.
    fn of_others<'v>(self, left: &(dyn Val + 'v), right: &(dyn Val + 'v)) -> Result<Box<dyn Val + 'v>, ExecutionError> {
        let result = match self {
            Self::Add => left.as_adder().map(|left| left.add(right)),
            Self::Subtract => left.as_subtractor().map(|left| left.sub(right)),
            Self::Multiply => left.as_multiplier().map(|left| left.mul(right)),
            Self::Divide => left.as_divider().map(|left| left.div(right)),
            Self::Remainder => left.as_modder().map(|left| left.modulo(right)),
        };
        let Some(result) = result else {
            let [left, right] = [left, right].map(|operand| Value::try_from(operand).unwrap_or(Value::Null));
            return Err(ExecutionError::UnsupportedBinaryOperator(self.name(), left, right));
        };
        result.map(CowVal::into_owned)
    }

    fn of_numbers(self, left: Number, right: Number, has_json: bool) -> Result<Number, ExecutionError> {
        let are_doubles = matches!((left, right), (Number::Double(_), Number::Double(_)));
        match self {
            // Only the division of two doubles that don't come from JSON may have a zero divisor: CEL defines the
            // result as infinity.
            Self::Divide if right.double() == 0.0 && (has_json || !are_doubles) => {
                return Err(ExecutionError::DivisionByZero(left.value()));
            }
            Self::Remainder if right.double() == 0.0 => return Err(ExecutionError::RemainderByZero(left.value())),
            _ => {}
        }
        let integers = match self {
            Self::Divide if has_json => None,
            Self::Remainder => left.whole().zip(right.whole()),
            _ => left.integer().zip(right.integer()),
        };
        let inexact = || Number::Double(self.of_doubles(left.double(), right.double()));
        let Some((first, second)) = integers else { return Ok(inexact()) };
        let exact = self.of_integers(first, second);
        let int = exact.and_then(|exact| i64::try_from(exact).ok()).map(Number::Int);
        let uint = exact.and_then(|exact| u64::try_from(exact).ok()).map(Number::UInt);
        let result = match (left, right) {
            // The spelling of a JSON number must not matter: `10000000000` must not overflow where `1e10` doesn't. So
            // the result falls back to a double.
            _ if has_json => int.or(uint).or_else(|| Some(inexact())),
            (Number::Int(_), Number::Int(_)) => int,
            (Number::UInt(_), Number::UInt(_)) => uint,
            _ => int.or(uint),
        };
        result.ok_or_else(|| ExecutionError::Overflow(self.name(), left.value(), right.value()))
    }

    fn of_integers(self, left: i128, right: i128) -> Option<i128> {
        match self {
            Self::Add => left.checked_add(right),
            Self::Subtract => left.checked_sub(right),
            Self::Multiply => left.checked_mul(right),
            Self::Divide => left.checked_div(right),
            Self::Remainder => left.checked_rem(right),
        }
    }

    fn of_doubles(self, left: f64, right: f64) -> f64 {
        match self {
            Self::Add => left + right,
            Self::Subtract => left - right,
            Self::Multiply => left * right,
            Self::Divide => left / right,
            Self::Remainder => left % right,
        }
    }

    /// The operator's name in the errors of the `cel` crate.
    fn name(self) -> &'static str {
        match self {
            Self::Add => "add",
            Self::Subtract => "sub",
            Self::Multiply => "mul",
            Self::Divide => "div",
            Self::Remainder => "rem",
        }
    }
}

impl Number {
    fn of(value: &dyn Val) -> Option<Self> {
        let int = value.downcast_ref::<CelInt>().map(|it| Self::Int(*it.inner()));
        int.or_else(|| value.downcast_ref::<CelDouble>().map(|it| Self::Double(*it.inner())))
            .or_else(|| value.downcast_ref::<CelUInt>().map(|it| Self::UInt(*it.inner())))
    }

    fn integer(self) -> Option<i128> {
        match self {
            Self::Int(value) => Some(value.into()),
            Self::UInt(value) => Some(value.into()),
            Self::Double(_) => None,
        }
    }

    /// Like [`Number::integer`], and also converts a double without a fraction.
    fn whole(self) -> Option<i128> {
        self.integer().or_else(|| whole(self.double()))
    }

    fn double(self) -> f64 {
        match self {
            Self::Int(value) => value as f64,
            Self::UInt(value) => value as f64,
            Self::Double(value) => value,
        }
    }

    fn value(self) -> Value {
        match self {
            Self::Int(value) => Value::Int(value),
            Self::UInt(value) => Value::UInt(value),
            Self::Double(value) => Value::Float(value),
        }
    }
}

/// Converts a timestamp to UTC. The `cel` crate would otherwise apply the timestamp's own offset in `getHours` and the
/// other accessors.
#[allow(clippy::needless_pass_by_value, reason = "the evaluator sets the signature")]
fn in_utc<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>, ExecutionError> {
    let time = arguments.first().and_then(|time| time.as_ref().downcast_ref::<CelTimestamp>());
    let time = time.ok_or_else(ExecutionError::missing_argument_or_target)?;
    Ok(CowVal::owned(CelTimestamp::from(time.inner().to_utc().fixed_offset())))
}

/// Converts seconds since 1970, rounded to microseconds: a double has no more digits for a present-day time.
#[allow(clippy::needless_pass_by_value, reason = "the evaluator sets the signature")]
fn timestamp_of_seconds<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>, ExecutionError> {
    let seconds = arguments.first().and_then(|seconds| Number::of(seconds.as_ref()));
    let micros = seconds.and_then(|seconds| i64::try_from(whole((seconds.double() * 1e6).round())?).ok());
    let time = micros.and_then(DateTime::from_timestamp_micros).filter(|time| (1..=9999).contains(&time.year()));
    let time = time.ok_or_else(|| ExecutionError::function_error(TIMESTAMP, "timestamp out of range"))?;
    Ok(CowVal::owned(CelTimestamp::from(time.fixed_offset())))
}
