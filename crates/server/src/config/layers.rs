//! Merges the file, environment and flags. Checks key names, but doesn't parse values.

use std::collections::BTreeMap;
use std::path::Path;

use super::keys::{self, AUTO, KEYS, Key, Kind, VARIABLE_PREFIX};
use super::problem::{ConfigError, Origin, Problem};
use super::reading::VOTERS_EXPECTED;
use super::units::Unit;

/// A raw value and its origin.
#[derive(Clone, Debug)]
pub(crate) struct Written {
    pub(crate) text: String,
    pub(crate) origin: Origin,
}

/// The value with the highest precedence for each key. Includes every key that has a default.
pub(crate) struct Layers {
    values: BTreeMap<&'static str, Written>,
    pub(crate) problems: Vec<Problem>,
    /// A warning for each unknown environment variable that resembles a setting.
    pub(crate) misspelt: Vec<String>,
}

impl Layers {
    pub(crate) fn of_defaults() -> Self {
        let written = |text: &str| Written { text: text.to_owned(), origin: Origin::Default };
        let values = KEYS.iter().filter_map(|key| Some((key.name, written(key.default?)))).collect();
        Self { values, problems: Vec::new(), misspelt: Vec::new() }
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Written> {
        self.values.get(name)
    }

    /// Whether the user has given the key a value other than `auto`.
    pub(crate) fn is_configured(&self, name: &str) -> bool {
        self.get(name).is_some_and(|written| !matches!(written.origin, Origin::Default) && written.text != AUTO)
    }

    /// Replaces `auto` with the computed value.
    pub(crate) fn resolve(&mut self, name: &str, value: String) {
        if let Some(written) = self.values.get_mut(name) {
            written.text = value;
        }
    }

    /// Sets a value derived from the setting `from`, unless the user has set one.
    pub(crate) fn set_derived(&mut self, name: &'static str, text: String, from: &'static str) {
        let is_set = |written: &Written| !written.text.is_empty() && !matches!(written.origin, Origin::Default);
        if !self.values.get(name).is_some_and(is_set) {
            self.values.insert(name, Written { text, origin: Origin::Setting(from) });
        }
    }

    /// Applies a configuration file, overriding earlier values.
    pub(crate) fn add_file(&mut self, path: &Path, text: &str) -> Result<(), ConfigError> {
        let document: toml::Table = text.parse().map_err(|error: toml::de::Error| ConfigError::NotToml {
            path: path.to_owned(),
            message: error.to_string().trim_end().to_owned(),
        })?;
        let origin = Origin::File(path.to_owned());
        for (section, content) in document {
            match content {
                toml::Value::Table(table) => {
                    for (field, value) in table {
                        self.add_file_value(&format!("{section}.{field}"), &value, &origin);
                    }
                }
                // A key outside any section is always unknown, but may still get a suggestion.
                _ => self.unknown(section, origin.clone()),
            }
        }
        Ok(())
    }

    /// Applies environment variables, overriding earlier values. Only names that start with a configuration section are
    /// read; other `QUORATE_…` variables belong to the CLI.
    pub(crate) fn add_environment(&mut self, variables: impl IntoIterator<Item = (String, String)>) {
        for (variable, text) in variables {
            let Some(rest) = variable.strip_prefix(VARIABLE_PREFIX) else { continue };
            if let Some(key) = KEYS.iter().find(|key| key.variable() == variable) {
                self.set(key, text, Origin::Environment(variable));
            } else if let Some((section, field)) = rest.to_lowercase().split_once('_')
                && KEYS.iter().any(|key| key.section() == section)
            {
                self.unknown(format!("{section}.{field}"), Origin::Environment(variable));
            } else if let Some(meant) = keys::misspelt(&variable) {
                self.misspelt.push(format!("{variable} is ignored: the variable is called {}", meant.variable()));
            }
        }
    }

    /// Applies `section.key=value` arguments, overriding earlier values.
    pub(crate) fn add_flags(&mut self, arguments: &[String]) {
        for argument in arguments {
            match argument.split_once('=') {
                None => self.problems.push(Problem::MalformedFlag { argument: argument.clone() }),
                Some((name, text)) => match keys::find(name.trim()) {
                    Some(key) => self.set(key, text.to_owned(), Origin::Flag),
                    None => self.unknown(name.trim().to_owned(), Origin::Flag),
                },
            }
        }
    }

    fn add_file_value(&mut self, name: &str, value: &toml::Value, origin: &Origin) {
        let Some(key) = keys::find(name) else {
            return self.unknown(name.to_owned(), origin.clone());
        };
        match text_of(value) {
            Some(text) => self.set(key, text, origin.clone()),
            None => self.problems.push(Problem::Invalid {
                field: key.name,
                value: value.to_string(),
                origin: origin.clone(),
                expected: expected(key),
            }),
        }
    }

    fn set(&mut self, key: &'static Key, text: String, origin: Origin) {
        self.values.insert(key.name, Written { text, origin });
    }

    fn unknown(&mut self, field: String, origin: Origin) {
        let suggestion = keys::suggestion(&field);
        self.problems.push(Problem::UnknownKey { field, origin, suggestion });
    }
}

/// Describes the values that a key accepts, for error messages.
pub(crate) fn expected(key: &Key) -> String {
    match &key.kind {
        Kind::Text => "text".to_owned(),
        Kind::Address => "host:port, such as 127.0.0.1:50051".to_owned(),
        Kind::Integer { min, max } => Unit::of(key.name).range(*min, *max),
        Kind::Share { fraction: (parts, of), min, max } => {
            format!("{AUTO} ({parts}/{of} of limits.memory_bytes), or {}", Unit::of(key.name).range(*min, *max))
        }
        Kind::Choice(words) => format!("one of {}", words.join(", ")),
        Kind::Voters => VOTERS_EXPECTED.to_owned(),
    }
}

/// Converts a TOML value to the text form that environment variables and flags use.
fn text_of(value: &toml::Value) -> Option<String> {
    match value {
        toml::Value::String(text) => Some(text.clone()),
        toml::Value::Integer(number) => Some(number.to_string()),
        toml::Value::Boolean(answer) => Some(answer.to_string()),
        toml::Value::Array(items) => {
            let items: Option<Vec<&str>> = items.iter().map(toml::Value::as_str).collect();
            Some(items?.join(","))
        }
        _ => None,
    }
}
