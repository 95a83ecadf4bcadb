//! Finds tuples that only pack unrelated values together, so that a reader must pair names and values by counting.
//!
//! The sources are formatted by rustfmt, so a scan of brackets is enough, and much faster than a parser.

/// Complains about each `let (a, b) = (x, y);`, and about each function with a tuple pattern as a parameter.
pub(crate) fn complaints(path: &str, source: &str) -> Vec<String> {
    let mut complaints = Vec::new();
    let mut offset = 0;
    for (index, line) in source.split_inclusive('\n').enumerate() {
        let indentation = line.len() - line.trim_start_matches(' ').len();
        let code = &source[offset + indentation..];
        offset += line.len();

        if is_paired_let(code) {
            complaints.push(format!("{path}:{}: one `let` binds a tuple to a tuple", index + 1));
        }
        if has_tuple_parameter(code) {
            complaints.push(format!("{path}:{}: a parameter of the function is a tuple pattern", index + 1));
        }
    }
    complaints
}

/// Whether `code` begins with a `let` whose pattern is a tuple, and whose whole value is a tuple expression.
fn is_paired_let(code: &str) -> bool {
    let value = || {
        let (_, after_pattern) = parenthesised(code.strip_prefix("let ")?)?;
        let after_type = match after_pattern.strip_prefix(": ") {
            Some(tuple_type) => parenthesised(tuple_type)?.1,
            None => after_pattern,
        };
        parenthesised(after_type.trim_start().strip_prefix('=')?.trim_start())
    };
    value().is_some_and(|(elements, rest)| elements.len() > 1 && rest.starts_with(';'))
}

/// Whether `code` begins with the signature of a function that destructures a tuple in its parameters.
fn has_tuple_parameter(code: &str) -> bool {
    let first_line = code.lines().next().unwrap_or_default();
    let Some((qualifiers, _)) = first_line.split_once("fn ") else { return false };
    let is_qualifier =
        |word: &str| word.starts_with("pub") || word.ends_with(')') || ["async", "const"].contains(&word);
    if !qualifiers.split_whitespace().all(is_qualifier) {
        return false;
    }

    let signature = &code[qualifiers.len()..];
    let parameters = parameters_start(signature).and_then(|start| parenthesised(&signature[start..]));
    let is_tuple_pattern = |parameter: &&str| {
        parenthesised(parameter).is_some_and(|(elements, rest)| elements.len() > 1 && rest.starts_with(':'))
    };
    parameters.is_some_and(|(parameters, _)| parameters.iter().any(is_tuple_pattern))
}

/// The position of the `(` that opens a signature's parameters. Generics before it may contain others, as in `Fn(u8)`.
fn parameters_start(signature: &str) -> Option<usize> {
    let mut depth = 0;
    for (index, byte) in signature.bytes().enumerate() {
        match byte {
            b'(' if depth == 0 => return Some(index),
            b'<' => depth += 1,
            b'>' if !signature[..index].ends_with('-') => depth -= 1,
            _ => {}
        }
    }
    None
}

/// Splits a text that begins with `(` into the parts between its outermost commas, and the text after its `)`.
fn parenthesised(text: &str) -> Option<(Vec<&str>, &str)> {
    let inner = text.strip_prefix('(')?;
    let mut parts = Vec::new();
    let mut part_start = 0;
    let mut depth = 0;
    let mut is_in_string = false;

    let mut bytes = inner.bytes().enumerate();
    while let Some((index, byte)) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_in_string = !is_in_string,
            _ if is_in_string => {}
            // A character literal may hold a bracket, a comma or a quotation mark.
            b'\'' if inner.as_bytes().get(index + 2) == Some(&b'\'') => _ = bytes.nth(1),
            b'(' | b'[' | b'{' => depth += 1,
            b')' | b']' | b'}' if depth > 0 => depth -= 1,
            b',' | b')' if depth == 0 => {
                parts.extend(Some(inner[part_start..index].trim()).filter(|part| !part.is_empty()));
                part_start = index + 1;
                if byte == b')' {
                    return Some((parts, &inner[part_start..]));
                }
            }
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_refused(source: &str) -> bool {
        !complaints("a.rs", source).is_empty()
    }

    #[test]
    fn a_let_that_pairs_names_with_values_is_refused() {
        assert_eq!(complaints("a.rs", "\n    let (a, b) = (1, 2);"), ["a.rs:2: one `let` binds a tuple to a tuple"]);
        assert!(is_refused("let (mut a, b): (u8, _) =\n    (f(\")\", 1), [2, 3]);"));
        assert!(is_refused("let (a, b) = ('(', '\"');"));
    }

    #[test]
    fn a_let_may_destructure_a_result_or_match_several_values() {
        assert!(!is_refused("let (a, b) = split(1, 2);"));
        assert!(!is_refused("let (a, b) = (1..3).partition(|it| f(it, 2));"));
        assert!(!is_refused("let (Some(a), Some(b)) = (x, y) else { return };"));
        assert!(!is_refused("// let (a, b) = (1, 2);"));
    }

    #[test]
    fn a_tuple_pattern_as_a_parameter_is_refused() {
        assert!(is_refused("fn f(a: u8, (b, c): (u8, u8)) {}"));
        assert!(is_refused("pub(in crate::a) async fn f<T>(\n    &self,\n    (b, c): Pair,\n) {}"));
        assert!(is_refused("fn f<F: Fn(u8) -> u8>(f: F, (b, c): Pair) {}"));
    }

    #[test]
    fn a_function_after_a_blank_line_is_reported_once() {
        let expected = ["a.rs:2: a parameter of the function is a tuple pattern"];
        assert_eq!(complaints("a.rs", "\nfn f((a, b): Pair) {}\n"), expected);
    }

    #[test]
    fn a_parameter_may_have_a_tuple_in_its_type() {
        assert!(!is_refused("fn f(pair: (u8, u8), map: Map<u8, (u8, u8)>) -> (u8, u8) {}"));
        assert!(!is_refused("fn f((): ()) {}"));
    }
}
