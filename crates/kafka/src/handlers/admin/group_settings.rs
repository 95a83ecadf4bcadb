//! The settings of groups, in `DescribeConfigs` and in both requests that change settings. Only share groups have any.

use std::collections::BTreeMap;

use quorate_broker::ApiError;
use quorate_broker::kafka_share::SHARE_SETTINGS;
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::describe_configs_response::DescribeConfigsResourceResult as Entry;

use super::describe::entry;
use super::refusal::{Refusal, quoted};
use super::values::{Change, DELETE, SET, SOURCE_DEFAULT};
use crate::call::Call;

/// The `config_source` of a value that was set on the group.
const SOURCE_GROUP: i8 = 8;

pub(super) async fn describe(call: &Call, group: &str) -> Result<Vec<Entry>, Refusal> {
    let set = call.session.effective_share_settings(group).await.map_err(|error| refusal(&error))?;
    let described = SHARE_SETTINGS.iter().map(|setting| {
        let (value, source) = set.get(setting.name).map_or((setting.default, SOURCE_DEFAULT), |it| (it, SOURCE_GROUP));
        let documentation = Some(setting.documentation.to_owned());
        Entry { read_only: false, documentation, ..entry(setting.name, setting.kind, value.to_owned(), source) }
    });
    Ok(described.collect())
}

/// Changes the settings of a share group. With `replaces`, the settings that aren't named return to their defaults.
pub(super) async fn alter(
    call: &Call,
    group: &str,
    asked: &[Change<'_>],
    replaces: bool,
    validate_only: bool,
) -> Result<(), Refusal> {
    let mut changes = BTreeMap::new();
    for &(name, operation, value) in asked {
        let invalid = |code, why: &str| Err(Refusal::new(code, format!("{} {why}", quoted(name))));
        let value = match (operation, value) {
            (SET, Some(value)) => Some(value.trim().to_owned()),
            (SET, None) => return invalid(ErrorCode::INVALID_REQUEST, "has no value"),
            (DELETE, _) => None,
            _ => return invalid(ErrorCode::INVALID_CONFIG, "is not a list; set it or delete it"),
        };
        if changes.insert(name.to_owned(), value).is_some() {
            return invalid(ErrorCode::INVALID_REQUEST, "is named more than once");
        }
    }
    if replaces {
        let set = call.session.share_settings(group).await.map_err(|error| refusal(&error))?;
        set.into_keys().for_each(|name| _ = changes.entry(name).or_default());
    }
    call.session.configure_share_group(group, changes, validate_only).await.map_err(|error| refusal(&error))
}

fn refusal(error: &ApiError) -> Refusal {
    let refusal = Refusal::of(error, ErrorCode::INVALID_CONFIG);
    let is_denied = refusal.code == ErrorCode::TOPIC_AUTHORIZATION_FAILED;
    if is_denied { Refusal { code: ErrorCode::GROUP_AUTHORIZATION_FAILED, ..refusal } } else { refusal }
}
