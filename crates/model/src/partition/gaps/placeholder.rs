//! Placeholders: empty, deleted messages with which versions before 0.3.0 filled a gap in the offsets. Old logs and
//! backups still hold them.

use crate::batch::RecordBatch;

/// The attribute of a batch's first placeholder. Its value names the gap.
const ATTRIBUTE: &str = "quorate.placeholder";

/// The name of the gap, if the batch consists of placeholders.
pub fn gap_name(batch: &RecordBatch, appended_ms: u64) -> Option<String> {
    // Publishers can set the attribute, but not the time of the append.
    if appended_ms != 0 {
        return None;
    }
    let first = batch.records().ok()?.into_iter().next()?;
    first.attributes.into_iter().find(|(key, _)| key == ATTRIBUTE).map(|(_, value)| value)
}
