//! Unions whose branches are told apart by one property, the tag. The validator applies only the branches that match an
//! object's tag, so [`cost`](super::cost) needn't count the other branches.
//!
//! The validator chooses the tag itself. This module recognises only the plain cases, in which that choice is certain.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::Document;

/// The validator looks for a tag only in a union with at least this many branches.
const BRANCHES_MIN: usize = 3;
/// The most values of a tag in one branch.
const TAG_VALUES_MAX: usize = 64;
/// The most references that are followed in a row. The validator follows more.
const REFERENCES_MAX: usize = 4;
/// The drafts that have `const`.
const DRAFTS: [&str; 4] = [
    "http://json-schema.org/draft-06/schema",
    "http://json-schema.org/draft-07/schema",
    "https://json-schema.org/draft/2019-09/schema",
    "https://json-schema.org/draft/2020-12/schema",
];

/// The name of each union's tag, by the address of its branches in the document.
#[derive(Default)]
pub(super) struct Tags(BTreeMap<usize, String>);

impl Tags {
    /// Finds the tag of each union that has one. `schemas` are all schemas of the document, with its root first.
    pub(super) fn of(document: &Document, schemas: &[&Value]) -> Self {
        let has = |schemas: &[&Value], keyword: &str| schemas.iter().any(|schema| schema.get(keyword).is_some());
        let is_known = |url: &str| DRAFTS.contains(&url.trim_end_matches('#'));
        let has_one_known_draft = document.root.get("$schema").is_none_or(|url| url.as_str().is_some_and(is_known))
            && !has(schemas.get(1..).unwrap_or_default(), "$schema");
        // No tag is trusted in a document with these two keywords, because they make the validator apply all branches
        // again.
        if !has_one_known_draft || has(schemas, "unevaluatedProperties") || has(schemas, "unevaluatedItems") {
            return Self::default();
        }
        let unions = schemas.iter().flat_map(|it| [&it["anyOf"], &it["oneOf"]]).filter_map(Value::as_array);
        Self(unions.filter_map(|branches| Some((branches.as_ptr().addr(), tag(document, branches)?))).collect())
    }

    /// The branches of a union that the validator applies to a value. `None` if it may apply all.
    pub(super) fn candidates<'a>(
        &self,
        document: &Document,
        union: &'a Value,
        value: &Value,
    ) -> Option<Vec<&'a Value>> {
        let branches = union.as_array()?;
        let name = self.0.get(&branches.as_ptr().addr())?;
        let tag = value.as_object()?.get(name).unwrap_or(&Value::Null);
        let has_tag = |branch: &&Value| {
            let values = referenced(document, branch).and_then(|branch| tag_values(&branch["properties"][name]));
            values.is_none_or(|values| values.contains(tag))
        };
        Some(branches.iter().filter(has_tag).collect())
    }
}

/// The tag of a union: the property that all its object branches require and restrict to fixed strings. `None` unless
/// the validator is certain to choose that property.
fn tag(document: &Document, branches: &[Value]) -> Option<String> {
    let plain = |branch| referenced(document, branch).filter(|it| it.is_object() && it.get("allOf").is_none());
    let mut objects: Vec<&Value> = branches.iter().map(plain).collect::<Option<_>>()?;
    objects.retain(|it| it["type"].as_str().is_none_or(|name| name == "object"));
    if branches.len() < BRANCHES_MIN || objects.len() < 2 || objects.iter().any(|it| it["type"].is_array()) {
        return None;
    }
    let required = objects
        .iter()
        .map(|it| BTreeSet::from_iter(it["required"].as_array().into_iter().flatten().filter_map(Value::as_str)));
    let common = required.reduce(|all, one| &all & &one)?;
    // Of the properties that all branches require, the validator takes the first that two branches restrict with
    // `const` or `enum`.
    let may_be_fixed = |schema: &Value| {
        referenced(document, schema).is_none_or(|it| it.get("const").is_some() || it.get("enum").is_some())
    };
    let name = common
        .into_iter()
        .find(|name| objects.iter().filter(|it| may_be_fixed(&it["properties"][*name])).count() >= 2)?;
    objects.iter().all(|it| tag_values(&it["properties"][name]).is_some()).then(|| name.to_owned())
}

/// Follows schemas that are only a reference. `None` if `$ref` has other keywords beside it, or the chain is long.
fn referenced<'a>(document: &'a Document, mut schema: &'a Value) -> Option<&'a Value> {
    for _ in 0..=REFERENCES_MAX {
        let Some(reference) = schema.get("$ref") else { return Some(schema) };
        if !schema.as_object()?.keys().all(|it| matches!(it.as_str(), "$ref" | "title" | "description")) {
            return None;
        }
        schema = document.resolve(reference).ok()?;
    }
    None
}

/// The strings to which a property's schema restricts it with `const` or `enum`.
fn tag_values(schema: &Value) -> Option<&[Value]> {
    let values = match schema.get("const") {
        Some(value) => std::slice::from_ref(value),
        None => schema.get("enum")?.as_array()?,
    };
    let is_plain = schema.get("$ref").is_none() && (1..=TAG_VALUES_MAX).contains(&values.len());
    (is_plain && values.iter().all(Value::is_string)).then_some(values)
}
