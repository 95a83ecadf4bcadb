//! [`InnerIds`]: the schemas inside a JSON Schema file that have an id or an anchor. Nodes resolve only JSON pointers,
//! so the bundler translates both to pointers.

use std::collections::BTreeMap;

use serde_json::Value;
use url::Url;

/// The keywords whose value is a schema or a list of schemas. A `$ref` under any other, such as `const`, is plain data.
const WITH_SCHEMAS: [&str; 15] = [
    "additionalItems",
    "additionalProperties",
    "allOf",
    "anyOf",
    "contains",
    "else",
    "if",
    "items",
    "not",
    "oneOf",
    "prefixItems",
    "propertyNames",
    "then",
    "unevaluatedItems",
    "unevaluatedProperties",
];

/// The keywords whose value has schemas by name.
const WITH_NAMED_SCHEMAS: [&str; 6] =
    ["$defs", "definitions", "dependencies", "dependentSchemas", "patternProperties", "properties"];

/// The draft of a definition without `$schema`, in the form that [`draft_of`] returns.
pub(super) const DEFAULT_DRAFT: &str = "json-schema.org/draft/2020-12/schema";

/// The pointers to the named schemas of one file.
#[derive(Default)]
pub(super) struct InnerIds {
    pub(super) by_id: BTreeMap<String, String>,
    /// The key is the pointer to the nearest enclosing schema that has an id, and the anchor's name.
    pub(super) by_anchor: BTreeMap<(String, String), String>,
}

/// The nearest enclosing schema that has an id, or else the whole file.
#[derive(Clone)]
struct IdScope {
    id: Option<String>,
    pointer: String,
}

impl InnerIds {
    /// Removes the inner ids from a file. A reference below one is relative to it, so that reference is made absolute,
    /// unless `is_file` says that it is a path.
    pub(super) fn take(file: &mut Value, draft: &str, is_file: &dyn Fn(&str) -> bool) -> Self {
        let mut ids = Self::default();
        let scope = IdScope { id: id_of(file), pointer: String::new() };
        ids.visit(file, "", &scope, draft, is_file);
        ids
    }

    fn visit(
        &mut self,
        schema: &mut Value,
        pointer: &str,
        outer: &IdScope,
        draft: &str,
        is_file: &dyn Fn(&str) -> bool,
    ) {
        // A bundle has one draft. A schema of another keeps its id, for which the cluster refuses it.
        if !pointer.is_empty() && draft_of(schema).is_some_and(|own| own != draft) {
            return;
        }
        let scope = self.declare(schema, pointer, outer, draft);

        if let Some(keywords) = schema.as_object_mut().filter(|_| !pointer.is_empty()) {
            let is_inner_id = |value: &Value| value.as_str().is_some_and(|id| !id.starts_with('#'));
            keywords.retain(|keyword, value| !(matches!(keyword.as_str(), "$id" | "id") && is_inner_id(value)));
        }
        if let Some(Value::String(reference)) = schema.get_mut("$ref").filter(|_| !scope.pointer.is_empty()) {
            let (address, fragment) = split(reference);
            if address.is_empty() || !is_file(address) {
                *reference = format!("{}#{fragment}", resolved(scope.id.as_deref(), address));
            }
        }

        for (path, inner) in parts(schema) {
            self.visit(inner, &format!("{pointer}{path}"), &scope, draft, is_file);
        }
    }

    /// Records the id and the anchors of a schema, and returns the scope of its references.
    fn declare(&mut self, schema: &Value, pointer: &str, outer: &IdScope, draft: &str) -> IdScope {
        // The drafts before 2019-09 ignore all keywords beside `$ref`.
        let is_ignored = !draft.starts_with("json-schema.org/draft/") && schema.get("$ref").is_some();
        let has_dollar = draft.starts_with("json-schema.org/") && !draft.contains("draft-04");
        let id = schema[if has_dollar { "$id" } else { "id" }].as_str().filter(|_| !is_ignored);
        let (address, fragment) = split(id.unwrap_or_default());

        let mut scope = outer.clone();
        if !address.is_empty() && !pointer.is_empty() {
            let id = resolved(outer.id.as_deref(), address);
            self.by_id.insert(id.clone(), pointer.to_owned());
            scope = IdScope { id: Some(id), pointer: pointer.to_owned() };
        }
        let anchors = [Some(fragment), schema["$anchor"].as_str(), schema["$dynamicAnchor"].as_str()];
        for anchor in anchors.into_iter().flatten().filter(|anchor| !anchor.is_empty()) {
            self.by_anchor.insert((scope.pointer.clone(), anchor.to_owned()), pointer.to_owned());
        }
        scope
    }
}

/// The `$ref` of a schema and the schemas directly inside it, each with its pointer from there.
pub(super) fn parts(schema: &mut Value) -> Vec<(String, &mut Value)> {
    let mut found = Vec::new();
    for (keyword, value) in schema.as_object_mut().into_iter().flatten() {
        let path = |name: &str| format!("/{keyword}/{}", name.replace('~', "~0").replace('/', "~1"));
        if keyword == "$ref" && value.is_string() {
            found.push(("/$ref".to_owned(), value));
        } else if WITH_NAMED_SCHEMAS.contains(&keyword.as_str()) {
            found.extend(value.as_object_mut().into_iter().flatten().map(|(name, inner)| (path(name), inner)));
        } else if WITH_SCHEMAS.contains(&keyword.as_str()) {
            match value {
                Value::Array(listed) => {
                    found.extend(listed.iter_mut().enumerate().map(|(nth, inner)| (path(&nth.to_string()), inner)));
                }
                inner => found.push((format!("/{keyword}"), inner)),
            }
        }
    }
    found
}

/// Splits a reference or an id into the parts before and after its `#`.
pub(super) fn split(reference: &str) -> (&str, &str) {
    reference.split_once('#').unwrap_or((reference, ""))
}

/// The id that an address names, in a schema whose id is `base`.
pub(super) fn resolved(base: Option<&str>, address: &str) -> String {
    if address.is_empty() {
        return base.unwrap_or_default().to_owned();
    }
    let base = base.and_then(|base| Url::parse(base).ok());
    Url::options().base_url(base.as_ref()).parse(address).map_or_else(|_| address.to_owned(), String::from)
}

/// The id of a file. Draft 4 has it in `id`.
pub(super) fn id_of(file: &Value) -> Option<String> {
    let id = file["$id"].as_str().or(file["id"].as_str())?;
    Some(resolved(None, id.trim_end_matches('#')))
}

/// A file's `$schema`, without the scheme and the final `#`, which people write in several ways.
pub(super) fn draft_of(file: &Value) -> Option<&str> {
    let uri = file["$schema"].as_str()?.trim_end_matches('#');
    Some(uri.split_once("://").map_or(uri, |(_, rest)| rest))
}
