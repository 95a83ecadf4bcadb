//! ApiVersions: the offered APIs, and the features from which clients choose their protocols.

use quorate_kafka_wire::messages::ApiVersionsResponse;
use quorate_kafka_wire::messages::api_versions_response::{ApiVersion, FinalizedFeatureKey, SupportedFeatureKey};
use quorate_kafka_wire::{Api, ErrorCode};
use quorate_model::level::{KAFKA_LEVEL, SHARE_GROUPS_LEVEL};

use crate::dispatch::is_for_share_groups;

/// The names and levels of the features that are always offered: KIP-848's consumer groups, and KIP-890's transactions.
const FEATURES: [(&str, i16); 2] = [("group.version", 1), ("transaction.version", 2)];

/// The feature of share groups, at the level that includes dead-letter topics.
const SHARE_FEATURE: (&str, i16) = ("share.version", 2);

/// Returns the response, and the version in which to encode it. A client that asks in a newer version than the node
/// offers gets an error and the offered versions of ApiVersions. That response is encoded in version 0, which every
/// client can read, and the client asks again.
pub(crate) fn api_versions(version: i16, offers_share_groups: bool) -> (i16, ApiVersionsResponse) {
    let range = |api: &Api| ApiVersion {
        api_key: api.key(),
        min_version: *api.versions().start(),
        max_version: *api.versions().end(),
    };
    if !Api::ApiVersions.versions().contains(&version) {
        let error_code = ErrorCode::UNSUPPORTED_VERSION;
        let api_keys = vec![range(&Api::ApiVersions)];
        return (0, ApiVersionsResponse { error_code, api_keys, ..Default::default() });
    }

    // Each feature is supported at exactly one level. Clients that ask in version 3 would reject a range of levels that
    // starts at 0 (KAFKA-17011).
    let supported = |(name, level): (&str, i16)| SupportedFeatureKey {
        name: name.to_owned(),
        min_version: level,
        max_version: level,
    };
    let finalized = |(name, level): (&str, i16)| FinalizedFeatureKey {
        name: name.to_owned(),
        min_version_level: level,
        max_version_level: level,
    };
    let features = || FEATURES.into_iter().chain(offers_share_groups.then_some(SHARE_FEATURE));

    // ShareGroupHeartbeat is offered even while the cluster's feature level refuses share groups. Otherwise
    // librdkafka's share consumer would send nothing and wait in silence, and neither it nor the operator would learn
    // of the unfinished upgrade.
    let is_offered =
        |api: &&Api| offers_share_groups || !is_for_share_groups(**api) || **api == Api::ShareGroupHeartbeat;
    let response = ApiVersionsResponse {
        api_keys: Api::ALL.iter().filter(is_offered).map(range).collect(),
        supported_features: features().map(supported).collect(),
        finalized_features_epoch: if offers_share_groups { SHARE_GROUPS_LEVEL } else { KAFKA_LEVEL }.into(),
        finalized_features: features().map(finalized).collect(),
        ..Default::default()
    };
    (version, response)
}
