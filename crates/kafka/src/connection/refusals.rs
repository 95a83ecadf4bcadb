//! Tells the operator of requests that the node refuses, because their clients often tell nobody.

use quorate_broker::Principal;
use quorate_kafka_wire::{Api, RequestHeader};
use quorate_model::diagnosis::ClientRefusal;

pub(super) fn report(principal: &Principal, header: &RequestHeader, refusal: ClientRefusal) {
    let request = match Api::from_key(header.api_key) {
        Some(api) => format!("{} version {}", api.name(), header.version),
        None => format!("API {} version {}", header.api_key, header.version),
    };
    principal.report_refusal(&header.client_id, &request, refusal);
}

/// Reports a request whose API or version isn't offered.
pub(super) fn report_unsupported(principal: &Principal, header: &RequestHeader) {
    let is_too_old = Api::from_key(header.api_key).is_some_and(|api| header.version < *api.versions().start());
    report(principal, header, if is_too_old { ClientRefusal::TooOld } else { ClientRefusal::NotOffered });
}
