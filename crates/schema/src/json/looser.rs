//! Recognises the common ways in which a reader's schema accepts every value that a writer's schema does. When in
//! doubt, it answers that the reader doesn't.

use std::collections::BTreeSet;

use serde_json::Value;

use super::Document;
use super::comparison::{allows_everything, constraints, items};
use super::cost::size;
use crate::Steps;

/// Whether the writer's schema allows no value at all, or the reader's schema allows every value.
pub(super) fn is_trivial(writer: &Value, reader: &Value) -> bool {
    *writer == false || (!reader.is_array() && allows_everything(reader))
}

/// Whether the reader's assertion `keyword` passes all values of the writer.
pub(super) fn allows(keyword: &str, writer: &Value, reader: &Value) -> bool {
    let Some(read) = reader.get(keyword) else {
        // A reader that lacks a keyword is looser, with two exceptions: old drafts ignore the keywords beside `$ref`,
        // and a missing `minContains` means 1.
        return !matches!(keyword, "$ref" | "minContains");
    };
    let written = &writer[keyword];
    let limits = written.as_f64().zip(read.as_f64());
    match keyword {
        "type" => {
            let read = items(read);
            let is_read = |name: &String| read.contains(name) || (name == "\"integer\"" && read.contains("\"number\""));
            !written.is_null() && items(written).iter().all(is_read)
        }
        "enum" | "const" => values(writer).zip(values(reader)).is_some_and(|(written, read)| written.is_subset(&read)),
        "required" => items(read).is_subset(&items(written)),
        "maximum" | "exclusiveMaximum" | "maxLength" | "maxItems" | "maxProperties" => {
            limits.is_some_and(|(written, read)| read > written)
        }
        "minimum" | "exclusiveMinimum" | "minLength" | "minItems" | "minProperties" => {
            limits.is_some_and(|(written, read)| read < written)
        }
        _ => false,
    }
}

/// The only values that a schema allows, if it lists them by one keyword.
fn values(schema: &Value) -> Option<BTreeSet<String>> {
    match (schema.get("const"), schema.get("enum")) {
        (Some(only), None) => Some([only.to_string()].into()),
        (None, Some(all)) => Some(items(all)),
        _ => None,
    }
}

/// For a schema whose only constraint is an `anyOf` of null and one other branch, returns that other branch.
pub(super) fn besides_null(schema: &Value) -> Option<&Value> {
    let branches = schema["anyOf"].as_array().filter(|_| constraints(schema).eq(["anyOf"]))?;
    match &branches[..] {
        [other, null] | [null, other] if null["type"] == "null" => Some(other),
        _ => None,
    }
}

/// Whether the branches of a `oneOf` are objects that a required property tells apart. No value then matches two.
pub(super) fn has_tag(document: &Document, branches: &Value, steps: &mut Steps) -> Result<bool, String> {
    let resolved = |branch| match Value::get(branch, "$ref") {
        Some(reference) => document.resolve(reference),
        None => Ok(branch),
    };
    let branches: Vec<&Value> = branches.as_array().into_iter().flatten().map(resolved).collect::<Result<_, _>>()?;
    let candidates = branches.first().and_then(|first| first["required"].as_array()).into_iter().flatten();
    for tag in candidates.filter_map(Value::as_str) {
        steps.take(branches.iter().map(|it| size(&it["required"]) + size(&it["properties"][tag])).sum())?;
        let mut seen = BTreeSet::new();
        let mut is_distinct = |branch: &Value| {
            let is_required = branch["required"].as_array().is_some_and(|all| all.iter().any(|name| name == tag));
            let own = values(&branch["properties"][tag]).filter(|_| is_required && branch["type"] == "object");
            own.is_some_and(|own| own.into_iter().all(|value| seen.insert(value)))
        };
        if branches.iter().all(|branch| is_distinct(branch)) {
            return Ok(true);
        }
    }
    Ok(false)
}
