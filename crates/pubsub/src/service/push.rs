//! Converts Google's push configuration from and to a subscription's push destination.

use quorate_broker::Session;
use quorate_model::controls::{ControlsChange, PUSH_CONCURRENCY_DEFAULT, Push, PushFormat};

use super::errors::unsupported;
use super::{Result, fields};
use crate::google as g;
use crate::google::push_config::{NoWrapper, Wrapper};

/// The only attribute of a push configuration. It selects the version of the wrapped format.
const VERSION_ATTRIBUTE: &str = "x-goog-version";

/// The change that sets a push configuration. An empty endpoint makes a pull subscription. Settings that Google's API
/// lacks keep their `present` values.
pub(super) fn change(given: Option<&g::PushConfig>, present: Option<&Push>) -> Result<ControlsChange> {
    let Some(given) = given.filter(|given| !given.push_endpoint.is_empty()) else {
        return Ok(ControlsChange { push: Some(None), ..ControlsChange::default() });
    };
    // An OIDC token is refused, because only Google can sign it, and an endpoint that expects one would refuse every
    // message.
    if given.oidc_token.as_ref().is_some_and(|token| *token != Default::default()) {
        return Err(unsupported("push_config.oidc_token"));
    }
    let is_known = |name: &str, value: &str| name == VERSION_ATTRIBUTE && matches!(value, "v1" | "v1beta2");
    if let Some((name, value)) = given.attributes.iter().find(|(name, value)| !is_known(name, value)) {
        return Err(fields::invalid(
            "push_config.attributes",
            &format!("{name}={value}"),
            "x-goog-version=v1, or none",
        ));
    }
    let format = match given.wrapper {
        Some(Wrapper::NoWrapper(NoWrapper { write_metadata: true })) => PushFormat::RawWithHeaders,
        Some(Wrapper::NoWrapper(_)) => PushFormat::Raw,
        None if present.is_some_and(|present| present.format == PushFormat::CloudEvent) => PushFormat::CloudEvent,
        Some(Wrapper::PubsubWrapper(_)) | None => PushFormat::Wrapped,
    };
    let max_concurrency = present.map_or(PUSH_CONCURRENCY_DEFAULT, |present| present.max_concurrency);
    let push = Push { url: given.push_endpoint.clone(), format, max_concurrency, key: None };
    Ok(ControlsChange { push: Some(Some(push)), keeps_key: true, ..ControlsChange::default() })
}

pub(super) fn shown(session: &Session, subscription: &str, push: Option<&Push>) -> g::PushConfig {
    let Some(push) = push else { return g::PushConfig::default() };
    let wrapper = match push.format {
        PushFormat::Wrapped | PushFormat::CloudEvent => None,
        PushFormat::Raw => Some(Wrapper::NoWrapper(NoWrapper { write_metadata: false })),
        PushFormat::RawWithHeaders => Some(Wrapper::NoWrapper(NoWrapper { write_metadata: true })),
    };
    let attributes = [(VERSION_ATTRIBUTE.to_owned(), "v1".to_owned())].into();
    g::PushConfig { push_endpoint: session.push_url(subscription, push), attributes, oidc_token: None, wrapper }
}

/// Applies one path of an update mask below `push_config`. Returns false for an unknown field.
pub(super) fn merge(field: &str, given: g::PushConfig, merged: &mut g::PushConfig) -> bool {
    match field {
        "" => *merged = given,
        ".push_endpoint" => merged.push_endpoint = given.push_endpoint,
        ".attributes" => merged.attributes = given.attributes,
        ".oidc_token" => merged.oidc_token = given.oidc_token,
        ".pubsub_wrapper" | ".no_wrapper" | ".no_wrapper.write_metadata" => merged.wrapper = given.wrapper,
        _ => return false,
    }
    true
}
