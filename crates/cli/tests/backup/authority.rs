//! `--with-ca`: clients keep their `ca.pem` after a restore.

use std::fs;

use crate::support::{Cluster, eventually, shell, typed};

#[test]
fn only_an_administrator_can_back_up_and_restore_the_certificate_authority() {
    let first = Cluster::start_with(1, &["--secure"]);
    let open = Cluster::start(1);
    let observed = Cluster::start(3);
    let directory = first.user().home();
    shell(
        &first,
        directory,
        "quorate topic create salaries; quorate pub salaries confidential; quorate access ca > old.pem
quorate access key create root --role admin --on '*' --file root.key
quorate backup create plain --with-access; test ! -e plain/ca
for run in 1 2; do quorate backup create whole --with-access --with-ca; done
quorate backup prune whole --keep 0s; quorate backup verify whole",
    );
    assert_eq!(shell(&first, directory, "stat -c %a whole/ca; ls whole/ca | wc -l"), "700\n1\n");
    eventually("the export is audited", || first.line("read _audit --exit -o raw").text().find("access.ca.export"));
    let old = fs::read_to_string(directory.join("old.pem")).unwrap();
    let serves_old_clients = |cluster: &Cluster| {
        let read = "quorate read salaries --exit -o raw --key-file root.key --ca-file old.pem --timeout 3s";
        eventually("TLS", || (typed(cluster, directory, read).text() == "confidential\n").then_some(()));
    };

    let restore = "quorate restore whole --with-access --with-ca";
    typed(&open, directory, "quorate restore plain --with-access --with-ca --key-file root.key")
        .fails(1, &["created without it"]);
    typed(&open, directory, "quorate restore whole --with-ca").fails(2, &["--with-access"]);
    // A client without a key would send the private key to any address in plaintext.
    typed(&open, directory, restore).fails(2, &["--key-file"]);
    let anonymous = format!("echo qk_unknown > unknown.key; {restore} --key-file unknown.key");
    typed(&open, directory, &anonymous).fails(1, &["PERMISSION_DENIED", "--key-file"]);
    assert_eq!(open.line("access ca").text(), "", "an anonymous caller can't plant an authority");
    let restored = typed(&open, directory, &format!("{restore} --key-file root.key")).ok();
    assert!(!restored.err.contains("certificate authority"), "{}", restored.err);
    serves_old_clients(&open);

    // Several nodes need their own authority to encrypt the restored key, and take that one through a rotation.
    typed(&observed, directory, &format!("{restore} --key-file root.key")).fails(1, &["quorate access mode observed"]);
    observed.line("access mode observed").ok();
    eventually("it has an authority", || observed.line("access ca").text().find("BEGIN"));
    typed(&observed, directory, "quorate backup create x --with-access --with-ca").fails(1, &["PERMISSION_DENIED"]);
    let restored = typed(&observed, directory, &format!("{restore} --key-file root.key")).ok();
    assert!(restored.err.contains("quorate access ca rotate --finish"), "{}", restored.err);
    let run = |command: &str| typed(&observed, directory, &format!("quorate {command} --key-file root.key"));
    eventually("the rotation can end", || run("access ca rotate --finish").code.filter(|code| *code == 0));
    eventually("only the restored authority is left", || (run("access ca").text() == old).then_some(()));
    serves_old_clients(&observed);

    typed(&first, directory, "echo x >> whole/ca/$(ls whole/ca); quorate backup verify whole").fails(1, &["ca/"]);
}
