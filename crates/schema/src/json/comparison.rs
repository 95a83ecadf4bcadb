//! Compares two revisions of a JSON Schema. With a looser constraint, old readers refuse new messages; with a tighter
//! one, new readers refuse old messages. So only annotations may change, and optional properties may come and go where
//! the other revision allows unknown ones. If only one revision must read the other's messages, the reader may also be
//! [looser](super::looser). Publishers are assumed to send only the properties that their revision declares.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use serde_json::Value;

use super::cost::size;
use super::{Document, Schema, Target, applicator, looser, subschemas};
use crate::{COMPARISONS_MAX, Compatibility, Steps, in_field, writer_and_reader};

/// The keywords that constrain a value and hold no schema.
const ASSERTIONS: &str = "type enum const multipleOf maximum exclusiveMaximum minimum exclusiveMinimum \
    maxLength minLength pattern format contentEncoding maxItems minItems uniqueItems maxContains minContains \
    maxProperties minProperties required dependentRequired";

struct Comparison<'a> {
    old: &'a Document,
    new: &'a Document,
    pending: Vec<Pair<'a>>,
    steps: Steps,
}

/// The old and the new schema of one value. `Null` stands for an absent schema.
#[derive(Clone, Copy)]
struct Pair<'a> {
    old: &'a Value,
    new: &'a Value,
    field: &'a str,
    /// The outermost old and new schemas that apply to the same value as this pair, which may lie within their `allOf`,
    /// for example.
    outermost: [&'a Value; 2],
    /// Whether the properties must stay the same, because another schema of the value depends on them.
    is_closed: bool,
    /// The compatibility that the pair needs. It is `Full` where loosening this schema can make the whole definition
    /// refuse more messages, as under `not`.
    mode: Compatibility,
}

pub(crate) fn compare(old: &Schema, new: &Schema, mode: Compatibility) -> Result<(), String> {
    let old = &old.document;
    let mut seen = BTreeSet::new();
    let new = &new.document;
    let outermost = [&old.root, &new.root];
    let [old_draft, new_draft] = outermost.map(|root| jsonschema::Draft::default().detect(root));
    if old_draft != new_draft {
        return Err(format!("$schema changes from {old_draft:?} to {new_draft:?}"));
    }
    let pending =
        vec![Pair { outermost, old: &old.root, new: &new.root, field: "the message", is_closed: false, mode }];
    let mut comparison = Comparison { old, new, pending, steps: Steps::up_to(COMPARISONS_MAX) };
    while let Some(pair) = comparison.pending.pop() {
        if seen.insert((
            [pair.old, pair.new, pair.outermost[0], pair.outermost[1]].map(std::ptr::from_ref),
            pair.is_closed,
            pair.mode,
        )) {
            comparison.schemas(pair).map_err(|why| in_field(pair.field, &why))?;
        }
    }
    Ok(())
}

fn names(value: &Value) -> impl Iterator<Item = &str> {
    value.as_object().into_iter().flatten().map(|(name, _)| name.as_str())
}

pub(super) fn constraints(schema: &Value) -> impl Iterator<Item = &str> {
    names(schema).filter(|keyword| match applicator(keyword) {
        Some((target, _)) => target != Target::Nothing,
        None => *keyword == "$ref" || ASSERTIONS.split(' ').any(|it| it == *keyword),
    })
}

pub(super) fn allows_everything(schema: &Value) -> bool {
    *schema != false && constraints(schema).next().is_none()
}

/// The items of a list whose order doesn't matter. A single value is a list of one.
pub(super) fn items(value: &Value) -> BTreeSet<String> {
    match value {
        Value::Null => BTreeSet::new(),
        Value::Array(all) => all.iter().map(Value::to_string).collect(),
        one => [one.to_string()].into(),
    }
}

