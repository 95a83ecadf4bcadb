//! No client is refused for lack of an API key or a right: an open cluster serves everybody, and in a closed one all
//! clients have a key.

use crate::history::{Action, History};

/// Reasons in the errors of such refusals.
const REFUSALS: [&str; 3] = ["UNAUTHENTICATED", "PERMISSION_DENIED", "TLS_REQUIRED"];

pub(super) fn check(history: &History) -> Vec<String> {
    let refused = history.events.iter().filter_map(|event| match &event.action {
        Action::Publish { why, .. }
        | Action::Read { why, .. }
        | Action::Acknowledge { why, .. }
        | Action::Return { why, .. }
        | Action::Topic { why, .. }
            if REFUSALS.iter().any(|refusal| why.contains(refusal)) =>
        {
            Some(format!("{} ms: {} was refused: {why}", event.at_ms, event.process))
        }
        _ => None,
    });
    refused.collect()
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::checker::script::Script;
    use crate::history::{Action, DeliveryOptions};

    #[test]
    fn an_access_error_is_a_violation_but_a_timeout_is_not() {
        let complaints = |why: &str| {
            let message = "m1".to_owned();
            let why = why.to_owned();
            let action =
                Action::Publish { message, partition: 0, terms: DeliveryOptions::default(), offset: None, why };
            check(&Script::new().remark(action).history()).len()
        };
        assert_eq!(complaints("UNAUTHENTICATED: the request has no API key"), 1);
        assert_eq!(complaints("DEADLINE_EXCEEDED: no answer"), 0);
    }
}
