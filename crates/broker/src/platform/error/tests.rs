use super::*;

#[test]
fn status_carries_reason_metadata_and_retry_advice() {
    let status = ApiError::new(Reason::Overloaded, "too much").with("limit", &7).into_status();
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert_eq!(reason_of(&status), Some(Reason::Overloaded));
    // `tonic_types` can decode the details.
    let details = tonic_types::StatusExt::get_error_details(&status);
    let info = details.error_info().expect("error info");
    assert_eq!((info.domain.as_str(), info.metadata["limit"].as_str()), ("quorate", "7"));
    assert_eq!(info.metadata["executed"], "no");
    assert_eq!(details.retry_info().and_then(|info| info.retry_delay), Some(BACK_OFF));
}

#[test]
fn unsupported_feature_error_names_the_older_nodes() {
    let info = |level| quorate_model::NodeInfo {
        client_address: String::new(),
        peer_address: String::new(),
        store_id: 0,
        zone: String::new(),
        level,
    };
    let nodes = [(1, 2), (2, 1), (3, 1)].map(|(node, level)| (NodeId::new(node), info(level)));
    let mut upgraded_in_part = ClusterMap::default();
    upgraded_in_part.nodes.extend(nodes);
    let refused = ApiError::not_yet_supported(2, &upgraded_in_part);
    assert!(refused.message().contains("nodes 2,3 hold the upgrade or run an older"), "{}", refused.message());
}

#[test]
fn an_error_status_from_another_node_is_forwarded_unchanged() {
    let made = ApiError::topic_not_found("books").into_status();
    let passed = ApiError::received(&made);
    assert_eq!(passed.reason(), Reason::TopicNotFound);
    assert_eq!(passed.into_status().details(), made.details());
}

#[test]
fn the_shutdown_of_another_node_is_reported_as_a_missing_leader() {
    let node = NodeId::new(2);
    let draining = ApiError::draining().into_status();
    for error in [ApiError::from_peer(node, &draining), ApiError::lost(node, &draining)] {
        assert_eq!((error.reason(), error.message()), (Reason::NoLeader, "node 2 is shutting down"));
    }
}
