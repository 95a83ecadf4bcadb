//! Input for the property tests of parsers. Other crates include this file too.

use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;

/// A fixed seed and `cases` cases, unless `PROPTEST_RNG_SEED` or `PROPTEST_CASES` is set.
pub(crate) fn config(cases: u32) -> ProptestConfig {
    let config = ProptestConfig::default();
    ProptestConfig {
        cases: if std::env::var_os("PROPTEST_CASES").is_some() { config.cases } else { cases },
        rng_seed: if config.rng_seed == RngSeed::Random { RngSeed::Fixed(1) } else { config.rng_seed },
        failure_persistence: None,
        ..config
    }
}

/// One of `valid` after up to three edits. An edit replaces a few bytes by nothing, a random byte, an extreme token,
/// or a copy of another part.
pub(crate) fn bytes(valid: &[&[u8]]) -> impl Strategy<Value = Vec<u8>> + use<> {
    let tokens = vec!["é", "\u{10ffff}", "\\", "\"", "-", ".", "{", "}", "0", "2147483647", "18446744073709551615"];
    let edit = (any::<[Index; 2]>(), 0..4_usize, 0..4_u8, any::<u8>(), select(tokens));
    let valid: Vec<Vec<u8>> = valid.iter().map(|it| it.to_vec()).collect();
    (select(valid), proptest::collection::vec(edit, 0..4)).prop_map(|(mut data, edits)| {
        for ([at, from], removed, kind, byte, token) in edits {
            let inserted = match kind {
                0 => Vec::new(),
                1 => vec![byte],
                2 => token.as_bytes().to_vec(),
                _ => data.iter().skip(from.index(data.len() + 1)).take(usize::from(byte % 24)).copied().collect(),
            };
            let start = at.index(data.len() + 1);
            data.splice(start..data.len().min(start + removed), inserted);
        }
        data
    })
}

/// Like [`bytes`], for text.
pub(crate) fn text(valid: &[&str]) -> impl Strategy<Value = String> + use<> {
    let valid: Vec<&[u8]> = valid.iter().map(|it| it.as_bytes()).collect();
    bytes(&valid).prop_map(|data| String::from_utf8_lossy(&data).into_owned())
}
