//! A restore brings back access control, check topics and schemas, or reports that it has left them out.

use crate::support::{Cluster, shell, typed};

#[test]
fn access_control_is_restored_on_request_and_otherwise_reported_as_left_out() {
    let first = Cluster::start_with(1, &["--secure"]);
    let second = Cluster::start(1);
    let directory = first.user().home();
    shell(
        &first,
        directory,
        "quorate topic create salaries; quorate pub salaries confidential
quorate access key create root --role admin --on '*' --file root.key
quorate access key create payroll --role reader --on salaries --file payroll.key
quorate access key create nightly --role operator --on '*' --file nightly.key
quorate access grant key:nightly reader --on '*'; quorate access quota set key:payroll --requests 500
quorate access quota set 'sales.*' --topics 731
quorate backup create plain; quorate backup create whole --with-access",
    );
    typed(&first, directory, "quorate backup create x --with-access --key-file nightly.key")
        .fails(1, &["access.change"]);

    let run = |commands: &str| typed(&second, directory, commands);
    run("quorate restore plain").fails(1, &["nothing was restored", "secured cluster", "--accept-exposure"]);
    run("quorate restore whole --topic salaries --as copy").fails(1, &["secured cluster", "add --with-access"]);
    run("quorate restore plain --with-access").fails(1, &["created without it"]);
    run("quorate topic get salaries").fails(1, &["TOPIC_NOT_FOUND"]);
    let warnings = run("quorate restore plain --accept-exposure --strict; quorate topic delete salaries").ok().err;
    assert!(warnings.contains("not restored: keys, grants"), "{warnings}");

    // The backup's key `nightly` must not get the rights of the target's unrelated key of the same name.
    run("quorate access key create nightly --role admin --on '*' --file other.key").ok();
    run("quorate restore whole --with-access").fails(1, &["--key-file"]);
    run("quorate topic get salaries").fails(1, &["TOPIC_NOT_FOUND"]);
    let warnings = run("quorate restore whole --with-access --strict --key-file root.key").ok().err;
    assert!(warnings.contains("not restored: key nightly") && warnings.contains("certificate authority"), "{warnings}");
    for key in ["", "--key-file nightly.key"] {
        run(&format!("quorate read salaries --exit {key}")).fails(1, &["UNAUTHENTICATED"]);
    }
    assert_eq!(run("quorate read salaries --exit -o raw --key-file payroll.key").ok().text(), "confidential\n");
    run("quorate pub salaries x --key-file payroll.key").fails(1, &["topics.publish"]);
    let quotas = run("quorate access quota ls --key-file root.key").ok().text();
    assert!(quotas.contains("500") && quotas.contains("731"), "{quotas}");

    // A key that may make backups can't restore access control into a closed cluster.
    run(
        "quorate access key create copier --role operator --on '*' --file copier.key --key-file root.key
quorate access grant key:copier reader --on '*' --key-file root.key; quorate topic delete salaries --key-file root.key",
    )
    .ok();
    run("quorate restore whole --with-access --key-file copier.key").fails(1, &["access.change"]);
}

#[test]
fn the_check_topic_of_a_half_message_is_restored_with_its_topic() {
    let first = Cluster::start(1);
    let second = Cluster::start(1);
    let directory = first.user().home();
    shell(
        &first,
        directory,
        r#"quorate topic create orders; quorate topic create checks; quorate topic create unrelated
echo '{"topic":"orders","data":"held"}' | quorate transaction hold --check-topic checks --check-after 10m
quorate backup create b"#,
    );
    let restored = typed(&second, directory, "quorate restore b --topic orders -o json").ok().object();
    assert_eq!(restored["topics"], serde_json::json!(["checks", "orders"]));
}

#[test]
fn the_check_topic_of_a_half_message_is_mirrored_and_promoted_with_its_topic() {
    let source = Cluster::start(1);
    let target = Cluster::start(1);
    let hold = "quorate transaction hold --to invoices -m milk --check-topic checks";
    let commands = format!("for topic in invoices checks other; do quorate topic create $topic >&2; done; {hold}");
    let handle = shell(&source, source.user().home(), &commands);
    let _mirror = target.background(&format!("{} --topic invoices", super::exact::mirror(&source)), "mirror.log");
    ["invoices", "checks"].into_iter().for_each(|topic| crate::disasters::wait_for_sync(&target, topic));
    target.line("mirror promote invoices").ok();
    target.line("pub checks open").ok();
    target.line("topic get other").fails(1, &["other"]);
    target.line(&format!("transaction publish {}", handle.trim())).ok();
    assert_eq!(target.line("read invoices --from earliest --count 1 -o raw").ok().text(), "milk\n");
}

#[test]
fn a_restore_under_another_name_explains_how_to_attach_the_schema_to_the_copy() {
    let source = Cluster::start(1);
    let target = Cluster::start(1);
    let home = source.user().home();
    let advice = |cluster: &Cluster| {
        let restore = format!("restore {}/b --topic orders --as before", home.display());
        cluster.line(&restore).ok().err
    };
    std::fs::write(home.join("order.json"), r#"{"type": "object"}"#).unwrap();
    let put = "quorate schema put order order.json";
    let attach = "quorate schema attach order";
    shell(&source, home, &format!("quorate topic create orders; {put}; {attach} orders; quorate backup create b"));

    assert!(advice(&source).contains("`quorate schema attach` gives it to before"));
    shell(&source, home, &format!("{attach} before"));
    assert!(advice(&target).contains("create it with `quorate schema put`"));
    shell(&target, home, &format!("{put}; {attach} before"));
    target.line("pub before text").fails(1, &["schema"]);
}
