//! Finds the parts of the JSON data that an expression reads, so that no values are built for the others.

use std::collections::BTreeMap;

use cel::common::ast::{Expr, LiteralValue, operators};
use cel::parser::Expression;

use super::check::children;
use super::loops::predicate_of;
use super::message::JSON;

/// The parts of a JSON value that are read.
#[derive(Clone, Debug)]
pub(crate) enum Fields {
    Whole,
    /// Only these fields of an object. A value of another type is read whole.
    Named(BTreeMap<String, Fields>),
}

impl Default for Fields {
    fn default() -> Self {
        Self::Named(BTreeMap::new())
    }
}

impl Fields {
    /// Analyses a checked expression that still has its loops. Where a path such as `json.order["total"]` ends, the
    /// value is read whole, whatever the expression does with it.
    pub(crate) fn of(node: &Expression) -> Self {
        if let Some(path) = path_of(node) {
            return path.into_iter().rfold(Self::Whole, |inner, name| Self::Named([(name.to_owned(), inner)].into()));
        }
        let mut parts = children(&node.expr);
        if let Expr::Comprehension(expansion) = &node.expr {
            parts.push(&expansion.iter_range);
            parts.extend(predicate_of(expansion).map(|(predicate, _)| predicate));
        }
        parts.into_iter().map(Self::of).fold(Self::default(), Self::union)
    }

    pub(crate) fn union(self, other: Self) -> Self {
        let Self::Named(mut fields) = self else { return Self::Whole };
        let Self::Named(others) = other else { return Self::Whole };
        for (name, other) in others {
            let field = fields.entry(name).or_default();
            *field = std::mem::take(field).union(other);
        }
        Self::Named(fields)
    }

    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Self::Named(fields) if fields.is_empty())
    }

    /// The parts of an object's field that are read; `None` if the field isn't.
    pub(crate) fn get(&self, name: &str) -> Option<&Self> {
        match self {
            Self::Whole => Some(self),
            Self::Named(fields) => fields.get(name),
        }
    }
}

/// The names that lead from `json` to this node; `None` if the node is anything but `json` with constant field names.
fn path_of(node: &Expression) -> Option<Vec<&str>> {
    fn extended<'a>(parent: &'a Expression, name: &'a str) -> Option<Vec<&'a str>> {
        let mut path = path_of(parent)?;
        path.push(name);
        Some(path)
    }
    match &node.expr {
        Expr::Ident(name) if name == JSON => Some(Vec::new()),
        Expr::Select(select) => extended(&select.operand, &select.field),
        Expr::Call(call) if call.func_name == operators::INDEX => match call.args.as_slice() {
            [parent, Expression { expr: Expr::Literal(LiteralValue::String(name)), .. }] => {
                extended(parent, name.inner())
            }
            _ => None,
        },
        _ => None,
    }
}
