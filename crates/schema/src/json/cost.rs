//! Counts an upper limit of the validator's work: every schema that may apply to a value is taken to apply.

use serde_json::Value;

use super::patterns::BACKTRACKS_MAX;
use super::{Document, Target, applicator, subschemas};
use crate::Steps;

/// A message may take `STEPS_FREE` plus `STEPS_PER_BYTE` per byte, up to `STEPS_MAX`.
const STEPS_FREE: usize = 3_000_000;
const STEPS_PER_BYTE: usize = 100;
const STEPS_MAX: usize = 30_000_000;
/// The most steps for applying every schema of a definition to a single value, which is checked when it is compiled.
const DEFINITION_STEPS_MAX: usize = 1_000_000;
/// The most JSON values that the validator may copy into the errors of one message.
const COPIES_MAX: usize = 500_000;
/// The most schemas that are applied inside each other. The validator is recursive.
const DEPTH_MAX: usize = 200;
/// Bytes of text that count as one step.
const STEP_BYTES: usize = 16;
/// Comparisons of numbers or short strings that count as one step.
const STEP_COMPARISONS: usize = 4;
/// The number of backtracks that cost as much as one search of an automaton.
const BACKTRACKS_PER_SEARCH: usize = 4;

struct StepCounter<'a> {
    document: &'a Document,
    steps: Steps,
    /// Counts the JSON values that the validator would copy into errors. It is set only while the cost of explaining a
    /// mismatch is computed.
    copies: Option<Steps>,
}

#[derive(Clone, Copy)]
struct Place {
    depth: usize,
    /// How many times the validator may apply the schema at this place to the same value.
    repeats: usize,
    /// Whether this is under `anyOf` or `oneOf`, whose error keeps all errors of all branches, each with its value.
    is_in_branch: bool,
}

const TOP: Place = Place { depth: 0, repeats: 1, is_in_branch: false };

/// Refuses a definition whose references form a loop, or apply too many schemas to one value, whatever the message is.
pub(super) fn check_definition(document: &Document, schemas: &[&Value]) -> Result<(), String> {
    let mut count = StepCounter { document, steps: Steps::up_to(DEFINITION_STEPS_MAX), copies: None };
    schemas.iter().try_for_each(|schema| count.apply(schema, &Value::Null, TOP))
}

pub(super) fn check_validation(document: &Document, value: &Value, bytes: usize) -> Result<(), String> {
    StepCounter { document, steps: steps_for(bytes), copies: None }.apply(&document.root, value, TOP)
}

pub(super) fn check_explanation(document: &Document, value: &Value, bytes: usize) -> Result<(), String> {
    StepCounter { document, steps: steps_for(bytes), copies: Some(Steps::up_to(COPIES_MAX)) }.apply(
        &document.root,
        value,
        TOP,
    )
}

fn steps_for(bytes: usize) -> Steps {
    Steps::up_to(STEPS_MAX.min(STEPS_FREE + STEPS_PER_BYTE * bytes))
}

