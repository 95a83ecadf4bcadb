//! Delivery controls and update times in the metadata group.

use std::collections::BTreeMap;

use quorate_model::controls::{BreakerPolicy, ControlsChange, DeliveryControls, Push, PushFormat, SigningKey};
use quorate_model::level::command_level;
use quorate_model::meta::details::{Details, SubscriptionCommand};
use quorate_model::meta::numbered::{self, Setting};
use quorate_model::{
    Attribution, AuditedCommand, ClusterMap, MetaCommand, MetaMachine, MetaRejected, NewSubscription, NewTopic,
    NodeCommand, NodeId, NodeInfo, Reply, Retention, RetryPolicy, SubscriptionChange, SubscriptionId, TopicId,
};

use crate::checkpoint_formats::without_parts;

const BILLING: SubscriptionId = SubscriptionId::new(1);

/// Applies a command as a caller's request that arrived at `time_ms`.
fn ask(machine: &mut MetaMachine, time_ms: u64, command: &MetaCommand) -> Result<(), MetaRejected> {
    let audited = AuditedCommand::new(String::new(), String::new(), time_ms, command);
    let command = MetaCommand::decode(&MetaCommand::Attributed(audited, Attribution::default()).encode()).unwrap();
    match machine.apply(command).reply {
        Reply::Meta(outcome) => outcome.map(drop),
        other => panic!("{other:?}"),
    }
}

fn with_subscription() -> MetaMachine {
    let mut machine = MetaMachine::new();
    machine.apply(MetaCommand::Node(NodeCommand::Register { node: NodeId::new(1), info: node() }));
    let topic = NewTopic {
        time_ms: 1,
        request_id: String::new(),
        name: "orders".parse().unwrap(),
        partitions: 1,
        replication_factor: None,
        retention: Retention::default(),
        max_message_bytes: 1,
        labels: BTreeMap::new(),
    };
    ask(&mut machine, 1, &MetaCommand::CreateTopic(topic)).unwrap();
    let subscription = NewSubscription {
        time_ms: 2,
        request_id: String::new(),
        name: "b".parse().unwrap(),
        topic: TopicId::new(1),
        start: Vec::new(),
        ack_deadline_ms: 1_000,
        retry: RetryPolicy::Immediate,
        dead_letter: None,
        ordered: false,
        filter: String::new(),
        labels: BTreeMap::new(),
    };
    ask(&mut machine, 2, &MetaCommand::CreateSubscription(subscription)).unwrap();
    machine
}

fn node() -> NodeInfo {
    NodeInfo {
        client_address: "c".to_owned(),
        peer_address: "p".to_owned(),
        store_id: 1,
        zone: String::new(),
        level: 3,
    }
}

fn update(request_id: &str, controls: ControlsChange) -> MetaCommand {
    let change = SubscriptionChange {
        request_id: request_id.to_owned(),
        name: "b".parse().unwrap(),
        etag: None,
        ack_deadline_ms: None,
        retry: None,
        dead_letter: None,
        filter: None,
        labels: None,
    };
    SubscriptionCommand::Update(change).with_controls(Some(controls))
}

fn paused(paused: bool) -> ControlsChange {
    ControlsChange { paused: Some(paused), ..ControlsChange::default() }
}

fn push(url: &str, secret: Option<&str>) -> Push {
    let key = secret.map(|secret| SigningKey(secret.to_owned()));
    Push { url: url.to_owned(), format: PushFormat::Raw, max_concurrency: 3, key }
}

#[test]
fn pausing_a_subscription_sets_its_etag_and_update_time_and_a_retry_does_not_undo_a_later_resume() {
    let mut machine = with_subscription();
    let state = |machine: &MetaMachine| {
        let map = machine.cluster_map();
        let info = map.subscription("b").unwrap();
        (map.controls(BILLING).paused, info.etag, map.subscription_updated_ms(info))
    };
    assert_eq!(state(&machine), (false, 3, 2));
    ask(&mut machine, 10, &update("first", paused(true))).unwrap();
    ask(&mut machine, 11, &update("second", paused(true))).unwrap();
    assert_eq!(state(&machine), (true, 4, 10));
    ask(&mut machine, 12, &update("third", paused(false))).unwrap();
    ask(&mut machine, 13, &update("first", paused(true))).unwrap();
    assert_eq!(state(&machine), (false, 5, 12));

    let deletion = MetaCommand::DeleteSubscription { request_id: String::new(), name: "b".parse().unwrap() };
    ask(&mut machine, 14, &deletion).unwrap();
    assert_eq!(*machine.cluster_map().details, Details::default(), "nothing of the subscription is left");
}

#[test]
fn an_invalid_control_names_field_value_and_limit_and_changes_nothing() {
    let mut machine = with_subscription();
    let default = BreakerPolicy::default();
    let breaker = |policy| ControlsChange { breaker: Some(Some(policy)), ..paused(true) };
    let pushing = |push| ControlsChange { push: Some(Some(push)), ..paused(true) };
    let before = machine.clone();
    for (change, expected) in [
        (breaker(BreakerPolicy { failure_percent: 101, ..default }), "failure_percent is 101; it may be 1 to 100"),
        (breaker(BreakerPolicy { window: 1_001, ..default }), "circuit_breaker.window is 1001; it may be 2 to 1000"),
        (breaker(BreakerPolicy { min_failures: 1, ..default }), "min_failures is 1; it may be 2 to 20"),
        (breaker(BreakerPolicy { probe_interval_ms: 99, ..default }), "is 99 ms; it may be 100 ms to 1 h"),
        (pushing(push(&"u".repeat(2_049), None)), "push.url is 2049 bytes"),
        (pushing(push("u", Some("short"))), "push.secret is 5 bytes; it may be 16 bytes to 128 bytes"),
        (pushing(Push { max_concurrency: 0, ..push("u", None) }), "push.max_concurrency is 0; it may be 1 to 256"),
    ] {
        let text = ask(&mut machine, 5, &update("id", change)).unwrap_err().to_string();
        assert!(text.contains(expected), "{text}");
        assert!(machine == before);
    }
}

