//! Runs the commands of the pages in docs/operating as printed, in their order, on one cluster.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::process::Command;

use crate::support::{self, Cluster, blocks, eventually, page, shell};

/// The pages whose `sh` blocks are run. Later commands depend on the nodes and topics of earlier ones.
const PAGES: [&str; 5] = ["configuration", "cluster-changes", "monitoring", "retention", "backlogs"];

/// The text of these pages of docs/operating, in order.
fn pages(names: &[&str]) -> String {
    names.iter().map(|name| page(&format!("docs/operating/{name}.md"))).collect()
}

/// Lines that the test can't run as printed, and what it runs instead.
const INSTEAD: [(&str, &str); 4] = [
    // An earlier line has skipped the original of a dead letter, which then can't be delivered again.
    (
        "quorate subscription redrive",
        "quorate subscription seek billing --to earliest && quorate subscription redrive billing",
    ),
    // The server would run forever. Every node of the cluster was started with this command.
    ("quorate server --config", "quorate server check --config node.toml --set node.id=1"),
    // Names another machine. `quorate dev join` starts a node with the same flag.
    ("quorate server --join", "quorate dev join && quorate dev join && quorate cluster health --wait"),
];

#[test]
fn the_commands_of_the_operating_pages_work_as_printed() {
    let operations = pages(&PAGES);
    let cluster = Cluster::start(3);
    let directory = tempfile::tempdir().unwrap();
    let run = |commands: &str| shell(&cluster, directory.path(), commands);

    run("quorate topic create dead && quorate topic create orders --partitions 2
quorate subscription create billing --topic orders --from earliest --dead-letter-topic dead --max-attempts 1
for key in customer-6 customer-7 customer-8; do quorate pub orders a b c d -k $key; done
quorate sub billing --count 4 && quorate sub billing --count 2 --nack 'no such customer'");
    eventually("dead letters", || (!run("quorate read dead --exit").is_empty()).then_some(()));

    let mut count = 0;
    for line in blocks(&operations, "sh").iter().flat_map(|block| block.lines()).filter(|line| !line.is_empty()) {
        assert!(line.starts_with("quorate "), "not a command of quorate: {line}");
        let instead = INSTEAD.iter().find(|(start, _)| line.starts_with(start));
        let command = instead.map_or(line, |(_, instead)| instead);
        run(command);
        count += 1;
    }
    assert!(count > 15, "{count} commands were found");
    cluster.wait_healthy();
}

/// Commands in the text, such as `quorate dlq purge dead`, name subcommands and options that exist.
#[test]
fn inline_commands_of_the_operating_pages_exist() {
    let user = support::User::new();
    let rules = ["nodes", "storage", "monitoring"].map(|name| page(&format!("docs/reference/operations/{name}.md")));
    let operations = pages(&PAGES) + &pages(&["alerts", "sizing", "troubleshooting", "upgrades"]) + &rules.concat();
    let code = operations.split('`').skip(1).step_by(2).filter(|code| !code.contains('\n'));
    let mut count = 0;
    for command in code.filter_map(|code| code.strip_prefix("quorate ")) {
        let words = command.split_whitespace();
        let subcommands: Vec<&str> = words
            .clone()
            .take_while(|word| word.chars().all(|letter| letter.is_ascii_lowercase() || letter == '-'))
            .collect();
        let options = words.filter(|word| word.starts_with("--"));
        // Names of topics look like subcommands.
        let help = (1..=subcommands.len()).rev().find_map(|count| {
            let result = user.run(&[&subcommands[..count], &["--help"]].concat());
            (result.code == Some(0)).then(|| result.text())
        });
        let help = help.unwrap_or_else(|| panic!("`quorate {command}` doesn't exist"));
        for option in options {
            assert!(help.contains(option), "`quorate {command}`: no {option}");
        }
        count += 1;
    }
    assert!(count > 10, "{count} commands were found");
}

#[test]
fn a_failed_token_refresh_keeps_the_previous_token() {
    let directory = tempfile::tempdir().unwrap();
    let token = directory.path().join("token.jwt");
    fs::write(&token, "old\n").unwrap();
    let refresh = blocks(&pages(&["identity-providers"]), "bash").remove(0);
    for (curl, expected) in [
        ("return 22", "old\n"),
        (r#"echo '{"error": "invalid_client"}'"#, "old\n"),
        (r#"echo '{"access_token": "new"}'"#, "new\n"),
    ] {
        let commands = format!("curl() {{ {curl}; }}\n{refresh}");
        let result = Command::new("sh").args(["-c", commands.as_str()]).current_dir(directory.path()).output().unwrap();
        assert_eq!(result.status.success(), expected == "new\n", "{curl}");
        assert_eq!(fs::read_to_string(&token).unwrap(), expected, "{curl}");
    }
}
