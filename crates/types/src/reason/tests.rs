use std::collections::BTreeSet;

use super::{Executed, Reason, RetryAdvice};

#[test]
fn reason_names_are_unique_and_parse_back() {
    let names: BTreeSet<_> = Reason::ALL.iter().map(|reason| reason.as_str()).collect();
    assert_eq!(names.len(), Reason::ALL.len());
    for &reason in Reason::ALL {
        assert_eq!(Reason::parse(reason.as_str()), Some(reason));
        assert_eq!(Reason::parse(&reason.as_str().to_lowercase()), Some(reason));
    }
    assert_eq!(Reason::parse("NO_SUCH_REASON"), None);
}

#[test]
fn unknown_outcomes_are_never_retried_without_a_producer_id() {
    for &reason in Reason::ALL {
        if reason.executed() == Executed::Maybe {
            assert!(matches!(reason.retry(), RetryAdvice::OnlyWithProducer | RetryAdvice::Surface), "{reason}");
        }
    }
}

#[test]
fn the_advice_on_an_unknown_outcome_names_the_deduplication_id() {
    // A client without an SDK has no producer id.
    assert!(Reason::CommitUnknown.advice().contains("deduplication id"));
    assert!(Reason::CommitUnknown.retry().to_string().contains("deduplication id"));
}

#[test]
fn summaries_and_advice_are_one_line_and_end_with_a_period() {
    for &reason in Reason::ALL {
        for text in [reason.summary(), reason.advice()] {
            assert!(text.ends_with('.') && !text.contains('\n'), "{reason}: {text}");
        }
    }
}