#[test]
fn controls_have_stable_formats_of_level_3_and_are_exported_apart_from_the_map() {
    let mut machine = with_subscription();
    let breaker = Some(BreakerPolicy { probe_interval_ms: 100, ..BreakerPolicy::default() });
    let secret = "k".repeat(16);
    let controls = DeliveryControls { paused: true, breaker, push: Some(push("u", Some(&secret))) };
    let command = update("", ControlsChange::to(controls.clone()));
    let push_bytes = [&[1, b'u', 1, 3, 1, 16], secret.as_bytes()].concat();
    let head = [151, 20, 1, 0, 1, b'b', 0, 0, 0, 0, 0, 0, 1, 1, 1, 1, 50, 20, 5, 100, 1, 1];
    assert_eq!(command.encode()[..], [&head[..], &push_bytes, &[0]].concat());
    assert_eq!(command_level(&command.encode()), 3);
    ask(&mut machine, 7, &command).unwrap();

    let map = machine.cluster_map();
    let stored = [&[1, 1, 1, 1, 50, 20, 5, 100, 1][..], &push_bytes].concat();
    for encoded in [machine.checkpoint(), map.encode()] {
        assert!(without_parts(&encoded).ends_with(&[&stored[..], &[0, 1, 1, 7, 0, 0]].concat()), "{encoded:?}");
    }
    assert_eq!(MetaMachine::restore(&machine.checkpoint()).unwrap(), machine);
    assert_eq!(ClusterMap::decode(&map.encode()).unwrap(), map);
    let of_format_8 = [&[8], &without_parts(&map.encode())[1..]].concat();
    assert_eq!(ClusterMap::decode(&of_format_8.into()).unwrap(), map);
    assert_eq!(map.details.export()[..], [&[1], &stored[..]].concat());
    assert_eq!(*Details::import(&map.details.export()).unwrap().controls[&BILLING], controls);
    assert!(!format!("{map:?}").contains(&secret));

    // A client can't read the secret, so its update keeps it.
    let moved = ControlsChange { push: Some(Some(push("v", None))), keeps_key: true, ..ControlsChange::default() };
    ask(&mut machine, 8, &update("", moved)).unwrap();
    assert_eq!(machine.cluster_map().controls(BILLING).push, Some(push("v", Some(&secret))));
}

#[test]
fn numbered_settings_have_stable_formats_of_level_4_and_end_with_their_subscription() {
    let limit = |request_id, limit| {
        let MetaCommand::Controls(command) = update(request_id, paused(false)) else { unreachable!() };
        command.subscription.with_settings(None, [(Setting::MaxDeliveriesPerSecond, limit)].into())
    };
    let mut machine = with_subscription();
    let command = limit("a", Some(7));
    assert_eq!(command.encode()[..], [161, 23, 1, 1, b'a', 1, b'b', 0, 0, 0, 0, 0, 0, 0, 1, 0, 1, 7]);
    assert_eq!(command_level(&command.encode()), 4);
    let refused = ask(&mut machine, 7, &limit("", Some(1_000_001))).unwrap_err().to_string();
    assert!(refused.contains("max_deliveries_per_second is 1000001; it may be 1 to 1000000"), "{refused}");
    ask(&mut machine, 7, &command).unwrap();

    let map = machine.cluster_map();
    for encoded in [machine.checkpoint(), map.encode()] {
        // One part, its length, its tag, and its value.
        assert!(encoded.ends_with(&[1, 6, 2, 1, 1, 1, 0, 7]), "{encoded:?}");
    }
    let encoded = map.encode();
    let of_format_9 = [&[9], &encoded[1..encoded.len() - 8], &[1, 1, 1, 0, 7]].concat();
    assert_eq!(ClusterMap::decode(&of_format_9.into()).unwrap(), map);
    assert_eq!(MetaMachine::restore(&machine.checkpoint()).unwrap(), machine);
    assert_eq!(ClusterMap::decode(&map.encode()).unwrap(), map);
    assert_eq!(numbered::export(&map.supplement().subscription_settings)[..], [1, 1, 1, 1, 0, 7]);
    let all = [(Setting::MaxDeliveriesPerSecond, 7), (Setting::SkipUnhealthy, 1), (Setting::MaxBacklogAgeMs, 9)];
    assert_eq!(numbered::import(&[1, 1, 1, 3, 0, 7, 1, 1, 2, 9]).unwrap()[&BILLING], all.into());
    assert!(numbered::import(&[1, 1, 1, 1, 200, 7]).is_err(), "an unknown setting is no silent loss");

    ask(&mut machine, 8, &limit("b", Some(8))).unwrap();
    ask(&mut machine, 9, &command).unwrap();
    assert_eq!(machine.cluster_map().setting(BILLING, Setting::MaxDeliveriesPerSecond), Some(8), "a retry");
    let deletion = MetaCommand::DeleteSubscription { request_id: String::new(), name: "b".parse().unwrap() };
    ask(&mut machine, 10, &deletion).unwrap();
    assert!(machine.cluster_map().supplement().subscription_settings.is_empty());
}
