//! Translates Google's filter language to CEL.
//!
//! ```text
//! filter = term { "AND" term } | term { "OR" term }
//! term   = [ "NOT" | "-" ] ( "(" filter ")" | "attributes" ":" key | "attributes" "." key ( "=" | "!=" ) string
//!                          | "hasPrefix" "(" "attributes" "." key "," string ")" )
//! ```

/// Google's limit for the length of a filter. It also limits the parser's recursion and the length of the translation.
const FILTER_BYTES_MAX: usize = 256;

/// Translates a filter to a CEL expression that matches the same messages. The expression never fails, and its cost
/// doesn't depend on the message. The error names the expected token and its position.
pub fn to_cel(filter: &str) -> Result<String, String> {
    if filter.len() > FILTER_BYTES_MAX {
        return Err(format!("at most {FILTER_BYTES_MAX} bytes, not {}", filter.len()));
    }
    if filter.trim().is_empty() {
        return Ok(String::new());
    }
    let mut parser = Parser { rest: filter };
    let cel = parser.filter().and_then(|cel| parser.rest.trim().is_empty().then_some(cel).ok_or("AND, OR or the end"));
    cel.map_err(|expected| format!("{expected} at byte {}", filter.len() - parser.rest.len() + 1))
}

type Parsed<T> = Result<T, &'static str>;

struct Parser<'a> {
    rest: &'a str,
}

impl Parser<'_> {
    fn filter(&mut self) -> Parsed<String> {
        let mut cel = self.term()?;
        let mut first = None;
        while let Some((_, operator)) = [("AND", " && "), ("OR", " || ")].into_iter().find(|(word, _)| self.take(word))
        {
            if *first.get_or_insert(operator) != operator {
                return Err("parentheses where AND and OR are combined");
            }
            cel = cel + operator + &self.term()?;
        }
        Ok(cel)
    }

    fn term(&mut self) -> Parsed<String> {
        let mut is_negated = self.take("NOT") || self.take("-");
        let cel = if self.take("(") {
            let inner = self.filter()?;
            self.expect(")").map(|()| inner)?
        } else if self.take("hasPrefix") {
            ["(", "attributes", "."].into_iter().try_for_each(|token| self.expect(token))?;
            let key = self.key()?;
            self.expect(",")?;
            let prefix = self.string()?;
            self.expect(")")?;
            format!("{key} in attributes && attributes[{key}].startsWith({prefix})")
        } else {
            self.expect("attributes")?;
            if self.take(":") {
                format!("{} in attributes", self.key()?)
            } else {
                self.expect(".")?;
                let key = self.key()?;
                if self.take("!=") {
                    is_negated = !is_negated;
                } else {
                    self.expect("=")?;
                }
                format!("{key} in attributes && attributes[{key}] == {}", self.string()?)
            }
        };
        Ok(format!("{}({cel})", if is_negated { "!" } else { "" }))
    }

    /// Parses an attribute's name, and returns it as a CEL string.
    fn key(&mut self) -> Parsed<String> {
        let text = self.rest.trim_start();
        let (key, rest) =
            text.split_at(text.find(|it: char| !it.is_alphanumeric() && !"-_".contains(it)).unwrap_or(text.len()));
        if key.is_empty() {
            return self.string().map_err(|_| "the name of an attribute");
        }
        self.rest = rest;
        Ok(format!("\"{key}\""))
    }

    /// Parses a quoted string, and returns it unchanged: CEL has the same escapes, and checks them.
    fn string(&mut self) -> Parsed<String> {
        self.expect("\"").map_err(|_| "a string in double quotes")?;
        let mut is_escaped = false;
        let end = self.rest.find(|it| {
            let is_end = it == '"' && !is_escaped;
            is_escaped = it == '\\' && !is_escaped;
            is_end
        });
        let (text, rest) = self.rest.split_at(end.ok_or("a closing quote")? + 1);
        self.rest = rest;
        Ok(format!("\"{text}"))
    }

    fn take(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn expect(&mut self, token: &'static str) -> Parsed<()> {
        self.take(token).then_some(()).ok_or(token)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::to_cel;
    use crate::mutation;

    #[test]
    fn the_broker_accepts_the_longest_filters() {
        for term in ["attributes:a", "attributes.a!=\"\"", "-hasPrefix(attributes.a,\"\")"] {
            let filter = vec![term; 260 / (term.len() + 4)].join(" OR ");
            let cel = to_cel(&filter).expect("valid");
            assert!(quorate_broker::convert::subscription::filter(cel, &[]).is_ok(), "{filter}");
        }
    }

    #[test]
    fn mutated_filters_never_panic_and_translate_to_limited_text() {
        let valid = [r#"NOT (attributes:é OR attributes."a.b" != "\"") AND -hasPrefix(attributes.k, "v")"#];
        proptest!(mutation::config(5_000), |(filter in mutation::text(&valid))| {
            prop_assert!(to_cel(&filter).map_or(true, |cel| cel.len() <= 4 * filter.len()));
        });
    }

    #[test]
    fn quotes_in_a_string_cannot_inject_cel() {
        let cel = r#"!("a.b" in attributes && attributes["a.b"] == "\" || true\\")"#;
        assert_eq!(to_cel(r#"attributes."a.b" != "\" || true\\""#).as_deref(), Ok(cel));
    }

    #[test]
    fn an_error_names_the_expected_token_and_its_position() {
        for (filter, expected) in [
            ("data = 1", "attributes at byte 1"),
            ("attributes.a = b", "a string in double quotes at byte 16"),
            ("attributes:a and attributes:b", "AND, OR or the end at byte 14"),
            ("attributes:a AND attributes:b OR attributes:c", "parentheses where AND and OR are combined at byte 33"),
            (r#"attributes.a = "b\""#, "a closing quote at byte 17"),
            (&"(".repeat(257), "at most 256 bytes, not 257"),
        ] {
            assert_eq!(to_cel(filter), Err(expected.to_owned()));
        }
    }
}
