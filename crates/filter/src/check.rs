//! Static checks of a parsed expression: its nesting, variables and functions.

use cel::common::ast::{EntryExpr, Expr, LiteralValue, SourceInfo, operators};
use cel::parser::Expression;

use super::error::{FilterError, Position, Problem};
use super::loops::{NESTED_LOOPS_MAX, predicate_of};
use super::message::{ATTRIBUTES, VARIABLES};
use super::pubsub::SOURCE_PREFIX;
use super::times;
use crate::FILTER_NESTING_MAX;

/// The function names that the parser gives to operators.
const OPERATORS: &[&str] = &[
    operators::CONDITIONAL,
    operators::LOGICAL_AND,
    operators::LOGICAL_OR,
    operators::LOGICAL_NOT,
    operators::SUBSTRACT,
    operators::ADD,
    operators::MULTIPLY,
    operators::DIVIDE,
    operators::MODULO,
    operators::EQUALS,
    operators::NOT_EQUALS,
    operators::GREATER_EQUALS,
    operators::LESS_EQUALS,
    operators::GREATER,
    operators::LESS,
    operators::NEGATE,
    operators::INDEX,
    operators::IN,
];

/// The functions that an expression may call. `has`, `exists` and `all` are macros, which the parser expands.
/// `matches` is excluded because the cost of a regular expression doesn't follow from its length.
pub(crate) const FUNCTIONS: &[&str] = &[
    "size",
    "contains",
    "startsWith",
    "endsWith",
    "bool",
    "int",
    "uint",
    "double",
    "string",
    "bytes",
    "timestamp",
    "duration",
    "getFullYear",
    "getMonth",
    "getDate",
    "getDayOfMonth",
    "getDayOfWeek",
    "getDayOfYear",
    "getHours",
    "getMinutes",
    "getSeconds",
    "getMilliseconds",
];

/// The attributes and time zones that an expression names.
pub(crate) struct References {
    pub(crate) attributes: Vec<String>,
    /// The first constant time zone that doesn't exist.
    pub(crate) unknown_zone: Option<String>,
}

/// Checks a whole expression.
pub(crate) fn expression(root: &Expression, source: &SourceInfo) -> Result<References, FilterError> {
    let mut attributes = Vec::new();
    let mut unknown_zone = None;
    // The walk uses its own stack instead of recursion, because the parser doesn't limit the depth of a chain such as
    // `1 + 1 + 1`, which could overflow the thread's stack.
    let mut rest = vec![(root, 1, Vec::new())];
    while let Some((node, depth, in_scope)) = rest.pop() {
        let problem =
            if depth > FILTER_NESTING_MAX { Some(Problem::TooDeep) } else { problem_of(&node.expr, &in_scope) };
        if let Some(problem) = problem {
            return Err(FilterError { position: position(node.id, source), ..problem.into() });
        }
        attributes.extend(attribute_of(&node.expr).map(str::to_owned));
        unknown_zone = unknown_zone.or_else(|| times::unknown_zone(&node.expr).map(str::to_owned));
        if let Expr::Comprehension(expansion) = &node.expr {
            let inner = [in_scope.as_slice(), &[expansion.iter_var.as_str()]].concat();
            rest.extend(predicate_of(expansion).map(|(predicate, _)| (predicate, depth + 1, inner)));
            rest.push((&expansion.iter_range, depth + 1, in_scope.clone()));
        }
        rest.extend(children(&node.expr).into_iter().rev().map(|part| (part, depth + 1, in_scope.clone())));
    }
    Ok(References { attributes, unknown_zone })
}

/// Whether an expression without loops names an attribute that Pub/Sub gives to dead letters.
pub(crate) fn names_pubsub_source(node: &Expression) -> bool {
    let name = match &node.expr {
        Expr::Select(select) => select.field.as_str(),
        Expr::Literal(LiteralValue::String(text)) => text.inner(),
        _ => "",
    };
    name.starts_with(SOURCE_PREFIX) || children(&node.expr).into_iter().any(names_pubsub_source)
}

