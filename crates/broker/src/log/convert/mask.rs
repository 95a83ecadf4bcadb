//! Selects the fields that an update changes: those in its mask or, without a mask, those that are set (AIP-134).

use std::collections::BTreeSet;

use prost_types::FieldMask;
use quorate_model::Reason;

use crate::platform::error::ApiError;

/// Whether an update changes a field. `holds` says whether the request sets the field, which decides if there is no
/// mask.
pub(crate) fn is_meant(mask: Option<&FieldMask>, field: &str, holds: bool) -> bool {
    match mask.filter(|mask| !mask.paths.is_empty()) {
        Some(mask) => mask.paths.iter().any(|path| path == field),
        None => holds,
    }
}

/// The fields that an update changes. `fields` lists every mutable field, and whether the request sets it.
pub(crate) fn meant(
    mask: Option<&FieldMask>,
    fields: &[(&'static str, bool)],
) -> Result<BTreeSet<&'static str>, ApiError> {
    let is_known = |path: &&String| fields.iter().any(|(field, _)| field == path);
    if let Some(unknown) = mask.and_then(|mask| mask.paths.iter().find(|path| !is_known(path))) {
        let all: Vec<&str> = fields.iter().map(|(field, _)| *field).collect();
        let expected = format!("one of the fields that can be changed: {}", all.join(", "));
        return Err(ApiError::invalid(Reason::InvalidArgument, "update_mask", unknown, &expected));
    }
    Ok(fields.iter().filter(|(field, holds)| is_meant(mask, field, *holds)).map(|(field, _)| *field).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_changes_masked_fields_or_else_set_fields() {
        let fields = [("labels", true), ("filter", false)];
        let mask = |paths: &[&str]| FieldMask { paths: paths.iter().map(|path| (*path).to_owned()).collect() };
        assert_eq!(meant(None, &fields).ok(), Some(BTreeSet::from(["labels"])));
        assert_eq!(meant(Some(&mask(&[])), &fields).ok(), Some(BTreeSet::from(["labels"])));
        assert_eq!(meant(Some(&mask(&["filter"])), &fields).ok(), Some(BTreeSet::from(["filter"])));
        let refused = meant(Some(&mask(&["name"])), &fields).expect_err("refused");
        assert!(refused.message().contains("\"name\"") && refused.message().contains("labels, filter"));
    }
}
