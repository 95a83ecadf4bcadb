//! The error metadata `positions`, which lists the messages of a batch that have caused its refusal.

use super::ApiError;

/// No more positions are added once the list has this many bytes. A much longer list would be cut in the middle, to fit
/// into the response's headers.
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
