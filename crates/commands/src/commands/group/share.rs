//! Kafka's share groups in `quorate group`. That command only shows them: a share group's state is kept in
//! subscriptions, which `quorate subscription` changes.

use super::{abridged, or_dash};
use crate::failure::Failure;
use crate::output::{split_lines, table};
use quorate_client::{ClientError, ShareGroup};
use serde_json::{Value, json};

pub(super) fn summary(group: &ShareGroup) -> Value {
    json!({
        "name": group.name, "protocol": "share", "state": group.state, "member_count": group.member_count,
        "subscriptions": group.subscriptions,
    })
}

pub(super) fn details(group: &ShareGroup) -> Value {
    let members = group
        .members
        .iter()
        .map(|it| json!({ "member_id": it.member_id, "client_id": it.client_id, "client_host": it.client_host }));
    let mut object = summary(group);
    object["members"] = members.collect();
    object
}

/// The section that follows the consumer groups in a list. It is empty if there are no share groups.
pub(super) fn section(groups: &[ShareGroup]) -> Vec<String> {
    if groups.is_empty() {
        return Vec::new();
    }

    let row = |group: &ShareGroup| {
        vec![group.name.clone(), group.state.clone(), group.member_count.to_string(), abridged(&group.subscriptions)]
    };
    let mut lines = vec![String::new()];
    lines.extend(split_lines(&table(&["share group", "state", "members", "subscriptions"], groups.iter().map(row))));
    lines
}

pub(super) fn describe(group: &ShareGroup) -> Vec<String> {
    let mut facts = vec![("name", group.name.as_str()), ("type", "share group"), ("state", group.state.as_str())];
    facts.extend(group.subscriptions.iter().map(|name| ("subscription", name.as_str())));
    let mut lines = Vec::from_iter(facts.iter().map(|(name, value)| format!("{name:<13}{value}")));

    if !group.members.is_empty() {
        let rows = group
            .members
            .iter()
            .map(|it| Vec::from([&it.member_id, &it.client_id, &it.client_host].map(|text| or_dash(Some(text)))));
        lines.push(String::new());
        lines.extend(split_lines(&table(&["member", "client", "host"], rows)));
    }
    lines
}

/// Whether a request has failed because it has named a share group.
pub(super) fn is_refusal(error: &ClientError) -> bool {
    error.metadata().contains_key("share_group")
}

/// The failure of `group seek` for a share group. Its advice names the command that moves the group.
pub(super) fn seek_failure(error: ClientError) -> Failure {
    let subscription = error.metadata().get("subscription").map_or("SUBSCRIPTION", String::as_str);
    let advice = format!(
        "move each of its subscriptions, as in `quorate subscription seek {subscription} --to earliest`, or use \
         `kafka-share-groups.sh --reset-offsets`"
    );
    Failure::from(error).advise(advice)
}

/// The failure of `group delete`. For a share group, its advice names the commands that delete one.
pub(super) fn delete_failure(error: ClientError) -> Failure {
    if !is_refusal(&error) {
        return error.into();
    }
    let advice = "use `kafka-share-groups.sh --delete`, or `quorate subscription delete` for each of its subscriptions";
    Failure::from(error).advise(advice)
}
