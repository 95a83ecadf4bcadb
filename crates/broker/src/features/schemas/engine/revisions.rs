//! Adds revisions to a schema, and compares them with the earlier ones.

use quorate_model::Reason;
use quorate_proto::catalog::{Revision, Schema};

use super::{Compatibility, Validation, Validator, check_new, compile};
use crate::platform::error::ApiError;

/// The most revisions of a schema, as in Google's Pub/Sub.
pub const REVISIONS_MAX: usize = 20;

/// Whether two revisions have the same content.
pub(crate) fn is_same(one: &Revision, other: &Revision) -> bool {
    one.definition == other.definition
        && one.descriptor_set == other.descriptor_set
        && one.message_name == other.message_name
}

/// Adds a revision with the content of `new`, and returns its id.
///
/// # Errors
/// If the schema already has [`REVISIONS_MAX`] revisions.
pub fn add_revision(schema: &mut Schema, new: Revision, now_ms: u64) -> Result<String, ApiError> {
    if schema.revisions.len() >= REVISIONS_MAX {
        let expected = format!("at most {REVISIONS_MAX}: delete one");
        return Err(ApiError::invalid(Reason::InvalidArgument, "revisions", &(REVISIONS_MAX + 1), &expected));
    }
    Ok(push(schema, Revision { id: format!("{:08x}", fastrand::u32(..)), ..new }, now_ms))
}

/// Makes a stored revision the newest, and returns its id.
pub(crate) fn make_newest(schema: &mut Schema, position: usize, now_ms: u64) -> String {
    let revision = schema.revisions.remove(position);
    push(schema, revision, now_ms)
}

fn push(schema: &mut Schema, revision: Revision, now_ms: u64) -> String {
    let created_ms = now_ms.max(schema.revisions.last().map_or(0, |last| last.created_ms + 1));
    let id = revision.id.clone();
    schema.revisions.push(Revision { created_ms, ..revision });
    id
}

impl Validation {
    /// Checks a revision that is about to be stored, and compares it with the revisions of `schema`.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` or `SCHEMA_INCOMPATIBLE`.
    pub async fn check_revision(&self, schema: Schema, new: Revision) -> Result<Revision, ApiError> {
        self.run(move || {
            let validator = check_new(compile(schema.r#type(), &new)?)?;
            compare(&schema, &validator, schema.revisions.iter().any(|it| is_same(it, &new)))?;
            Ok(new)
        })
        .await
    }
}

/// Checks that a new revision is compatible with the stored revisions. A stored revision is exempt if the newest one is
/// already incompatible with it, which happens after a forced change. `is_stored` says whether the schema already has
/// the new revision's content.
fn compare(schema: &Schema, new: &Validator, is_stored: bool) -> Result<(), ApiError> {
    let kind = schema.r#type();
    let mode = schema.compatibility();
    let is_full = !matches!(mode, Compatibility::Backward | Compatibility::Forward);
    let mut newest: Option<Validator> = None;
    for revision in schema.revisions.iter().rev() {
        let old = compile(kind, revision)?;
        // Compares as if `one` had come before `old`, so that it may use a field number that `old` has reserved.
        let precedes = |one: &Validator| is_full && old.check_compatible(one, mode).is_ok();
        let is_excused = || match newest.as_ref().filter(|newest| newest.check_compatible(&old, mode).is_err()) {
            Some(newest) => !precedes(newest) || precedes(new),
            None => is_stored && precedes(new),
        };
        if let Err(why) = new.check_compatible(&old, mode)
            && !is_excused()
        {
            let text = format!("the definition doesn't fit revision {}: {why}", revision.id);
            return Err(ApiError::new(Reason::SchemaIncompatible, text).with("revision_id", &revision.id));
        }
        newest.get_or_insert(old);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use prost::Message as _;

    use super::*;
    use crate::features::schemas::engine::SchemaType;

    fn fits(earlier: &[&str], fields: &str) -> bool {
        let revision = |fields: &str| Revision {
            definition: format!("syntax = 'proto3'; message A {{ {fields} }}"),
            ..Revision::default()
        };
        let revisions = earlier.iter().map(|fields| revision(fields)).collect();
        let schema = Schema { r#type: SchemaType::ProtocolBuffer.into(), revisions, ..Schema::default() };
        compare(&schema, &compile(schema.r#type(), &revision(fields)).unwrap(), earlier.contains(&fields)).is_ok()
    }

    #[test]
    fn a_revision_that_is_incompatible_with_a_later_forced_one_is_not_compared_again() {
        assert!(fits(&["int32 a = 1;", "string a = 1;"], "string a = 1; bool b = 2;"));
        assert!(!fits(&["int32 a = 1;", "string a = 1;"], "int32 a = 1;"));
        assert!(!fits(&["int32 a = 1;", ""], "string a = 1;"), "the first revision still counts");
    }

    #[test]
    fn a_stored_protobuf_revision_may_use_a_field_number_that_a_later_revision_has_reserved() {
        assert!(fits(&["int32 a = 1;", "reserved 1;"], "int32 a = 1;"));
        assert!(!fits(&["reserved 1;"], "int32 a = 1;"));
        assert!(fits(&["reserved 1;", "int32 a = 1;"], "int32 a = 1; bool b = 2;"));
    }

    #[test]
    fn only_a_revision_of_feature_level_7_checks_the_idn_formats() {
        let accepts = |level, format: &str, text: &str| {
            let draft = "http://json-schema.org/draft-07/schema#";
            let definition = serde_json::json!({"$schema": draft, "format": format}).to_string();
            let validator = compile(SchemaType::JsonSchema, &Revision { definition, level, ..Revision::default() });
            validator.unwrap().check(quorate_schema::Encoding::Json, format!("\"{text}\"").as_bytes()).is_ok()
        };
        for (format, valid) in [("idn-email", "jörg@bücher.example"), ("idn-hostname", "bücher.example")] {
            assert!(accepts(7, format, valid) && !accepts(7, format, "a b"), "{format}");
            assert!(accepts(6, format, "a b") && accepts(0, format, ""), "{format}");
        }
    }

    #[test]
    fn the_stored_encoding_of_a_schema_is_stable() {
        let id = "r".to_owned();
        let definition = "d".to_owned();
        let message_name = "M".to_owned();
        let revision = Revision { id, created_ms: 7, definition, descriptor_set: "s".into(), message_name, level: 5 };
        let schema =
            Schema { id: 9, r#type: 1, revisions: vec![revision], compatibility: Compatibility::Backward.into() };
        assert_eq!(
            schema.encode_to_vec(),
            b"\x08\x09\x10\x01\x1a\x10\x0a\x01r\x10\x07\x1a\x01d\x22\x01s\x2a\x01M\x30\x05\x20\x02"
        );
    }
}
