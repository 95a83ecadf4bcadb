//! The maximum width of prose in Markdown files and of comments in Rust files.
//!
//! Lines that cannot be wrapped are exempt: table rows, code blocks, and a link that stands alone.

const COLUMNS_MAX: usize = 120;

/// A generated page has this marker in its first lines.
const GENERATED: &str = "<!-- Generated";

/// Reports the prose lines of a Markdown page that are too wide.
pub(crate) fn markdown_complaints(path: &str, text: &str) -> Vec<String> {
    if text.lines().take(5).any(|line| line.starts_with(GENERATED)) {
        return Vec::new();
    }
    complaints(path, text, |line| Some(line))
}

/// Reports the comment lines of a Rust file that are too wide. Comments that follow code are not checked.
pub(crate) fn rust_complaints(path: &str, text: &str) -> Vec<String> {
    complaints(path, text, |line| Some(line.strip_prefix("//")?.trim_start_matches(['/', '!']).trim_start()))
}

/// `prose` extracts the Markdown text from a line that has no indentation.
fn complaints(path: &str, text: &str, prose: fn(&str) -> Option<&str>) -> Vec<String> {
    let mut found = Vec::new();
    let mut in_code_block = false;
    for (number, line) in (1..).zip(text.lines()) {
        let Some(content) = prose(line.trim()) else {
            // A code block ends with its comment.
            in_code_block = false;
            continue;
        };
        in_code_block ^= content.starts_with("```");
        let columns = line.chars().count();
        if columns > COLUMNS_MAX && !in_code_block && !content.starts_with('|') && !is_lone_link(content) {
            found.push(format!("{path}:{number}: {columns} columns, {COLUMNS_MAX} are allowed"));
        }
    }
    found
}

/// Whether a line has only a link, an image or a link definition, apart from a list marker and punctuation.
fn is_lone_link(line: &str) -> bool {
    let link = line.trim_start_matches(['-', '*', '>', ' ', '(', '!']);
    let target = match link.strip_prefix('[') {
        Some(rest) => rest.split_once(']').map_or("", |(_, target)| target.strip_prefix(": ").unwrap_or(target)),
        None if link.contains("://") => link,
        None => return false,
    };
    !target.is_empty() && !target.contains(' ')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(columns: usize) -> String {
        "ä ".chars().cycle().take(columns - 1).chain(['.']).collect()
    }

    #[test]
    fn a_line_may_have_120_characters_but_not_121() {
        let page = format!("{}\n{}\n", words(120), words(121));
        assert_eq!(markdown_complaints("a.md", &page), ["a.md:2: 121 columns, 120 are allowed"]);
    }

    #[test]
    fn tables_code_blocks_lone_links_and_generated_pages_are_exempt() {
        let long = words(130);
        let url = format!("https://example.org/{}", "x".repeat(120));
        let exempt =
            format!("| {long} |\n```sh\n{long}\n```\n- [a b]({url}).\n![{long}](a.svg)\n[a]: {url}\n<{url}>\n");
        assert_eq!(markdown_complaints("a.md", &exempt), [""; 0]);
        assert_eq!(markdown_complaints("a.md", &format!("{exempt}[a]({url}) and more\nSee {url}\n")).len(), 2);
        assert_eq!(markdown_complaints("a.md", &format!("# A\n\n{GENERATED} -->\n{long}\n")), [""; 0]);
    }

    #[test]
    fn only_comments_of_rust_files_are_checked() {
        let long = words(130);
        let source =
            format!("let a = \"{long}\";\n//! | {long} |\n/// ```\n/// {long}\n/// ```\n    // {}\n", words(114));
        assert_eq!(rust_complaints("a.rs", &source), ["a.rs:6: 121 columns, 120 are allowed"]);
    }
}
