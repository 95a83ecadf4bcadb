//! The values of `$schema` that name no draft of JSON Schema. Nodes fetch nothing, so they can't read what such a
//! meta-schema says.

use serde_json::Value;

/// Snowplow's meta-schema. It extends draft 4 by the property `self`, which describes the schema and checks no message.
const SNOWPLOW: &str = "iglucentral.com/schemas/com.snowplowanalytics.self-desc/schema/jsonschema/1-0-0";
const DRAFT_4: &str = "http://json-schema.org/draft-04/schema#";

/// If `$schema` names a known extension of a draft, makes it name that draft.
pub(super) fn replace_extension(root: &mut Value) {
    let uri = root["$schema"].as_str().unwrap_or_default().trim_end_matches('#');
    if matches!(uri.split_once("://"), Some(("http" | "https", SNOWPLOW))) {
        root["$schema"] = DRAFT_4.into();
    }
}

/// The error for a `$schema` that is neither a draft nor a known extension.
pub(super) fn unknown(uri: &str) -> String {
    format!(
        "$schema is {uri:?}, which names none of the drafts 4, 6, 7, 2019-09 and 2020-12. Replace it by the draft that \
         it extends, such as \"http://json-schema.org/draft-07/schema#\", or remove it to get 2020-12. Keywords that \
         the draft doesn't have are then ignored"
    )
}
