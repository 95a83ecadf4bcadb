//! Reads the saved output of Kafka's command-line tools.

use std::path::Path;

/// The limit is generous, because the settings of one topic take about 5 KiB, and a cluster may have very many topics.
const FILE_BYTES_MAX: u64 = 256 << 20;

/// The first words of lines that the tools print besides their results.
const REMARKS: [&str; 6] = ["Warning:", "WARNING:", "Note:", "NOTE:", "WARN:", "log4j:WARN"];

pub(in crate::commands) fn read(file: &Path) -> Result<String, String> {
    crate::text_file::read(file, FILE_BYTES_MAX)
}

/// Calls `parse` with each line that isn't blank. If `parse` refuses a line, that is an error, unless the line is one
/// of the tools' remarks or log lines.
pub(in crate::commands) fn each_line(
    text: &str,
    mut parse: impl FnMut(&str) -> Result<(), String>,
) -> Result<(), String> {
    // Files that were joined have a byte-order mark in the middle.
    let lines = text.lines().map(|line| line.trim_start_matches('\u{feff}').trim());
    for (number, line) in (1_u64..).zip(lines).filter(|(_, line)| !line.is_empty()) {
        parse(line).or_else(|why| if is_remark(line) { Ok(()) } else { Err(format!("line {number}: {why}")) })?;
    }
    Ok(())
}

fn is_remark(line: &str) -> bool {
    REMARKS.contains(&line.split_whitespace().next().unwrap_or_default())
        || ["Consumer group '", "Picked up ", "SLF4J", "WARN "].iter().any(|start| line.starts_with(start))
        || (line.starts_with('[') && (line.contains("] WARN ") || line.contains("] INFO ")))
}
