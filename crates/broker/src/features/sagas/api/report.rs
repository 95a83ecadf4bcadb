//! Stores the outcome of an attempt.

use prost::Message as _;
use quorate_model::Reason;
use quorate_model::access::Resource;
use quorate_model::saga::SagaEvent;
use quorate_proto::v1;
use quorate_proto::v1::report_saga_step_request::Outcome;
use serde_json::Value;

use super::retries::UNCOUNTED_PAUSE;
use super::token::REPORTED;
use super::{millis, topic_of};
use crate::access::quotas::Meters;
use crate::delivery::dispatch::AckAction;
use crate::features::sagas;
use crate::features::sagas::engine::token::Token;
use crate::log::convert;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::session::operations::unary_operations;
use crate::session::permissions::on_token;
use crate::session::{Admission, Session};

/// The most pages of a stream that are searched for an earlier report. One page isn't enough, because a large claim can
/// fill it.
const REPORT_PAGES_MAX: usize = 8;

unary_operations! {
    /// Stores the outcome of an attempt.
    report_saga_step(ReportSagaStepRequest) -> ReportSagaStepResponse = handle_report_saga_step;
}

impl Session {
    async fn handle_report_saga_step(
        &self,
        request: v1::ReportSagaStepRequest,
        deadline: Deadline,
    ) -> Result<v1::ReportSagaStepResponse, ApiError> {
        let topic = topic_of(&request.bus)?;
        let token = Token::of_request(&request.bus, &request.token)?;
        let event = match &request.outcome {
            Some(Outcome::Result(_)) if token.step.starts_with("undo:") => SagaEvent::Succeeded(Value::Null),
            Some(Outcome::Result(text)) => match sagas::convert::parse_json("result", text) {
                Err(error) if error.reason() == Reason::MessageTooLarge => {
                    SagaEvent::Failed(error.message().to_owned())
                }
                result => SagaEvent::Succeeded(result?),
            },
            Some(Outcome::Error(error)) if request.permanent => SagaEvent::FailedPermanently(error.clone()),
            Some(Outcome::Error(error)) => SagaEvent::Failed(error.clone()),
            Some(Outcome::Untouched(true)) => SagaEvent::Released,
            Some(Outcome::Untouched(false)) | None => return Err(ApiError::missing("result, error or untouched")),
        };

        let ack_id = token.ack_id.to_string();
        let accepted = loop {
            let Some(stored) = self.find_saga(&topic, token.saga_id, deadline).await? else { break false };
            if !token.has_claimed(&stored) {
                // The token's claim isn't the current state, so this may be a repeated report. The search for the
                // earlier report only reads, so it is subject to the quota for reading.
                let reads = Admission { spends: Some(Resource::Out), ..Admission::default() };
                let meters = self.enter(reads, &|needs| on_token(needs, &request.bus, &request.token)).await?;
                break self.was_reported(&topic, &token, &meters, deadline).await?;
            }

            let counts = match &event {
                SagaEvent::Failed(error) => self.counts_failure(&request.bus, &token, &stored, error, deadline).await,
                _ => true,
            };
            let stored_event = if counts { event.clone() } else { SagaEvent::Released };
            let mut change = self.saga_change(stored, stored_event, Some((REPORTED, &ack_id)))?;
            if !counts {
                change.deliver_at(self.now_ms().saturating_add(millis(UNCOUNTED_PAUSE)));
            }
            if self.change_saga(change, deadline).await?.is_some() {
                break true;
            }
        };

        if accepted {
            // Only a success is an `Ack`, which tells the subscription's circuit breaker that the step works. Other
            // outcomes settle the delivery with `Dismiss`: even a permanent error doesn't show that the worker's
            // dependency works.
            let action = if matches!(event, SagaEvent::Succeeded(_)) { AckAction::Ack } else { AckAction::Dismiss };
            self.settle_token(&request.bus, &token, &action, deadline).await;
        }
        Ok(v1::ReportSagaStepResponse { accepted })
    }

    /// Whether an earlier request has stored an outcome for this token. Charges the pages that it reads.
    async fn was_reported(
        &self,
        topic: &str,
        token: &Token<'_>,
        meters: &Meters,
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        let ack_id = token.ack_id.to_string();
        let mut after = convert::message_id(token.ack_id.partition, token.ack_id.position.offset());
        for _ in 0..REPORT_PAGES_MAX {
            let request =
                v1::ReadStreamRequest { topic: topic.to_owned(), key: token.saga_id.to_owned(), after, last: false };
            let page = match self.handle_read_stream(request, deadline).await {
                Err(error) if error.reason() == Reason::VersionNotFound => break,
                page => page?,
            };
            meters.charge(Resource::Out, page.encoded_len());
            let mut messages = page.events.iter().filter_map(|event| event.message.as_ref());
            if messages.any(|message| message.attributes.get(REPORTED) == Some(&ack_id)) {
                return Ok(true);
            }
            if !page.more {
                break;
            }
            after = page.version;
        }
        Ok(false)
    }
}
