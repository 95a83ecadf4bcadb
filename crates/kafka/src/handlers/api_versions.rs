//! ApiVersions: the offered APIs, and the features from which clients choose their protocols.

use quorate_kafka_wire::messages::ApiVersionsResponse;
use quorate_kafka_wire::messages::api_versions_response::{ApiVersion, FinalizedFeatureKey, SupportedFeatureKey};
use quorate_kafka_wire::{Api, ErrorCode};

/// The names and levels of the offered features: KIP-848's consumer groups, KIP-890's transactions, and share groups
/// with dead-letter topics.
const FEATURES: [(&str, i16); 3] = [("group.version", 1), ("transaction.version", 2), ("share.version", 2)];

/// The version of [`FEATURES`]. Clients ignore a list with a lower epoch than one that they have seen, so it must never
/// decrease from one release to the next.
const FEATURES_EPOCH: i64 = 5;

/// Returns the response, and the version in which to encode it. A client that asks in a newer version than the node
/// offers gets an error and the offered versions of ApiVersions. That response is encoded in version 0, which every
/// client can read, and the client asks again.
pub(crate) fn api_versions(version: i16) -> (i16, ApiVersionsResponse) {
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

    let response = ApiVersionsResponse {
        api_keys: Api::ALL.iter().map(range).collect(),
        supported_features: FEATURES.map(supported).into(),
        finalized_features_epoch: FEATURES_EPOCH,
        finalized_features: FEATURES.map(finalized).into(),
        ..Default::default()
    };
    (version, response)
}
