//! Checks messages against the schema that is bound to their topic.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_model::batch::kafka::is_tombstone;
use quorate_model::blob::ID_ATTRIBUTE;
use quorate_model::{ClusterMap, Reason, Record, RecordBatch};
use quorate_proto::catalog::SchemaBinding;

use super::{Compatibility, Compiled, Encoding, SchemaType, Validation, Validator, Validators, enforced_binding};
use crate::platform::error::ApiError;

/// The checks of a batch run in turns of this length. Between two turns, the checks of other publishers may run.
const TURN: Duration = Duration::from_millis(10);
/// The most time that the checks of one batch may run.
const BATCH_TIME_MAX: Duration = Duration::from_secs(10);

/// The most memory that a check takes for a byte of its message.
const MEMORY_PER_BYTE: usize = 750;

/// Checking a batch ends after this many violations.
const VIOLATIONS_MAX: usize = 10_000;
/// A refusal lists the positions of the messages that have the batch's first error. If the batch has more different
/// errors than this, it lists all invalid messages, so that the client needs no round trip for each error.
const DIFFERENT_ERRORS_MAX: usize = 8;

/// The id of the newest revision that a message matches. If it matches none, the reason why the newest accepted
/// revision refuses it.
type Verdict = Result<String, String>;

impl Compiled {
    fn verdict(&self, binding: &SchemaBinding, data: &[u8]) -> Verdict {
        let check = |validator: &Validator| {
            let data = if binding.registry_header { validator.without_registry_header(data)? } else { data };
            validator.check(binding.encoding(), data)
        };
        // For binary Protocol Buffers with backward compatibility, only the newest revision is tried. It accepts all
        // older messages, and an older revision would accept any bytes in a field that it doesn't have.
        let is_newest_enough = (self.kind, self.compatibility, binding.encoding())
            == (SchemaType::ProtocolBuffer, Compatibility::Backward, Encoding::Binary);
        let accepted =
            self.revisions.iter().filter(|(it, _)| (binding.first_ms..=binding.last_ms).contains(&it.created_ms));
        let accepted = accepted.take(if is_newest_enough { 1 } else { usize::MAX });
        let mut checks = accepted.map(|(it, validator)| check(validator).map(|()| it.id.clone()));
        let newest = checks.next().unwrap_or_else(|| Err("all accepted revisions were deleted".to_owned()));
        newest.or_else(|why| checks.flatten().next().ok_or(why))
    }
}

impl Validation {
    /// Returns a verdict for each message, until `violations_max` have failed.
    ///
    /// # Errors
    /// If the schema was deleted, or the checks take too long.
    pub async fn verdicts(
        &self,
        map: &ClusterMap,
        binding: &SchemaBinding,
        messages: Vec<Bytes>,
        violations_max: usize,
    ) -> Result<Vec<Verdict>, ApiError> {
        let deleted =
            || ApiError::new(Reason::ResourceUnusable, format!("the topic's schema {} was deleted", binding.name));
        let schema = self.compiled(map, &binding.name).await?.filter(|it| it.id == binding.id).ok_or_else(deleted)?;
        let memory = messages.iter().map(Bytes::len).max().unwrap_or(0) * MEMORY_PER_BYTE;
        let count = messages.len();
        let shared = Arc::new((schema, binding.clone(), messages));
        let mut verdicts = Vec::with_capacity(count);
        let mut violations = 0;
        let mut spent = Duration::ZERO;
        while verdicts.len() < count && violations < violations_max {
            if spent > BATCH_TIME_MAX {
                let text = format!("checking {count} messages against the schema takes more than {BATCH_TIME_MAX:?}");
                return Err(ApiError::new(Reason::BatchTooLarge, text + ", the limit; send smaller batches"));
            }
            let shared = Arc::clone(&shared);
            let done = verdicts.len();
            let turn = self.run_with(memory, move || {
                let (schema, binding, messages) = &*shared;
                let began = Instant::now();
                let due = messages[done..].iter().take_while(|_| began.elapsed() < TURN);
                (Vec::from_iter(due.map(|data| schema.verdict(binding, data))), began.elapsed())
            });
            let (more, time) = turn.await?;
            violations += more.iter().filter(|it| it.is_err()).count();
            spent += time;
            verdicts.extend(more);
        }
        Ok(verdicts)
    }
}

