//! Loading and validation of the configuration.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use quorate_server::config::{Config, ConfigError, LimitsConfig};

const LEAST: &str = "
[node]
id = 2
data_dir = 'here'
[cluster]
voters = ['1=127.0.0.1:1', '2=127.0.0.1:2', '3=127.0.0.1:3']
";

fn load(text: &str, environment: &[(&str, &str)], flags: &[&str]) -> Result<Config, ConfigError> {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("node.toml");
    std::fs::write(&file, text).unwrap();
    let environment = environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
    Config::load(Some(&file), environment, &flags)
}

fn refused(text: &str, environment: &[(&str, &str)], flags: &[&str]) -> String {
    load(text, environment, flags).expect_err("refused").to_string()
}

#[test]
fn unset_keys_get_their_defaults() {
    let config = load(LEAST, &[], &[]).unwrap();
    assert_eq!(config.node.id.get(), 2);
    assert_eq!(
        (config.listen.client.as_str(), config.listen.metrics.as_deref()),
        ("127.0.0.1:50051", Some("127.0.0.1:9090"))
    );
    assert_eq!(config.cluster.name, "quorate");
    assert_eq!(config.cluster.voters.len(), 3);
}

#[test]
fn the_memory_budget_is_divided_among_components() {
    let mib = 1 << 20;
    let config = load(LEAST, &[], &[]).unwrap();
    assert_eq!((config.storage.memory_bytes, config.limits.in_flight_bytes), (256 * mib, 64 * mib));

    let config = load(LEAST, &[], &["limits.memory_bytes=1207959552", "limits.tail_cache_bytes=0"]).unwrap();
    let LimitsConfig { in_flight_bytes, queued_bytes, receive_bytes, read_ahead_bytes, tail_cache_bytes, .. } =
        config.limits;
    assert_eq!((config.storage.memory_bytes, in_flight_bytes, queued_bytes), (512 * mib, 128 * mib, 128 << 20));
    assert_eq!((receive_bytes, read_ahead_bytes, tail_cache_bytes), (216 * mib, 128 * mib, 0));
    assert!(config.report().contains("storage.memory_bytes = \"512MiB\""), "{}", config.report());

    let text = refused(LEAST, &[], &["limits.memory_bytes=1000", "limits.queued_bytes=much"]);
    assert!(text.contains("limits.memory_bytes") && text.contains("1000"), "{text}");
    assert!(text.contains("auto (1/9 of limits.memory_bytes), or a size from 18MiB to 16GiB"), "{text}");
}

#[test]
fn expired_messages_leave_a_queue_without_a_consumer_by_default() {
    let expires = |flags: &[&str]| load(LEAST, &[], flags).unwrap().expire_without_subscriber;
    assert!(expires(&[]));
    assert!(!expires(&["retention.expire_without_subscriber=false"]));
}

#[test]
fn an_explicitly_configured_limit_is_divided_among_callers_unless_share_configured_is_false() {
    let unshared = |flags: &[&str]| load(LEAST, &[], flags).unwrap().limits.unshared;
    assert_eq!(unshared(&["limits.readers=9", "limits.in_flight_bytes=1GiB"]), Default::default());
    let off = "limits.share_configured=false";
    assert_eq!(unshared(&[off, "limits.memory_bytes=1GiB", "limits.receive_bytes=auto"]), Default::default());
    let configured = unshared(&[off, "limits.readers=9", "limits.in_flight_bytes=1GiB"]);
    assert!(configured.readers && configured.receive_bytes && !configured.requests, "{configured:?}");

    // A caller may use three quarters of a limit. By default, that must be at least what a single caller could use
    // before limits were divided among callers: one ninth of the memory budget for each of the two.
    let LimitsConfig { receive_bytes, in_flight_bytes: ninth, .. } = load(LEAST, &[], &[]).unwrap().limits;
    assert!(receive_bytes / 4 * 3 >= ninth && (receive_bytes + ninth) / 4 * 3 >= 2 * ninth);
}

#[test]
fn size_and_duration_settings_accept_units_or_plain_numbers() {
    let file = format!("{LEAST}heal_after_ms = '1h 30min'\n[limits]\nmemory_bytes = '1GiB'\ndrain_ms = 250");
    let config = load(&file, &[("QUORATE_LIMITS_QUEUED_BYTES", "100MB")], &["limits.catch_up_bytes_per_second=8MiB/s"]);
    let config = config.unwrap();
    assert_eq!((config.cluster.heal_after_ms, config.limits.drain_ms), (5_400_000, 250));
    assert_eq!((config.limits.queued_bytes, config.limits.catch_up_bytes_per_second), (100_000_000, 8 << 20));
    assert_eq!(config.limits.in_flight_bytes, (1 << 30) / 9);
    assert!(config.report().contains("limits.memory_bytes = \"1GiB\"   # file "), "{}", config.report());
}

#[test]
fn settings_take_precedence_in_the_order_flag_environment_file() {
    let file = format!("{LEAST}name = 'from-file'\n[log]\nlevel = 'warn'\nformat = 'json'");
    let environment = [("QUORATE_CLUSTER_NAME", "from-environment"), ("QUORATE_LOG_LEVEL", "debug")];
    let config = load(&file, &environment, &["cluster.name=from-flag"]).unwrap();
    assert_eq!(config.cluster.name, "from-flag");
    assert_eq!(config.log.level, "debug");
    assert_eq!(config.log.format, quorate_server::config::LogFormat::Json);
    let report = config.report();
    assert!(report.contains("cluster.name = \"from-flag\"   # flag --set"), "{report}");
    assert!(report.contains("log.level = \"debug\"   # environment variable QUORATE_LOG_LEVEL"), "{report}");
}

