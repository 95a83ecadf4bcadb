//! The syntax of retry policies: `immediate`, `fixed:5s`, `linear:1s+2s..1m`, `exponential:1s..10m`,
//! `exponential:1s..10m~50%` with explicit jitter, `list:1s,5s,30s`.

use quorate_client::RetryPolicy;
use quorate_model::period::{duration_text, parse_duration};
use std::time::Duration;

const FORMS: &str =
    "write immediate, fixed:5s, linear:1s+2s..1m, exponential:1s..10m, exponential:1s..10m~50% or list:1s,5s,30s";

/// Parses a policy. The broker checks its limits.
pub(crate) fn policy(text: &str) -> Result<RetryPolicy, String> {
    let (kind, rest) = text.split_once(':').unwrap_or((text, ""));
    match kind {
        "immediate" if !text.contains(':') => Ok(RetryPolicy::Immediate),
        "fixed" => Ok(RetryPolicy::Fixed { pause: pause(rest)? }),
        "linear" => {
            let (growing, maximum) = parts(rest, "..")?;
            let (first, step) = parts(growing, "+")?;
            Ok(RetryPolicy::Linear { first: pause(first)?, step: pause(step)?, maximum: pause(maximum)? })
        }
        "exponential" => {
            let (range, jitter_percent) = match rest.split_once('~') {
                Some((range, jitter)) => (range, Some(percent(jitter)?)),
                None => (rest, None),
            };
            let (minimum, maximum) = parts(range, "..")?;
            Ok(RetryPolicy::Exponential { minimum: pause(minimum)?, maximum: pause(maximum)?, jitter_percent })
        }
        "list" => {
            Ok(RetryPolicy::Explicit { pauses: rest.split(',').map(pauses).collect::<Result<Vec<_>, _>>()?.concat() })
        }
        _ => Err(FORMS.to_owned()),
    }
}

/// Formats a policy in the syntax of `--retry`.
pub(crate) fn text(policy: &RetryPolicy) -> String {
    match policy {
        RetryPolicy::Immediate => "immediate".to_owned(),
        RetryPolicy::Fixed { pause } => format!("fixed:{}", written(*pause)),
        RetryPolicy::Linear { first, step, maximum } => {
            format!("linear:{}+{}..{}", written(*first), written(*step), written(*maximum))
        }
        RetryPolicy::Exponential { minimum, maximum, jitter_percent } => {
            let jitter = jitter_percent.map(|percent| format!("~{percent}%")).unwrap_or_default();
            format!("exponential:{}..{}{jitter}", written(*minimum), written(*maximum))
        }
        RetryPolicy::Explicit { pauses } => {
            let pauses: Vec<String> = pauses.iter().map(|pause| written(*pause)).collect();
            format!("list:{}", pauses.join(","))
        }
    }
}

/// Formats a duration without spaces.
pub(super) fn written(duration: Duration) -> String {
    duration_text(duration).replace(' ', "")
}

fn parts<'a>(text: &'a str, separator: &str) -> Result<(&'a str, &'a str), String> {
    text.split_once(separator).ok_or_else(|| FORMS.to_owned())
}

fn pause(text: &str) -> Result<Duration, String> {
    parse_duration(text).map_err(|error| format!("{text:?} is no duration: {error}; {FORMS}"))
}

/// Parses the part of a list between two commas. Blanks separate pauses too, except before a smaller unit: `1s 5s` are
/// two pauses, and `1h 30m` is one.
fn pauses(text: &str) -> Result<Vec<Duration>, String> {
    pause(text)?;
    let is_number = |letter: char| letter.is_ascii_digit() || letter == '.';
    // In `5 s`, the unit belongs to the word before.
    let mut words = Vec::<String>::new();
    for word in text.split_whitespace() {
        match words.last_mut().filter(|_| !word.starts_with(is_number)) {
            Some(last) => last.push_str(word),
            None => words.push(word.to_owned()),
        }
    }
    let mut pauses = Vec::<Duration>::new();
    let mut last_unit = None;
    for word in &words {
        let units: Vec<_> = word.split(is_number).filter_map(|unit| pause(&format!("1{unit}")).ok()).collect();
        match pauses.last_mut().filter(|_| units.first().copied() < last_unit) {
            Some(last) => *last += pause(word)?,
            None => pauses.push(pause(word)?),
        }
        last_unit = units.last().copied();
    }
    Ok(pauses)
}

fn percent(text: &str) -> Result<u32, String> {
    let number = text.strip_suffix('%').and_then(|number| number.parse().ok());
    number.ok_or_else(|| format!("{text:?} is no percentage; {FORMS}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_retry_policy_round_trips() {
        let s = Duration::from_secs;
        let cases = [
            ("immediate", RetryPolicy::Immediate),
            ("fixed:5s", RetryPolicy::Fixed { pause: s(5) }),
            ("linear:1s+2s..1m", RetryPolicy::Linear { first: s(1), step: s(2), maximum: s(60) }),
            (
                "exponential:500ms..1h30m",
                RetryPolicy::Exponential {
                    minimum: Duration::from_millis(500),
                    maximum: s(5_400),
                    jitter_percent: None,
                },
            ),
            (
                "exponential:1s..10m~0%",
                RetryPolicy::Exponential { minimum: s(1), maximum: s(600), jitter_percent: Some(0) },
            ),
            ("list:1s,5s,30s", RetryPolicy::Explicit { pauses: vec![s(1), s(5), s(30)] }),
        ];
        for (written, expected) in cases {
            assert_eq!(policy(written), Ok(expected.clone()), "{written}");
            assert_eq!(text(&expected), written);
        }
    }

    #[test]
    fn blanks_separate_the_pauses_of_a_list_unless_the_units_descend() {
        let cases = [
            ("list:1s 5s 10s", "list:1s,5s,10s"),
            ("list:1h 30m", "list:1h30m"),
            ("list:30s 1m 1m 30s 2m", "list:30s,1m,1m30s,2m"),
            ("list: 1s, 5s  10s ,1h 30m", "list:1s,5s,10s,1h30m"),
            ("list:5 s 10 s 1 min 30 s", "list:5s,10s,1m30s"),
            ("list:1m30s 45s", "list:1m30s,45s"),
        ];
        for (written, meant) in cases {
            assert_eq!(policy(written).as_ref().map(text).as_deref(), Ok(meant), "{written}");
        }
    }

    #[test]
    fn an_invalid_policy_is_rejected_with_the_valid_forms() {
        for wrong in [
            "",
            "never",
            "immediate:",
            "immediate:1s",
            "fixed",
            "fixed:",
            "fixed:soon",
            "linear:1s",
            "linear:1s..2s",
            "linear:1s+..2s",
            "exponential:1s",
            "exponential:1s..",
            "exponential:1s..2s~",
            "exponential:1s..2s~20",
            "exponential:1s..2s~-1%",
            "list:",
            "list:1s,",
            "list:1s;2s",
            "fixed:-1s",
        ] {
            let refused = policy(wrong).expect_err(wrong);
            assert!(refused.contains("exponential:1s..10m"), "{wrong}: {refused}");
        }
    }
}
