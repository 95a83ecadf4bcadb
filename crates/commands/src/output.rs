//! Standard output: text or one JSON object per line. Everything that is printed here is escaped.

use crate::failure::Failure;
use crate::terminal::{escape, escape_json, write_raw};
use clap::ValueEnum;
use comfy_table::{ContentArrangement, Table, presets};
use serde::Serialize;
use std::io::{self, IsTerminal, Write};

/// How results are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Text for people; control characters are escaped
    Text,
    /// One JSON object per line, with stable fields
    Json,
    /// Only the data of each message and a newline, for `read` and `sub`; the reply, for `request`; the value, for
    /// `kv get`. Byte for byte, except on a terminal
    Raw,
}

/// Standard output in the format that was asked for.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    pub(crate) format: Format,
}

impl Output {
    /// Prints one result: an object in JSON, one line of text otherwise.
    pub fn result(self, object: &impl Serialize, text: impl FnOnce() -> String) -> Result<(), Failure> {
        match self.format {
            Format::Json => self.object(object),
            Format::Text | Format::Raw => print_line(&text()),
        }
    }

    /// Prints a result whose text has several lines. A newline within one of them is escaped.
    pub(crate) fn lines(self, object: &impl Serialize, lines: impl FnOnce() -> Vec<String>) -> Result<(), Failure> {
        match self.format {
            Format::Json => self.object(object),
            Format::Text | Format::Raw => lines().iter().try_for_each(|line| print_line(line)),
        }
    }

    /// Prints a list: one object per line in JSON, a table otherwise.
    pub(crate) fn list<T: Serialize>(
        self,
        header: &[&str],
        items: &[T],
        row: impl Fn(&T) -> Vec<String>,
    ) -> Result<(), Failure> {
        match self.format {
            Format::Json => items.iter().try_for_each(|item| self.object(item)),
            Format::Text | Format::Raw => table(header, items.iter().map(row)).lines().try_for_each(print_line),
        }
    }

    /// Ends a list that lacks items, although the user has set no limit. In JSON, a last line says so. Always fails.
    pub(crate) fn truncated(self, failure: Failure) -> Result<(), Failure> {
        if self.is_json() {
            self.object(&serde_json::json!({ "truncated": true }))?;
        }
        Err(failure)
    }

    pub(crate) fn is_json(self) -> bool {
        self.format == Format::Json
    }

    /// Prints an object as one line of JSON.
    pub(crate) fn object(self, object: &impl Serialize) -> Result<(), Failure> {
        let line = serde_json::to_string(object).map_err(|error| Failure::new(error.to_string()))?;
        print_line(&escape_json(&line))
    }
}

/// How many items a list may have. A list that stops at the user's `--count` is complete, and one that stops at the
/// default isn't.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ListLimit {
    pub(crate) count: Option<usize>,
    pub(crate) default: usize,
}

impl ListLimit {
    /// How many items to fetch. Without `--count`, one more than the default shows whether the list is truncated.
    pub(crate) fn fetched(self) -> usize {
        self.count.unwrap_or(self.default + 1)
    }

    /// Prints the items within the limit, and fails if the default has left some out.
    pub(crate) fn print<T>(
        self,
        items: &[T],
        output: Output,
        print: impl FnMut(&T) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let shown = self.count.unwrap_or(self.default);
        items.iter().take(shown).try_for_each(print)?;
        if self.count.is_some() || items.len() <= shown {
            return Ok(());
        }
        output.truncated(Failure::partial(format!("there are more than these {shown}")).advise("pass a larger --count"))
    }
}

/// Formats a table without borders, which `awk` can split. Escapes the cells.
pub(crate) fn table(header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(header.iter().map(|title| title.to_uppercase()));
    table.add_rows(rows.map(|row| row.iter().map(|cell| escape(cell).into_owned()).collect::<Vec<_>>()));
    // The library pads both sides of a cell; remove the padding at both ends of a line.
    if let Some(first) = table.column_mut(0) {
        first.set_padding((0, 1));
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

/// Prints one line, escaped.
pub(crate) fn print_line(line: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    writeln!(out, "{}", escape(line))?;
    Ok(())
}

/// Prints a document, such as a configuration file, and a newline. Escapes it only for a terminal.
pub fn print_document(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    write_raw(&mut out, text.as_bytes())?;
    Ok(writeln!(out)?)
}

/// Splits a [`table`] or this program's own text into lines for [`Output::lines`]. Never pass it users' text: a newline
/// in that text would start a line that looks like this program's output.
pub(crate) fn split_lines(text: &str) -> Vec<String> {
    text.lines().map(str::to_owned).collect()
}

/// Whether progress is shown: only if standard error is a terminal.
pub(crate) fn shows_progress() -> bool {
    io::stderr().is_terminal()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_has_aligned_columns_and_no_leading_blanks() {
        let rows = [vec!["books".to_owned(), "6".to_owned()], vec!["b".to_owned(), "1".to_owned()]];
        let text = table(&["name", "partitions"], rows.into_iter());
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 3);
        assert!(lines[0].starts_with("NAME"), "{text}");
        assert_eq!(lines[0].find("PARTITIONS"), lines[1].find('6'), "{text}");
    }
}
