//! The cluster that a command goes to, and the help and errors by which a user finds the way there.

#![allow(clippy::unwrap_used)]

use crate::support::{Cluster, CommandOutput, User, finish};

fn run_with(user: &User, variables: &[(&str, &str)], line: &str) -> CommandOutput {
    let arguments = Vec::from_iter(line.split(' '));
    finish(user.command(&arguments).envs(variables.iter().copied()).spawn().unwrap(), &arguments)
}

#[test]
fn the_environment_never_overrides_a_context_unnoticed() {
    let production = Cluster::start(1);
    production.line("topic create orders").ok();
    let server = production.node(1).client.as_str();
    let warning = format!("warning: QUORATE_SERVER overrides the context dev, so commands go to {server}\n");

    let user = User::new();
    for line in ["dev --detach --ephemeral --nodes 1", "context use dev", "context ls", "topic get orders"] {
        assert_eq!(run_with(&user, &[("QUORATE_SERVER", server)], line).ok().err, warning, "{line}");
    }
    assert_eq!(run_with(production.user(), &[("QUORATE_SERVER", server)], "topic get orders").ok().err, "");

    let variables = [("QUORATE_SERVER", server), ("QUORATE_KEY_FILE", "production.key")];
    run_with(&user, &variables, "topic get orders --context dev").fails(1, &["TOPIC_NOT_FOUND"]);
    run_with(&user, &variables, "--context scratch topic ls").fails(1, &["there is no context scratch"]);
    run_with(&user, &[], &format!("--context dev --server {server} topic ls")).fails(2, &["both name a cluster"]);
}

#[test]
fn empty_environment_variables_count_as_unset() {
    let cluster = Cluster::start(1);
    let names = ["SERVER", "KEY_FILE", "CA_FILE", "SERVER_NAME", "CERT_FILE", "CERT_KEY_FILE"];
    let names = names.map(|name| format!("QUORATE_{name}"));
    run_with(cluster.user(), &names.each_ref().map(|name| (name.as_str(), "")), "topic ls").ok();
}

#[test]
fn an_address_in_place_of_a_nodes_id_is_explained() {
    for command in ["node drain", "node remove", "node replace 1", "partition move t 0 --from 1 --to"] {
        run_with(&User::new(), &[], &format!("{command} 127.0.0.1:1")).fails(2, &["node's id", "quorate node ls"]);
    }
}

#[test]
fn the_help_lists_the_everyday_commands_first() {
    let user = User::new();
    for help in [user.run(&["--help"]).ok().text(), user.run(&["help"]).ok().text(), user.run(&[]).err] {
        let headings = Vec::from_iter(help.lines().filter(|line| line.ends_with("ommands:")));
        assert_eq!(headings, ["Everyday commands:", "Messaging commands:", "Operating commands:", "Other commands:"]);
        assert!(help.contains("Everyday commands:\n  dev "), "{help}");
    }
}
