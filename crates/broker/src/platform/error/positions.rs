//! The fact `positions`: the messages of a batch that have caused its refusal.

use super::ApiError;

/// The length at which a list of positions ends. A longer one would be cut.
const POSITIONS_BYTES: usize = 1_000;

impl ApiError {
    /// Lists ascending positions, as in `0-2,7`.
    pub(crate) fn with_positions(self, listed: &[usize]) -> Self {
        let mut positions = String::new();
        for run in listed.chunk_by(|one, next| one + 1 == *next) {
            match run {
                _ if positions.len() > POSITIONS_BYTES => break,
                [first, .., last] => positions += &format!(",{first}-{last}"),
                _ => positions += &format!(",{}", run[0]),
            }
        }
        match positions.strip_prefix(',') {
            Some(positions) => self.with("positions", &positions),
            None => self,
        }
    }
}