/// If only the reader's schema has the form `anyOf: [schema, {type: null}]`, returns the pair with that inner schema in
/// its place.
fn without_added_null(pair: Pair<'_>) -> Option<Pair<'_>> {
    let (writer, reader) = writer_and_reader(pair.mode, pair.old, pair.new)?;
    let inner = looser::besides_null(reader).filter(|_| writer.get("anyOf").is_none())?;
    Some(if pair.mode == Compatibility::Backward { Pair { new: inner, ..pair } } else { Pair { old: inner, ..pair } })
}

impl<'a> Comparison<'a> {
    fn schemas(&mut self, mut pair: Pair<'a>) -> Result<(), String> {
        let Pair { old, new, .. } = pair;
        self.steps.take(1 + names(old).count() + names(new).count())?;
        if constraints(old).eq(["$ref"]) {
            self.pending.push(Pair { old: self.old.resolve(&old["$ref"])?, ..pair });
        } else if constraints(new).eq(["$ref"]) {
            self.pending.push(Pair { new: self.new.resolve(&new["$ref"])?, ..pair });
        } else if writer_and_reader(pair.mode, old, new)
            .is_some_and(|(writer, reader)| looser::is_trivial(writer, reader))
        {
            return Ok(());
        } else if let Some(inner) = without_added_null(pair) {
            self.pending.push(inner);
        } else if (*old == false) != (*new == false) {
            return Err("only one revision forbids it".to_owned());
        } else if old.is_array() || new.is_array() {
            // In `dependencies`, a list of names may stand for a schema.
            return self.assertion("dependencies", Some(old), Some(new));
        } else {
            pair.is_closed |= !allows_everything(&old["unevaluatedProperties"]);
            if [old, new].iter().any(|it| names(it).any(|keyword| keyword.starts_with("unevaluated"))) {
                pair.mode = Compatibility::Full;
            }
            let keywords = BTreeSet::from_iter(constraints(old).chain(constraints(new)));
            keywords.into_iter().try_for_each(|keyword| self.keyword(keyword, pair))?;
        }
        Ok(())
    }

    /// Compares one keyword of a pair of schemas. The schemas inside the keyword are paired, and added to `pending`.
    fn keyword(&mut self, keyword: &'a str, parent: Pair<'a>) -> Result<(), String> {
        let old = &parent.old[keyword];
        let new = &parent.new[keyword];
        let Some((target, by_name)) = applicator(keyword) else {
            return self.plain_keyword(keyword, parent);
        };

        let mode = if self.may_be_looser(keyword, parent)? { parent.mode } else { Compatibility::Full };
        let is_closed = target == Target::Itself && (parent.is_closed || keyword == "if" || keyword == "not");
        let pair = |old, new| {
            let outermost = if target == Target::Itself { parent.outermost } else { [old, new] };
            Pair { old, new, is_closed, outermost, mode, ..parent }
        };
        let changed = || Err(format!("{keyword} changes"));
        let adds_branches = |old: &[Value], new: &[Value]| {
            let has_more =
                writer_and_reader(mode, old, new).is_some_and(|(writer, reader)| reader.len() > writer.len());
            has_more && matches!(keyword, "anyOf" | "oneOf")
        };

        match (old, new) {
            _ if writer_and_reader(mode, old, new).is_some_and(|(writer, _)| *writer == false) && !by_name => {}
            _ if by_name => {
                for field in BTreeSet::from_iter(names(old).chain(names(new))) {
                    self.steps.take(1)?;
                    match (old.get(field), new.get(field)) {
                        (Some(old), Some(new)) => self.pending.push(Pair { field, ..pair(old, new) }),
                        _ if target != Target::Property => return changed(),
                        (old, _) => self.check_unknown(field, parent, old.is_none())?,
                    }
                }
            }
            (Value::Array(old), Value::Array(new)) if old.len() == new.len() || adds_branches(old, new) => {
                self.steps.take(old.len() + new.len())?;
                let mut old = Vec::from_iter(old);
                let mut new = Vec::from_iter(new);
                if target == Target::Itself {
                    self.steps.take(old.iter().chain(&new).map(|it| size(it)).sum())?;
                    // The order of branches doesn't matter, so those with equal text are paired first.
                    let equal = &items(&parent.old[keyword]) & &items(&parent.new[keyword]);
                    for branches in [&mut old, &mut new] {
                        branches.sort_by_cached_key(|it| Reverse(equal.get(&it.to_string())));
                    }
                }
                self.pending.extend(old.into_iter().zip(new).map(|(old, new)| pair(old, new)));
            }
            _ if old.is_array() || new.is_array() || (*old == false) != (*new == false) => return changed(),
            _ if matches!(keyword, "not" | "if" | "contains") && old.is_null() != new.is_null() => return changed(),
            _ => self.pending.push(pair(old, new)),
        }
        Ok(())
    }

    /// Compares a keyword that holds no schemas: a reference, or an assertion such as `maximum`.
    fn plain_keyword(&mut self, keyword: &str, parent: Pair<'a>) -> Result<(), String> {
        let old = &parent.old[keyword];
        let new = &parent.new[keyword];
        if keyword == "$ref" && !old.is_null() && !new.is_null() {
            self.pending.push(Pair { old: self.old.resolve(old)?, new: self.new.resolve(new)?, ..parent });
            return Ok(());
        }

        self.steps.take(size(old) + size(new))?;
        let ordered = writer_and_reader(parent.mode, parent.old, parent.new);
        if ordered.is_some_and(|(writer, reader)| looser::allows(keyword, writer, reader)) {
            return Ok(());
        }
        self.assertion(keyword, parent.old.get(keyword), parent.new.get(keyword))
    }

    /// Whether loosening the schemas under `keyword` makes the reader accept more messages. Under `not`, `if`,
    /// `contains` and a `oneOf` without a tag, it may instead refuse more.
    fn may_be_looser(&mut self, keyword: &str, pair: Pair<'a>) -> Result<bool, String> {
        match (keyword, writer_and_reader(pair.mode, (self.old, pair.old), (self.new, pair.new))) {
            ("oneOf", Some((_, (document, reader)))) => looser::has_tag(document, &reader[keyword], &mut self.steps),
            _ => Ok(!matches!(keyword, "not" | "if" | "contains")),
        }
    }

    /// Checks a property that only one revision declares: the other revision must accept it as an unknown property.
    /// `is_added` tells whether the new revision is the one that declares it.
    fn check_unknown(&mut self, field: &str, pair: Pair<'a>, is_added: bool) -> Result<(), String> {
        let (revision, document, outermost, schema, other) = if is_added {
            ("old", self.old, pair.outermost[0], pair.old, pair.new)
        } else {
            ("new", self.new, pair.outermost[1], pair.new, pair.old)
        };
        let others = &schema["additionalProperties"];
        let declared = &other["properties"][field];
        self.steps.take(names(others).count())?;
        let is_tag = declared.get("const").or(declared.get("enum")).is_some();
        if (Search { document, schema, field, is_tag }).within(outermost, &mut self.steps)?.uses_field {
            return Err(format!("the {revision} revision has other constraints on the property {field}"));
        }
        // A writer that forbids unknown properties never sends one that only the reader declares.
        let is_writer =
            writer_and_reader(pair.mode, is_added, !is_added).is_some_and(|(writer_lacks_it, _)| writer_lacks_it);
        if pair.is_closed || !(allows_everything(others) || (is_writer && *others == false)) {
            return Err(format!("the {revision} revision lacks the property {field}, and restricts unknown ones"));
        }
        Ok(())
    }

    fn assertion(&mut self, keyword: &str, old: Option<&Value>, new: Option<&Value>) -> Result<(), String> {
        self.steps.take(old.map_or(0, size) + new.map_or(0, size))?;
        let is_equal = match keyword {
            "type" | "enum" | "required" | "dependencies" => {
                old.map(items).unwrap_or_default() == new.map(items).unwrap_or_default()
            }
            _ if [old, new].into_iter().flatten().any(Value::is_f64) => {
                old.and_then(Value::as_f64) == new.and_then(Value::as_f64)
            }
            _ => old == new,
        };
        let shown = |value: Option<&Value>| value.map_or_else(|| "none".to_owned(), Value::to_string);
        if is_equal { Ok(()) } else { Err(format!("{keyword} changes from {} to {}", shown(old), shown(new))) }
    }
}

/// Looks for a property in the schemas that apply together with `schema`.
struct Search<'a> {
    document: &'a Document,
    schema: &'a Value,
    field: &'a str,
    /// Whether the property may be what tells the branches of a `oneOf` apart.
    is_tag: bool,
}

