//! Access to passwords and push secrets in responses, backups and mirrors.

#![allow(clippy::unwrap_used)]

use crate::support::{Cluster, eventually, shell};
use crate::teams::Teams;

#[test]
fn a_push_url_is_shown_and_exported_whole_only_for_those_who_may_change_it() {
    let teams = Teams::start(1);
    let endpoint = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/hook", endpoint.local_addr().unwrap());
    teams.by("a.lead", "topic create a.orders").ok();
    teams.by("a.lead", &format!("subscription create a.hook --topic a.orders --push {url}?token=t0ps3cret")).ok();
    for role in ["reader", "operator"] {
        teams.by("admin", &format!("access grant key:b.lead {role} --on *")).ok();
    }
    for (key, query) in [("admin", "?token=t0ps3cret"), ("b.lead", "?hidden")] {
        assert!(teams.by(key, "subscription get a.hook -o json").ok().text().contains(&format!("{url}{query}")));
        let backup = teams.0.user().home().join(key).display().to_string();
        let copy = Cluster::start(1);
        let created = teams.by(key, &format!("backup create {backup} -o json")).ok().object();
        assert_eq!(created["hidden_secrets"].is_null(), key == "admin", "{created}");
        let restored = copy.run(&["restore", &backup, "--accept-exposure"]).ok();
        assert_eq!(restored.err.contains("lacks the push secret"), key != "admin", "{}", restored.err);
        assert_eq!(copy.line("subscription get a.hook -o json").ok().text().contains("t0ps3cret"), key == "admin");
    }

    // If the mirror's key may no longer see the secret, the copy keeps the secret that it already has.
    let standby = Cluster::start(1);
    for key in ["admin", "b.lead"] {
        standby.line(&format!("context set source {} --key-file {}", teams.0.servers()[0], teams.file(key))).ok();
        let _mirror = standby.background("mirror run --from source --sync-every 1s --accept-exposure", "mirror.log");
        let copy = eventually("the subscription is mirrored", || {
            let copy = standby.line("subscription get a.hook -o json").text();
            (copy.contains(&url) && copy.contains(r#""paused":true"#) == (key == "b.lead")).then_some(copy)
        });
        assert!(copy.contains("t0ps3cret"), "{copy}");
    }

    // A secret that is removed from a paused subscription is removed from its copy.
    teams.by("a.lead", "subscription pause a.hook").ok();
    teams.by("a.lead", &format!("subscription update a.hook --push {url}")).ok();
    standby.line(&format!("context set source {} --key-file {}", teams.0.servers()[0], teams.file("admin"))).ok();
    let _mirror = standby.background("mirror run --from source --sync-every 1s --accept-exposure", "mirror.log");
    eventually("the copy has no secret", || {
        (!standby.line("subscription get a.hook -o json").ok().text().contains("t0ps3cret")).then_some(())
    });
}

#[test]
fn a_scram_login_belongs_to_one_api_key_and_survives_a_restore_and_its_password_is_in_no_stored_file() {
    let teams = Teams::start(1);
    let copy = Cluster::start(1);
    let file = teams.file("password");
    let home = teams.0.user().home();
    std::fs::write(&file, "t0ps3cret\r\n").unwrap();
    let set = |by, key| teams.by(by, &format!("access password {key} --user billing@shop --file {file}"));
    set("b.lead", "a.app").fails(1, &["PERMISSION_DENIED"]);
    set("a.lead", "a.app").fails(1, &["access.grant on \"billing@shop\""]);
    set("admin", "a.app").ok();
    set("admin", "b.app").fails(1, &["belongs to another key"]);
    teams.0.line(&format!("--key-file {file} topic ls")).fails(1, &["UNAUTHENTICATED"]);

    teams.by("a.lead", "topic create a.orders").ok();
    teams.by("admin", &format!("backup create {}/backup --with-access", home.display())).ok();
    assert_eq!(shell(&teams.0, home, "grep -rl t0ps3cret ."), "./password.key\n");
    shell(&copy, home, "quorate --key-file admin.key restore backup --with-access");
    assert!(shell(&copy, home, "quorate --key-file admin.key access key ls").contains("billing@shop"));
}

#[test]
fn salvage_includes_passwords_only_with_the_option_with_access() {
    let teams = Teams::start(1);
    let copy = Cluster::start(1);
    let file = teams.file("password");
    let home = teams.0.user().home();
    std::fs::write(&file, "t0ps3cret").unwrap();
    teams.by("admin", &format!("access password a.app --user billing@shop --file {file}")).ok();
    teams.by("a.lead", "topic create a.orders").ok();
    let salvage = format!("quorate backup salvage --from {}", teams.0.data_dir(1).display());
    shell(&teams.0, home, &format!("quorate dev kill all; {salvage} without; {salvage} with --with-access"));
    assert_eq!(shell(&teams.0, home, "grep -rl billing@shop with without | cut -d / -f 1 | uniq"), "with\n");
    shell(&copy, home, "quorate --key-file admin.key restore with --with-access");
    assert!(shell(&copy, home, "quorate --key-file admin.key access key ls").contains("billing@shop"));
}
