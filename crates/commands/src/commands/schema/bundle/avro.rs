//! Bundles Avro. A schema must define each named type once, before any other use. So the first use of a type from
//! another file is replaced by its definition.

use std::collections::BTreeMap;

use serde_json::Value;

use super::files::Files;

const BUILT_IN: [&str; 13] =
    ["null", "boolean", "int", "long", "float", "double", "bytes", "string", "record", "enum", "fixed", "array", "map"];

/// The deepest nesting of types. The cluster's JSON parser reads no deeper definition.
pub(super) const DEPTH_MAX: usize = 128;

struct Bundler<'a> {
    files: &'a mut Files,
    /// The types that the bundle has defined so far, by their full names.
    defined: BTreeMap<String, Value>,
}

/// Returns `root` with the definitions of the types that it takes from other files.
pub(super) fn bundle(root: &Value, files: &mut Files) -> Result<Value, String> {
    let mut bundled = root.clone();
    let mut bundler = Bundler { files, defined: BTreeMap::new() };
    bundler.expand(&mut bundled, "", 0)?;
    Ok(if bundler.files.has_bundled_any() { bundled } else { root.clone() })
}

/// The named types of a file by their full names, including those that are defined inside others.
pub(super) fn declarations(mut file: Value) -> BTreeMap<String, Value> {
    let mut found = BTreeMap::new();
    collect_definitions(&mut file, "", &mut found);
    found
}

fn collect_definitions(schema: &mut Value, namespace: &str, found: &mut BTreeMap<String, Value>) {
    let name = defined_name(schema, namespace);
    if let Some(name) = &name {
        found.insert(name.clone(), standalone(schema, name));
    }
    for inner in inner_types(schema) {
        collect_definitions(inner, name.as_deref().map_or(namespace, namespace_of), found);
    }
}

/// Whether two definitions of a type mean the same.
pub(super) fn agree(one: &Value, other: &Value) -> bool {
    conflict(&declarations(one.clone()), other).is_none()
}

/// The name of a type in `definition` that `known` defines in another way.
fn conflict(known: &BTreeMap<String, Value>, definition: &Value) -> Option<String> {
    let outline = |definition: &Value| {
        let mut outline = definition.clone();
        name_inner_types(&mut outline, definition["namespace"].as_str().unwrap_or_default());
        outline
    };
    let mut declared = declarations(definition.clone()).into_iter();
    declared.find(|(name, own)| known.get(name).is_some_and(|other| outline(other) != outline(own))).map(|it| it.0)
}

/// Replaces the named types inside a type by their full names. Avro's tools define a type where a file first uses it,
/// so one file has a definition where another has only the name.
fn name_inner_types(schema: &mut Value, namespace: &str) {
    for inner in inner_types(schema) {
        let used = inner.as_str().filter(|name| !BUILT_IN.contains(name)).map(|name| full_name(name, namespace));
        match used.or_else(|| defined_name(inner, namespace)) {
            Some(name) => *inner = name.into(),
            None => name_inner_types(inner, namespace),
        }
    }
}

impl Bundler<'_> {
    /// Adds the missing definitions to a type, in the order in which a parser meets them.
    fn expand(&mut self, schema: &mut Value, namespace: &str, depth: usize) -> Result<(), String> {
        if depth > DEPTH_MAX {
            return Err(format!("the definition's types are nested more than {DEPTH_MAX} deep, the limit"));
        }
        if let Some(definition) = self.missing_definition(schema, namespace)? {
            *schema = definition;
        }

        let name = defined_name(schema, namespace);
        if let Some(name) = &name {
            let definition = standalone(schema, name);
            if !self.defined.contains_key(name) {
                self.defined.insert(name.clone(), definition);
            } else if let Some(name) = conflict(&self.defined, &definition) {
                return Err(format!("the type {name} is defined twice, in different ways; keep one"));
            } else {
                // Two files may each contain the same definition. Only the first stays.
                *schema = name.as_str().into();
            }
        }

        for inner in inner_types(schema) {
            self.expand(inner, name.as_deref().map_or(namespace, namespace_of), depth + 1)?;
        }
        Ok(())
    }

    /// If `schema` names a type that isn't defined yet, returns its definition from a file.
    fn missing_definition(&mut self, schema: &Value, namespace: &str) -> Result<Option<Value>, String> {
        let used = schema.get("type").unwrap_or(schema).as_str();
        let Some(used) = used.filter(|name| !BUILT_IN.contains(name)) else { return Ok(None) };
        let candidates = [full_name(used, namespace), used.to_owned()];
        if candidates.iter().any(|name| self.defined.contains_key(name)) {
            return Ok(None);
        }

        for name in &candidates {
            if let Some(found) = self.files.find(name)? {
                self.files.count_file(&found.path)?;
                self.files.count_copy(&found.schema)?;
                return Ok(Some(found.schema));
            }
        }
        self.files.note_missing_name();
        Ok(None)
    }
}

/// The types directly inside a record, an array, a map or a union.
fn inner_types(schema: &mut Value) -> Vec<&mut Value> {
    match schema.get("type").and_then(Value::as_str) {
        Some("record") => {
            let fields = schema.get_mut("fields").and_then(Value::as_array_mut);
            fields.into_iter().flatten().filter_map(|field| field.get_mut("type")).collect()
        }
        Some("array") => schema.get_mut("items").into_iter().collect(),
        Some("map") => schema.get_mut("values").into_iter().collect(),
        _ => schema.as_array_mut().into_iter().flatten().collect(),
    }
}

/// The full name of the type that `schema` defines, if it defines one.
fn defined_name(schema: &Value, namespace: &str) -> Option<String> {
    let is_named = matches!(schema["type"].as_str(), Some("record" | "enum" | "fixed"));
    let name = schema["name"].as_str().filter(|_| is_named)?;
    Some(full_name(name, schema["namespace"].as_str().unwrap_or(namespace)))
}

/// A copy of a definition that states its namespace, so that it doesn't inherit another where it is inserted.
fn standalone(definition: &Value, name: &str) -> Value {
    let mut copy = definition.clone();
    copy["name"] = name.rsplit('.').next().unwrap_or(name).into();
    copy["namespace"] = namespace_of(name).into();
    copy
}

fn full_name(name: &str, namespace: &str) -> String {
    if name.contains('.') || namespace.is_empty() { name.to_owned() } else { format!("{namespace}.{name}") }
}

fn namespace_of(name: &str) -> &str {
    name.rsplit_once('.').map_or("", |(namespace, _)| namespace)
}