struct SearchResult {
    has_schema: bool,
    uses_field: bool,
}

impl Search<'_> {
    /// Searches `outer`, and the schemas in it that apply to the same value. The recursion ends, because a definition
    /// has no references that lead to themselves.
    fn within(&self, outer: &Value, steps: &mut Steps) -> Result<SearchResult, String> {
        steps.take(names(outer).count() + size(&outer["required"]))?;
        let uses_field = outer["properties"].get(self.field).is_some()
            || outer["required"].as_array().is_some_and(|all| all.iter().any(|name| name == self.field))
            || outer.get("patternProperties").is_some();
        let mut found = SearchResult { has_schema: std::ptr::eq(outer, self.schema), uses_field };
        for keyword in names(outer) {
            let inner = match applicator(keyword) {
                Some((Target::Itself, by_name)) => subschemas(&outer[keyword], by_name).collect(),
                None if keyword == "$ref" => vec![self.document.resolve(&outer[keyword])?],
                _ => continue,
            };
            let inner: Vec<_> = inner.into_iter().map(|it| self.within(it, steps)).collect::<Result<_, _>>()?;
            let has_schema = inner.iter().any(|it| it.has_schema);
            let are_alternatives = has_schema && (keyword == "anyOf" || (keyword == "oneOf" && !self.is_tag));
            found.has_schema |= has_schema;
            found.uses_field |= inner.iter().any(|it| it.uses_field && (it.has_schema || !are_alternatives));
        }
        Ok(found)
    }
}