impl StepCounter<'_> {
    /// Counts the work of applying a schema to a value.
    fn apply(&mut self, schema: &Value, value: &Value, mut place: Place) -> Result<(), String> {
        place.depth += 1;
        if place.depth > DEPTH_MAX {
            return Err(format!("more than {DEPTH_MAX} schemas apply inside each other, or a $ref leads to itself"));
        }
        let Some(keywords) = schema.as_object() else { return self.assertion(size(schema), schema, value, place) };
        // The validator evaluates the other keywords of a schema again for `unevaluatedProperties` and
        // `unevaluatedItems`.
        if keywords.contains_key("unevaluatedProperties") || keywords.contains_key("unevaluatedItems") {
            place.repeats = place.repeats.saturating_mul(3);
        }
        self.steps.take(place.repeats.saturating_mul(1 + keywords.len()))?;

        for (keyword, argument) in keywords {
            match keyword.as_str() {
                "$ref" => {
                    self.steps.take(size(argument))?;
                    self.apply(self.document.resolve(argument)?, value, place)?;
                }
                "title" | "description" | "default" | "examples" | "$comment" | "$defs" | "definitions" => {}
                keyword => self.apply_keyword(schema, keyword, argument, value, place)?,
            }
        }
        Ok(())
    }

    /// Counts the work of one keyword of `schema` for a value, including that of the schemas in its `argument`.
    fn apply_keyword(
        &mut self,
        schema: &Value,
        keyword: &str,
        argument: &Value,
        value: &Value,
        place: Place,
    ) -> Result<(), String> {
        let steps = self.keyword_steps(keyword, argument, value);
        let Some((target, by_name)) = applicator(keyword) else {
            return self.assertion(steps, argument, value, place);
        };
        self.assertion(steps, if keyword == "not" { argument } else { &Value::Null }, value, place)?;

        let is_in_branch = place.is_in_branch || keyword == "anyOf" || keyword == "oneOf";
        // Validation applies only the branches that match a union's tag, but an explanation visits all branches.
        if self.copies.is_none()
            && let Some(branches) = self.document.tags.candidates(self.document, argument, value)
        {
            self.steps.take(argument.as_array().map_or(0, Vec::len).saturating_mul(place.repeats))?;
            return branches.into_iter().try_for_each(|it| self.apply(it, value, Place { is_in_branch, ..place }));
        }

        let mut apply = |schema, value: &Value| self.apply(schema, value, Place { is_in_branch, ..place });
        let mut apply_all = |value: &Value| subschemas(argument, by_name).try_for_each(|it| apply(it, value));
        match (target, value, argument) {
            (Target::Itself, ..) => apply_all(value)?,
            (Target::Property, Value::Object(all), _) => {
                all.iter().try_for_each(|(name, value)| apply(&argument[name], value))?;
            }
            (Target::AnyProperty, Value::Object(all), _) => {
                let applies = |name: &str| by_name || schema["properties"].get(name).is_none();
                all.iter().filter(|(name, _)| applies(name)).try_for_each(|(_, value)| apply_all(value))?;
            }
            (Target::PropertyNames, Value::Object(all), _) => {
                all.keys().try_for_each(|name| apply_all(&name.as_str().into()))?;
            }
            (Target::Items, Value::Array(all), Value::Array(schemas)) => {
                schemas.iter().zip(all).try_for_each(|(schema, value)| apply(schema, value))?;
            }
            (Target::Items, Value::Array(all), _) => all.iter().try_for_each(apply_all)?,
            _ => {}
        }
        if target == Target::AnyProperty {
            self.steps.take(value.as_object().map_or(0, serde_json::Map::len))?;
        }
        Ok(())
    }

    /// The steps of a keyword itself for a value, without those of the schemas in its `argument`.
    fn keyword_steps(&self, keyword: &str, argument: &Value, value: &Value) -> usize {
        let text_bytes = value.as_str().map_or(0, str::len);
        match keyword {
            "pattern" => self.search_steps(argument.as_str().unwrap_or_default(), text_bytes),
            "patternProperties" => {
                let names = value.as_object().into_iter().flatten().map(|(name, _)| name.len()).sum();
                argument.as_object().into_iter().flatten().map(|(it, _)| 1 + self.search_steps(it, names)).sum()
            }
            "uniqueItems" => size(value).saturating_mul(1 + large_integers(value) / STEP_COMPARISONS),
            "enum" if !value.is_array() && !value.is_object() => {
                argument.as_array().map_or(0, Vec::len) * size(value) / STEP_COMPARISONS
            }
            "enum" | "const" | "required" | "dependentRequired" => size(argument),
            "properties" => argument.as_object().map_or(0, |all| all.len() / 4),
            _ => text_bytes / STEP_BYTES,
        }
    }

    /// Counts the `steps` of a keyword that can fail. Inside a union's branch, also counts the copies of `value` in its
    /// errors: in the worst case one for each part of the keyword's `argument`.
    fn assertion(&mut self, steps: usize, argument: &Value, value: &Value, place: Place) -> Result<(), String> {
        if let Some(copies) = self.copies.as_mut().filter(|_| place.is_in_branch) {
            copies.take(size(argument).saturating_mul(size(value)))?;
        }
        self.steps.take(steps.saturating_mul(place.repeats))
    }

    fn search_steps(&self, pattern: &str, text_bytes: usize) -> usize {
        let known = self.document.patterns.get(pattern).copied().unwrap_or_default();
        let backtracks = known.may_backtrack && self.document.has_lookaround;
        let searches = if backtracks { (BACKTRACKS_MAX + text_bytes) / BACKTRACKS_PER_SEARCH } else { 1 };
        (known.states.saturating_mul(text_bytes).saturating_mul(searches) / STEP_BYTES).min(STEPS_MAX)
            + pattern.len() / STEP_BYTES
    }
}

/// The steps for visiting a whole value.
pub(super) fn size(value: &Value) -> usize {
    1 + match value {
        Value::String(text) => text.len() / STEP_BYTES,
        Value::Array(all) => all.iter().map(size).sum(),
        Value::Object(all) => all.iter().map(|(name, value)| name.len() / STEP_BYTES + size(value)).sum(),
        _ => 0,
    }
}

/// Counts the integers that a float can't tell apart. The validator gives them equal hashes, and compares all pairs.
fn large_integers(value: &Value) -> usize {
    match value {
        Value::Array(all) => all.iter().map(large_integers).sum(),
        Value::Object(all) => all.values().map(large_integers).sum(),
        _ => value
            .as_i64()
            .map(i64::unsigned_abs)
            .or(value.as_u64())
            .is_some_and(|it| it >> f64::MANTISSA_DIGITS > 0)
            .into(),
    }
}
