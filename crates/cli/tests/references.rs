//! Generates the reference pages for commands, settings, metrics and findings, and compares them with the written ones.
//! `UPDATE_REFERENCES=1` rewrites the pages instead.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;
use std::{env, fs};

use quorate_model::diagnosis::{Rule, RuleInfo, Severity};
use quorate_server::config::{KEYS, Kind};

use crate::support::{Cluster, User, page, shell};

const NOTICE: &str = "<!-- Generated: UPDATE_REFERENCES=1 cargo xtask test cli references:: -->";

fn check(name: &str, title: &str, body: &str) {
    let path = format!("docs/reference/{name}.md");
    let generated = format!("# {title}\n\n{NOTICE}\n\n{}\n", body.trim());
    if env::var_os("UPDATE_REFERENCES").is_some() {
        return fs::write(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path), generated).unwrap();
    }
    let written = page(&path);
    let difference = written.lines().zip(generated.lines()).find(|(written, generated)| written != generated);
    assert!(written == generated, "{path} is out of date, first at {difference:?}\n{NOTICE}");
}

/// Appends the help of a command and of all its subcommands. The common options appear only once, with the top command.
fn describe(user: &User, command: &[&str], out: &mut String) {
    // Under `cargo xtask coverage`, this variable keeps the program from writing into the current directory.
    let counters = env::vars_os().filter(|(name, _)| name == "LLVM_PROFILE_FILE");
    let help = user.command(&[command, &["--help"]].concat()).env_clear().envs(counters).output().unwrap();
    let help = String::from_utf8(help.stdout).unwrap();
    assert!(help.contains("Usage: quorate"), "{command:?}: {help}");
    let mut is_common = false;
    let own = help.lines().filter(|line| {
        if line.starts_with(|first: char| !first.is_whitespace()) {
            is_common = *line == "Common options:";
        }
        !is_common || command.is_empty()
    });
    let own = own.map(str::trim_end).collect::<Vec<_>>().join("\n");
    let level = if command.len() > 1 { "###" } else { "##" };
    writeln!(out, "{level} {}\n\n```text\n{}\n```\n", [&["quorate"], command].concat().join(" "), own.trim()).unwrap();

    let is_listing = |section: &&str| section.lines().next().is_some_and(|heading| heading.ends_with("ommands:"));
    let listed = help.split("\n\n").filter(is_listing).flat_map(str::lines);
    let names = listed.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    for name in names.filter(|name| !name.is_empty() && *name != "help") {
        describe(user, &[command, &[name]].concat(), out);
    }
}

#[test]
fn the_page_of_errors_is_what_explain_prints() {
    let generated = User::new().run(&["explain", "--all", "--markdown"]).ok().text();
    assert!(page("docs/reference/errors.md") == generated, "the page is out of date: run `cargo xtask fix`");
}

#[test]
fn the_cli_reference_has_the_help_of_every_command() {
    let mut body = "The `--help` of every command. All commands take the common options of the first.\n\n".to_owned();
    describe(&User::new(), &[], &mut body);
    assert!(body.contains("### quorate topic create") && body.contains("--dead-letter-topic"), "{body}");
    check("cli", "CLI reference", &body);
}

#[test]
fn the_configuration_reference_has_every_key() {
    let mut body =
        "Every setting of a node. [Configuration](../operating/configuration.md) explains files and precedence.\n\
        Keys that end in `_bytes` or `_ms` also take a unit, such as `64MiB` or `15min`.\n\n"
            .to_owned();
    for key in KEYS.iter() {
        let values = match key.kind {
            Kind::Text => "text".to_owned(),
            Kind::Address => "`host:port`".to_owned(),
            Kind::Integer { min, max } => format!("{min} to {max}"),
            Kind::Share { fraction: (parts, of), min, max } => {
                format!("`auto` ({parts}/{of} of `limits.memory_bytes`), or {min} to {max} on top of that budget")
            }
            Kind::Choice(words) => format!("`{}`", words.join("`, `")),
            Kind::Voters => "a list of `NODE_ID=host:port`".to_owned(),
        };
        let default = match key.default {
            None => "none; it must be given".to_owned(),
            Some("") => "not set".to_owned(),
            Some(value) => format!("`{value}`"),
        };
        let name = key.name;
        let about = key.about;
        let variable = key.variable();
        writeln!(body, "## {name}\n\n{about}\n\n- Values: {values}\n- Default: {default}\n- Variable: `{variable}`\n")
            .unwrap();
    }
    check("configuration", "Configuration reference", &body);
}

/// A metric with labels is exported only after its first event. So the page keeps the rows of metrics that this test's
/// node doesn't export.
#[test]
fn the_metrics_reference_has_every_metric_that_a_node_exports() {
    let cluster = Cluster::start(1);
    let directory = tempfile::tempdir().unwrap();
    let commands = format!(
        "quorate topic create jobs; quorate subscription create workers --topic jobs; quorate pub jobs a b
        quorate topic create shop.sagas --keyed; quorate group seek reports --topic jobs --to earliest
        quorate sub workers --count 1; curl --silent --fail {}/metrics",
        cluster.node(1).metrics.trim_end_matches("/metrics")
    );
    let scraped = shell(&cluster, directory.path(), &commands);
    let described = |prefix| -> BTreeMap<&str, &str> {
        scraped.lines().filter_map(|line| line.strip_prefix(prefix)?.split_once(' ')).collect()
    };
    let helps = described("# HELP ");
    let kinds = described("# TYPE ");
    assert!(helps.contains_key("quorate_published_total"), "{scraped}");

    let written = page("docs/reference/metrics.md");
    let name = |row: &str| Some(row.strip_prefix("| `")?.split_once('`')?.0.to_owned());
    let mut rows: BTreeMap<_, _> = written.lines().filter_map(|row| Some((name(row)?, row.to_owned()))).collect();
    for (name, help) in helps.into_iter().filter(|(name, _)| name.starts_with("quorate_")) {
        rows.insert(name.to_owned(), format!("| `{name}` | {} | {help} |", kinds[name]));
    }
    let body = format!(
        "The metrics at a node's `/metrics`, besides the standard `process_*` ones.\n\
        [Monitoring](../operating/monitoring.md) says which to watch.\n\n| metric | type | meaning |\n|---|---|---|\n{}",
        rows.into_values().collect::<Vec<_>>().join("\n")
    );
    check("metrics", "Metrics reference", &body);
}

#[test]
fn the_findings_reference_has_every_rule_and_every_alert_has_a_rule() {
    let mut body =
        "`quorate diagnose`, the console and the RPC `Diagnose` report these kinds of findings, each with a \
        remedy.\nA notice doesn't change the exit code. An alert fires only when the problem has lasted.\n\n\
        | kind | severity | meaning | alert |\n|---|---|---|---|\n"
            .to_owned();
    for RuleInfo { kind, severity, alert, meaning } in Rule::ALL.iter().map(|rule| rule.info()) {
        assert!(alert.is_some() || severity != Severity::Critical, "{kind} needs an alert");
        let link =
            alert.map_or("none".to_owned(), |it| format!("[{it}](../operating/alerts.md#{})", it.to_lowercase()));
        writeln!(body, "| `{kind}` | {} | {meaning} | {link} |", format!("{severity:?}").to_lowercase()).unwrap();
    }
    check("findings", "Findings reference", &body);
    let file = User::new().run(&["generate", "alerts"]).ok().text();
    let alerts: BTreeSet<&str> = file.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert_eq!(alerts, Rule::ALL.iter().filter_map(|rule| rule.info().alert).collect());
}