#[test]
fn an_unknown_config_key_is_rejected_with_a_suggestion() {
    let file = format!("{LEAST}[listen]\nclinet = '127.0.0.1:1'");
    let text = refused(&file, &[], &[]);
    assert!(text.starts_with("listen.clinet: unknown key (file "), "{text}");
    assert!(text.ends_with("did you mean listen.client?"), "{text}");

    let text = refused(LEAST, &[("QUORATE_NODE_DATADIR", "x")], &[]);
    assert!(text.contains("QUORATE_NODE_DATADIR") && text.ends_with("did you mean node.data_dir?"), "{text}");

    let text = refused(LEAST, &[], &["detection.hartbeat_ms=5"]);
    assert!(text.contains("flag --set") && text.ends_with("did you mean detection.heartbeat_ms?"), "{text}");

    // The environment variables of the command line's client commands are ignored.
    assert!(load(LEAST, &[("QUORATE_SERVER", "127.0.0.1:1")], &[]).is_ok());
}

#[test]
fn a_value_out_of_range_is_rejected_with_field_value_and_limit() {
    let cases = [
        ("node.id=0", "node.id: \"0\" isn't accepted (flag --set); expected a whole number from 1 to 65535"),
        ("node.id=many", "node.id: \"many\" isn't accepted"),
        ("listen.client=nowhere", "expected host:port, such as 127.0.0.1:50051"),
        ("listen.client=host:70000", "expected host:port"),
        ("log.format=xml", "expected one of human, json"),
        ("cluster.voters=1=a:1,1=b:2", "expected one or more of NODE_ID=host:port, each node once"),
        ("cluster.voters=1=b:2,first=a:1", "expected one or more of NODE_ID=host:port, each node once; \"first=a:1\""),
        ("cluster.heal_after_ms=8days", "\"8days\" isn't accepted (flag --set); expected a time from 1s to 7d"),
        ("limits.memory_bytes=64 MiB", "\"64 MiB\" isn't accepted (flag --set); expected a size from 192MiB to 256GiB"),
        ("limits.drain_ms=5GB", "\"5GB\" isn't accepted (flag --set); expected a time from 0 to 10m"),
        ("limits.memory_bytes=1024", "from 192MiB to 256GiB; a number without a unit is in bytes"),
        ("limits.connections=4k", "expected a whole number from 1 to 1000000"),
        ("node.data_dir=", "node.data_dir: required; set it in the configuration file, with --set node.data_dir=…"),
        ("just-a-word", "--set just-a-word: expected section.key=value"),
    ];
    for (flag, expected) in cases {
        let text = refused(LEAST, &[], &[flag]);
        assert!(text.contains(expected), "{flag}: {text}");
    }
}

#[test]
fn all_config_errors_are_reported_together() {
    let text = refused("[node]\nid = 0\nfriend = 1\n", &[], &[]);
    let fields: Vec<&str> = text.lines().filter_map(|line| line.split_once(": ").map(|(field, _)| field)).collect();
    assert_eq!(fields, ["node.friend", "node.id", "node.data_dir", "cluster.voters"], "{text}");
}

#[test]
fn a_missing_or_malformed_config_file_is_rejected_with_its_path() {
    let missing = Config::load(Some(Path::new("/no/such/file.toml")), [], &[]).expect_err("refused").to_string();
    assert!(missing.starts_with("cannot read configuration file /no/such/file.toml"), "{missing}");
    assert!(refused("[node", &[], &[]).contains("isn't valid TOML"));
}

#[test]
fn the_config_template_loads_and_lists_every_key() {
    let template = Config::template();
    for key in quorate_server::config::KEYS {
        assert!(template.contains(&key.variable()), "{}", key.name);
    }
    load(&template, &[], &[]).unwrap();
}

#[test]
fn the_shipped_configurations_load_and_their_ports_do_not_clash() {
    let root = PathBuf::from("../../cluster-configs");
    let mut addresses = BTreeSet::new();
    for (directory, nodes) in [("single", 1), ("three-node", 3), ("five-node", 5), ("production", 3)] {
        let mut voters = None;
        for id in 1..=nodes {
            let name = if nodes == 1 { "node.toml".to_owned() } else { format!("node-{id}.toml") };
            let config = Config::load(Some(&root.join(directory).join(&name)), [], &[]).unwrap();
            assert_eq!(config.node.id.get(), id, "{directory}/{name}");
            assert!(config.is_voter());
            let own = config.cluster.voters.iter().find(|voter| voter.node == config.node.id).unwrap();
            assert_eq!(own.peer_address, config.listen.peer, "{directory}/{name}");
            for address in [config.listen.client, config.listen.peer, config.listen.metrics.unwrap()] {
                assert!(address.starts_with("127.0.0.1:"), "{address} would be reachable from outside");
                assert!(addresses.insert(address.clone()), "{address} is used twice");
            }
            let same = voters.get_or_insert_with(|| config.cluster.voters.clone());
            assert_eq!(*same, config.cluster.voters, "{directory}/{name}");
        }
    }
}

#[test]
fn a_misspelt_environment_variable_causes_a_warning_but_cli_variables_do_not() {
    let environment = [
        ("QUORATE_LIMIT_CONNECTIONS", "7"),
        ("QUORATE_SERVER", "a:1"),
        ("QUORATE_SERVER_NAME", "a"),
        ("QUORATE_CA_FILE", "a.pem"),
    ];
    let mut warnings = load(LEAST, &environment, &[]).unwrap().warnings();
    warnings.retain(|warning| warning.contains("QUORATE_"));
    assert_eq!(warnings, ["QUORATE_LIMIT_CONNECTIONS is ignored: the variable is called QUORATE_LIMITS_CONNECTIONS"]);
}
