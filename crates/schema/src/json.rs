//! JSON Schema. The `jsonschema` crate validates messages, but has no limit on its work. So `cost` first computes an
//! upper limit for that work, and refuses a message for which it is too high.

mod comparison;
mod cost;
mod dialects;
mod looser;
mod patterns;
#[cfg(test)]
mod tests;
mod unions;

use std::collections::{BTreeMap, BTreeSet};

use jsonschema::error::ValidationErrorKind as ErrorKind;
use jsonschema::{PatternOptions, ReferencingError, ValidationError};
use serde_json::Value;

pub(super) use self::comparison::compare;
use self::patterns::{BACKTRACKS_MAX, Pattern};
use self::unions::Tags;
use crate::in_field;

/// The most memory of one compiled pattern, and of all patterns of a definition.
const PATTERN_BYTES_MAX: usize = 1 << 20;
const ALL_PATTERNS_BYTES_MAX: usize = 16 << 20;

pub(super) struct Schema {
    document: Document,
    validator: jsonschema::Validator,
}

/// A definition whose references all point into itself.
struct Document {
    root: Value,
    patterns: BTreeMap<String, Pattern>,
    /// Whether any pattern has lookaround, so that all are compiled by an engine that can backtrack.
    has_lookaround: bool,
    tags: Tags,
}

/// The values to which the schemas under a keyword apply.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Target {
    Itself,
    Property,
    AnyProperty,
    PropertyNames,
    Items,
    /// The schemas apply to no value by themselves, but only through a `$ref`, as those under `$defs` do.
    Nothing,
}

/// The target of a keyword that holds schemas, and whether it holds them by name.
fn applicator(keyword: &str) -> Option<(Target, bool)> {
    Some(match keyword {
        "allOf" | "anyOf" | "oneOf" | "not" | "if" | "then" | "else" => (Target::Itself, false),
        "dependencies" | "dependentSchemas" => (Target::Itself, true),
        "properties" => (Target::Property, true),
        "patternProperties" => (Target::AnyProperty, true),
        "additionalProperties" | "unevaluatedProperties" => (Target::AnyProperty, false),
        "propertyNames" => (Target::PropertyNames, false),
        "items" | "prefixItems" | "additionalItems" | "unevaluatedItems" | "contains" => (Target::Items, false),
        "$defs" | "definitions" => (Target::Nothing, true),
        _ => return None,
    })
}

/// The schemas in a keyword's value.
fn subschemas(value: &Value, by_name: bool) -> impl Iterator<Item = &Value> {
    let named = value.as_object().filter(|_| by_name).into_iter().flat_map(|all| all.values());
    let listed = match value {
        _ if by_name => &[],
        Value::Array(all) => &all[..],
        one => std::slice::from_ref(one),
    };
    named.chain(listed)
}

impl Schema {
    pub(super) fn compile(definition: &str, ignores_idn_formats: bool) -> Result<Self, String> {
        let mut root = crate::parse_definition(definition)?;
        dialects::replace_extension(&mut root);
        let document = Document::new(root)?;

        // A pattern with lookaround is compiled in parts, each of which gets the limit.
        let parts = document.patterns.iter().map(|(text, it)| 1 + usize::from(it.has_lookaround) * text.len() / 16);
        let bytes = PATTERN_BYTES_MAX.min(ALL_PATTERNS_BYTES_MAX / parts.sum::<usize>().max(1));
        let options = if document.has_lookaround {
            document.patterns.keys().try_for_each(|text| patterns::check_for_backtracking(text))?;
            let engine = PatternOptions::fancy_regex().backtrack_limit(BACKTRACKS_MAX);
            jsonschema::options().with_pattern_options(engine.size_limit(bytes).dfa_size_limit(bytes))
        } else {
            jsonschema::options().with_pattern_options(PatternOptions::regex().size_limit(bytes).dfa_size_limit(bytes))
        };
        let mut options = options
            .offline()
            // The checks of `regex` and of embedded JSON are off: they would compile or parse a string of each message.
            .with_format("regex", |_| true)
            .without_content_media_type_support("application/json");
        if ignores_idn_formats {
            options = options.with_format("idn-email", |_| true).with_format("idn-hostname", |_| true);
        }

        let validator = options.build(&document.root).map_err(|error| {
            if let ErrorKind::Referencing(ReferencingError::UnknownSpecification { specification }) = error.kind() {
                return dialects::unknown(specification);
            }
            let why = located(error.instance_path().as_str(), &error.to_string());
            if why.contains("regex") {
                return format!(
                    "{why}; a pattern has no backreference, escapes a literal `-` in a class, and \
                     compiles to {bytes} bytes at most"
                );
            }
            why
        })?;
        Ok(Self { document, validator })
    }

    pub(super) fn has_lookaround(&self) -> bool {
        self.document.has_lookaround
    }

    pub(super) fn pattern_bytes(&self) -> usize {
        const BYTES_PER_STATE: usize = 1 << 10;
        let bytes =
            self.document.patterns.values().map(|it| it.states.saturating_mul(BYTES_PER_STATE).min(PATTERN_BYTES_MAX));
        bytes.sum::<usize>().min(ALL_PATTERNS_BYTES_MAX)
    }

