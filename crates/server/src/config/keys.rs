//! The table of all settings. The loader, the check for unknown keys, the configuration template and `quorate server
//! check` all use it, so they always agree.

mod clients;
mod cluster;
mod key;
mod resources;

pub use self::key::{Key, Kind};

/// The value of a setting that gets its share of `limits.memory_bytes`.
pub(super) const AUTO: &str = "auto";

/// The prefix of the environment variables for settings.
pub(super) const VARIABLE_PREFIX: &str = "QUORATE_";

const TABLES: [&[Key]; 3] = [cluster::KEYS, clients::KEYS, resources::KEYS];

/// All settings, in the order in which the default file shows them.
pub const KEYS: &[Key] = &{
    let mut all = [TABLES[0][0]; TABLES[0].len() + TABLES[1].len() + TABLES[2].len()];
    let mut table = 0;
    let mut row = 0;
    let mut index = 0;
    while index < all.len() {
        if row == TABLES[table].len() {
            table += 1;
            row = 0;
        }
        all[index] = TABLES[table][row];
        row += 1;
        index += 1;
    }
    all
};

/// The setting called `name`.
pub(super) fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name == name)
}

/// Returns the known key closest to a mistyped one, if any is similar enough.
pub(super) fn suggestion(unknown: &str) -> Option<&'static str> {
    KEYS.iter()
        .map(|key| (strsim::jaro_winkler(unknown, key.name), key.name))
        .filter(|(similarity, _)| *similarity >= 0.85)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, name)| name)
}

/// The setting that an unknown environment variable probably means.
pub(super) fn misspelt(variable: &str) -> Option<&'static Key> {
    let similar = |key: &Key| {
        let own = key.variable();
        let [given, own] = [variable, &own].map(|name| name.strip_prefix(VARIABLE_PREFIX).unwrap_or(name));
        strsim::normalized_damerau_levenshtein(given, own)
    };
    let nearest = KEYS.iter().map(|key| (similar(key), key)).max_by(|a, b| a.0.total_cmp(&b.0));
    nearest.filter(|(similarity, _)| *similarity >= 0.8).map(|(_, key)| key)
}