/// Checks one node. `in_scope` are the variables of the loops around it.
fn problem_of(expr: &Expr, in_scope: &[&str]) -> Option<Problem> {
    match expr {
        Expr::Ident(name) if in_scope.contains(&name.as_str()) => None,
        Expr::Ident(name) if !VARIABLES.contains(&name.as_str()) => Some(Problem::UnknownVariable(name.clone())),
        Expr::Call(call) => {
            let name = call.func_name.as_str();
            let known = OPERATORS.contains(&name) || FUNCTIONS.contains(&name);
            (!known).then(|| Problem::UnknownFunction(name.to_owned()))
        }
        Expr::Comprehension(expansion) if predicate_of(expansion).is_none() => Some(Problem::Loop),
        Expr::Comprehension(_) if in_scope.len() >= NESTED_LOOPS_MAX => Some(Problem::LoopsTooDeep),
        Expr::Comprehension(expansion) => {
            let name = &expansion.iter_var;
            (VARIABLES.contains(&name.as_str()) || name.starts_with('.')).then(|| Problem::LoopVariable(name.clone()))
        }
        Expr::Struct(literal) => Some(Problem::Construction(literal.type_name.clone())),
        Expr::Unspecified => Some(Problem::Unreadable),
        _ => None,
    }
}

/// The direct subexpressions, with a call's receiver first. Empty for a loop, whose parts `loops::extract` compiles
/// separately, and for a struct, which no expression may construct.
pub(crate) fn children(expr: &Expr) -> Vec<&Expression> {
    match expr {
        Expr::Call(call) => call.target.as_deref().into_iter().chain(&call.args).collect(),
        Expr::List(list) => list.elements.iter().collect(),
        Expr::Select(select) => vec![&select.operand],
        Expr::Map(map) => map
            .entries
            .iter()
            .flat_map(|entry| match &entry.expr {
                EntryExpr::MapEntry(entry) => vec![&entry.key, &entry.value],
                EntryExpr::StructField(field) => vec![&field.value],
            })
            .collect(),
        _ => Vec::new(),
    }
}

/// The direct subexpressions as in [`children`], but mutable.
pub(crate) fn children_mut(expr: &mut Expr) -> Vec<&mut Expression> {
    match expr {
        Expr::Call(call) => call.target.as_deref_mut().into_iter().chain(&mut call.args).collect(),
        Expr::List(list) => list.elements.iter_mut().collect(),
        Expr::Select(select) => vec![&mut select.operand],
        Expr::Map(map) => map
            .entries
            .iter_mut()
            .flat_map(|entry| match &mut entry.expr {
                EntryExpr::MapEntry(entry) => vec![&mut entry.key, &mut entry.value],
                EntryExpr::StructField(field) => vec![&mut field.value],
            })
            .collect(),
        _ => Vec::new(),
    }
}

/// The name in `attributes.name` or `attributes["name"]`.
fn attribute_of(expr: &Expr) -> Option<&str> {
    let is_attributes = |of: &Expression| matches!(&of.expr, Expr::Ident(name) if name == ATTRIBUTES);
    match expr {
        Expr::Select(select) if is_attributes(&select.operand) => Some(&select.field),
        Expr::Call(call) if call.func_name == operators::INDEX && is_attributes(call.args.first()?) => {
            match &call.args.get(1)?.expr {
                Expr::Literal(LiteralValue::String(name)) => Some(name.inner()),
                _ => None,
            }
        }
        _ => None,
    }
}

/// The line and column of a subexpression, counted from 1. The parser counts characters from 0.
fn position(id: u64, source: &SourceInfo) -> Option<Position> {
    let (start, _) = source.offset_for(id)?;
    let before: Vec<char> = source.source.chars().take(start as usize).collect();
    let column = before.iter().rev().take_while(|char| **char != '\n').count() + 1;
    Some(Position { line: before.iter().filter(|char| **char == '\n').count() + 1, column })
}