    pub(super) fn check(&self, data: &[u8]) -> Result<(), String> {
        let value = serde_json::from_slice(data).map_err(|error| format!("it isn't JSON: {error}"))?;
        if members(&value) != written_members(data) {
            return Err("an object has the same name twice, so readers may see different values".to_owned());
        }
        cost::check_validation(&self.document, &value, data.len())?;
        if self.validator.is_valid(&value) {
            return Ok(());
        }
        cost::check_explanation(&self.document, &value, data.len())
            .map_err(|_| "it doesn't match, and has too many values under anyOf or oneOf to name the field")?;
        let explained = self.validator.validate(&value);
        explained.map_err(|error| {
            let cause = cause(&error);
            located(cause.instance_path().as_str(), &cause.masked().to_string())
        })
    }

    /// An error if the definition has no constraint but has unknown keywords, which are ignored. Such a file is
    /// probably not a schema at all.
    pub(super) fn violation(&self) -> Option<String> {
        let root = &self.document.root;
        let is_unknown = |name: &&String| !name.starts_with('$') && *name != "title" && *name != "description";
        let name = root.as_object()?.keys().find(is_unknown).filter(|_| comparison::allows_everything(root))?;
        Some(format!(
            "it has {name:?} but no constraint, so it would accept everything; of a registry's export, give only the \
             text of `schema`"
        ))
    }
}

/// The most helpful cause of an error. For `anyOf` and `oneOf`, that is the first error in the branch that the value
/// was probably meant for: one whose type and constants the value matches.
fn cause<'a>(error: &'a ValidationError<'a>) -> &'a ValidationError<'a> {
    let (ErrorKind::AnyOf { context } | ErrorKind::OneOfNotValid { context }) = error.kind() else { return error };
    let depth = |error: &ValidationError<'_>| error.instance_path().as_str().matches('/').count();
    let excludes = |inner: &ValidationError<'_>| match inner.kind() {
        ErrorKind::Type { .. } => depth(inner) == depth(error),
        ErrorKind::Constant { .. } => depth(inner) <= depth(error) + 1,
        _ => false,
    };
    let meant = context.iter().filter(|branch| !branch.iter().any(excludes)).min_by_key(|branch| branch.len());
    meant.and_then(|branch| branch.first()).map_or(error, |inner| cause(inner))
}

/// The number of members in all objects of a value.
fn members(value: &Value) -> usize {
    match value {
        Value::Array(all) => all.iter().map(members).sum(),
        Value::Object(all) => all.len() + all.values().map(members).sum::<usize>(),
        _ => 0,
    }
}

/// The number of object members that a valid JSON text spells out, including repeated names, which [`members`] doesn't
/// see after parsing. Each member has exactly one colon outside of strings.
fn written_members(text: &[u8]) -> usize {
    let mut bytes = text.iter();
    let mut is_in_string = false;
    let mut count = 0;
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_in_string = !is_in_string,
            b':' if !is_in_string => count += 1,
            _ => {}
        }
    }
    count
}

fn located(pointer: &str, why: &str) -> String {
    if pointer.is_empty() { why.to_owned() } else { in_field(pointer, why) }
}

impl Document {
    /// Visits each schema of a definition, and collects its patterns and the tags of its unions. Refuses dynamic and
    /// external references, because `cost` couldn't know their targets.
    fn new(root: Value) -> Result<Self, String> {
        let document = Self { root, patterns: BTreeMap::new(), has_lookaround: false, tags: Tags::default() };
        let mut pending = vec![&document.root];
        let mut seen = BTreeSet::new();
        let mut all = Vec::new();
        let mut patterns = BTreeSet::new();
        while let Some(schema) = pending.pop() {
            let Some(keywords) = schema.as_object().filter(|_| seen.insert(std::ptr::from_ref(schema))) else {
                continue;
            };
            all.push(schema);
            for (keyword, value) in keywords {
                match (keyword.as_str(), value) {
                    ("$dynamicRef" | "$recursiveRef", _) => return Err(format!("{keyword} isn't supported; use $ref")),
                    ("$ref", _) => pending.push(document.resolve(value)?),
                    ("pattern", Value::String(pattern)) => _ = patterns.insert(pattern),
                    ("patternProperties", Value::Object(all)) => patterns.extend(all.keys()),
                    _ => {}
                }
                pending.extend(applicator(keyword).into_iter().flat_map(|(_, by_name)| subschemas(value, by_name)));
            }
        }

        let inner_ids = all.iter().skip(1).flat_map(|it| [&it["$id"], &it["id"]]);
        let inner_id = inner_ids.filter_map(Value::as_str).find(|id| !id.starts_with('#'));
        if all.iter().any(|schema| schema.get("$ref").is_some())
            && let Some(id) = inner_id
        {
            return Err(format!(
                "an inner schema has the id {id:?}; together with $ref, only the top one may have one. `quorate \
                 schema put` resolves inner ids, unless their schemas have another $schema"
            ));
        }

        cost::check_definition(&document, &all)?;
        let patterns = BTreeMap::from_iter(patterns.into_iter().map(|it| (it.clone(), Pattern::of(it))));
        let has_lookaround = patterns.values().any(|it| it.has_lookaround);
        let tags = Tags::of(&document, &all);
        Ok(Self { root: document.root, patterns, has_lookaround, tags })
    }

    fn resolve(&self, reference: &Value) -> Result<&Value, String> {
        let pointer = reference.as_str().and_then(|text| text.strip_prefix('#'));
        let pointer = pointer.and_then(|text| percent_encoding::percent_decode_str(text).decode_utf8().ok());
        pointer.and_then(|pointer| self.root.pointer(&pointer)).ok_or_else(|| {
            format!(
                "$ref is {reference}; expected a part of this definition, as in \"#/$defs/item\": nothing is fetched. \
                 If it is another schema, pass the directory of its file to `quorate schema put --import-dir`"
            )
        })
    }
}