impl Validators {
    /// The position and the fault of each record that its topic's schema refuses, until about `violations_max`. A
    /// tombstone has no value to check.
    pub(crate) async fn violations(
        &self,
        map: &ClusterMap,
        binding: &SchemaBinding,
        records: Vec<(usize, &Record)>,
        violations_max: usize,
    ) -> Result<Vec<(usize, String)>, ApiError> {
        let mut violations = Vec::new();
        let mut positions = Vec::new();
        let mut messages = Vec::new();
        for (position, record) in records {
            if record.attributes.iter().any(|(name, _)| name == ID_ATTRIBUTE) {
                violations.push((position, "its payload is a blob, which can't be checked".to_owned()));
            } else if !is_tombstone(record) {
                positions.push(position);
                messages.push(record.data.clone());
            }
        }
        let verdicts = Box::pin(self.publishing.verdicts(map, binding, messages, violations_max)).await?;
        violations.extend(positions.into_iter().zip(verdicts).filter_map(|(position, it)| Some((position, it.err()?))));
        violations.sort_unstable();
        Ok(violations)
    }

    /// Refuses a batch unless all its records match. The error's `positions` let a client send the rest again.
    pub(crate) async fn check_batch(&self, map: &ClusterMap, topic: &str, batch: &RecordBatch) -> Result<(), ApiError> {
        let Some(binding) = enforced_binding(map, topic)? else { return Ok(()) };
        // A small batch may decompress to 17 MiB, which it holds while it waits for its turns.
        let bytes = batch.header().uncompressed_len as usize + batch.header().count as usize * size_of::<Record>();
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(super::DECODED_BYTES);
        let _memory = self.decoded.acquire_many(bytes).await;
        let records = batch.records()?;
        let found = self.violations(map, &binding, records.iter().enumerate().collect(), VIOLATIONS_MAX).await?;
        refusal(&found).map_or(Ok(()), Err)
    }
}

fn refusal(violations: &[(usize, String)]) -> Option<ApiError> {
    let (_, first) = violations.first()?;
    let is_mixed = BTreeSet::from_iter(violations.iter().map(|(_, why)| why)).len() > DIFFERENT_ERRORS_MAX;
    let listed = Vec::from_iter(violations.iter().filter(|(_, why)| is_mixed || why == first).map(|it| it.0));
    let error = violation("data", first).with_positions(&listed);
    Some(if is_mixed { error.with_note("this is the first of many different faults in the batch") } else { error })
}

/// The error for a message that doesn't match.
#[must_use]
pub fn violation(field: &str, why: &str) -> ApiError {
    ApiError::new(Reason::SchemaViolation, format!("{field} failed schema validation: {why}")).with("field", &field)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_batch_lists_the_messages_with_its_first_schema_error_or_all_invalid_ones_if_many_differ() {
        let positions = |found: Vec<(usize, String)>| Some(refusal(&found)?.fact("positions")?.to_owned());
        let few = [(0, "a"), (1, "a"), (2, "a"), (3, "b"), (7, "a")].map(|(at, why)| (at, why.to_owned()));
        assert_eq!(positions(few.into()).as_deref(), Some("0-2,7"));
        assert_eq!(positions((0..9).map(|at| (at, at.to_string())).collect()).as_deref(), Some("0-8"));
        let long = positions((0..5_000).map(|at| (2 * at, String::new())).collect());
        assert!(long.is_some_and(|it| it.len() < 1_020));
    }
}
