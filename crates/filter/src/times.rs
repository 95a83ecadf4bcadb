//! The parts of a time in a zone, such as `getHours("Europe/Berlin")`.
//!
//! The `cel` crate would look the zone up in an outdated database of its own. So [`rewrite`] first converts the time
//! with the schedules' database, and then calls the accessor without a zone.

use cel::common::ast::{CallExpr, Expr, LiteralValue};
use cel::common::types::{CelString, CelTimestamp, DYN_TYPE};
use cel::common::value::{CowVal, Val};
use cel::parser::Expression;
use cel::{DeclarationError, Env, ExecutionError};
use chrono::FixedOffset;
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};

use super::check::children_mut;
use super::zones::time_zone;

const IN_ZONE: &str = "@zone";

/// Adds the function that a rewritten expression calls.
pub(crate) fn declare(env: &mut Env) -> Result<(), DeclarationError> {
    env.add_overload(IN_ZONE, IN_ZONE, vec![DYN_TYPE, DYN_TYPE], in_zone)
}

/// Replaces each `TIME.getPART(ZONE)` by `@zone(TIME, ZONE).getPART()`.
pub(crate) fn rewrite(node: &mut Expression) {
    children_mut(&mut node.expr).into_iter().for_each(rewrite);
    if let Expr::Call(call) = &mut node.expr
        && zone_argument(call).is_some()
        && let Some(time) = call.target.take()
    {
        let args = vec![*time, call.args.remove(0)];
        let expr = Expr::Call(CallExpr { func_name: IN_ZONE.to_owned(), target: None, args });
        call.target = Some(Box::new(Expression { id: node.id, expr }));
    }
}

/// The zone that this node names in a constant, if there is no such zone.
pub(crate) fn unknown_zone(expr: &Expr) -> Option<&str> {
    let Expr::Call(call) = expr else { return None };
    let Expr::Literal(LiteralValue::String(name)) = &zone_argument(call)?.expr else { return None };
    parse_zone(name.inner()).is_none().then_some(name.inner())
}

/// All functions whose names begin with `get` are accessors of times.
fn zone_argument(call: &CallExpr) -> Option<&Expression> {
    call.args.first().filter(|_| call.func_name.starts_with("get") && call.args.len() == 1)
}

/// Reads a zone as CEL defines it: a name, an offset such as `-03:30`, or the empty text for UTC.
fn parse_zone(text: &str) -> Option<TimeZone> {
    let Some((hours, minutes)) = text.split_once(':') else {
        return if text.is_empty() { Some(TimeZone::UTC) } else { time_zone(text) };
    };
    let sign = if hours.starts_with('-') { -1 } else { 1 };
    let hours = hours.parse::<i32>().ok().filter(|hours| (-23..=23).contains(hours))?;
    let minutes = minutes.parse::<i32>().ok().filter(|minutes| (0..=59).contains(minutes))?;
    Offset::from_seconds(hours * 3_600 + sign * minutes * 60).ok().map(TimeZone::fixed)
}

#[allow(clippy::needless_pass_by_value, reason = "the evaluator sets the signature")]
fn in_zone<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>, ExecutionError> {
    let [time, name] = arguments.as_slice() else {
        return Err(ExecutionError::invalid_argument_count(2, arguments.len()));
    };
    let time = time.as_ref();
    let name = name.as_ref();
    let time = time.downcast_ref::<CelTimestamp>().ok_or_else(|| unexpected(time, "timestamp"))?.inner();
    let name = name.downcast_ref::<CelString>().ok_or_else(|| unexpected(name, "string"))?.inner();

    // `publish_time` can lie beyond jiff's last year.
    let instant = Timestamp::from_second(time.timestamp()).unwrap_or(Timestamp::MAX);
    let offset = parse_zone(name).and_then(|zone| FixedOffset::east_opt(zone.to_offset(instant).seconds()));
    let unknown = || ExecutionError::function_error("timezone", format!("unknown time zone {name}"));
    Ok(CowVal::owned(CelTimestamp::from(time.with_timezone(&offset.ok_or_else(unknown)?))))
}

fn unexpected(value: &dyn Val, want: &str) -> ExecutionError {
    ExecutionError::UnexpectedType { got: value.get_type().name().to_owned(), want: want.to_owned() }
}
