//! A copy is protected as well as its source, unless the operator accepts the exposure.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use crate::disasters::wait_for_sync;
use crate::support::{Cluster, eventually, shell, typed};
use crate::teams::Teams;

#[test]
fn a_mirror_copies_a_secured_cluster_into_an_open_one_only_if_the_exposure_is_accepted() {
    let source = Teams::start(1);
    let target = Cluster::start(1);
    source.by("admin", "topic create salaries").ok();
    source.by("admin", "pub salaries confidential").ok();
    target.line(&format!("context set source {} --key-file {}", source.0.servers()[0], source.file("admin"))).ok();

    target.line("mirror run --from source").fails(1, &["secured cluster", "--accept-exposure"]);
    target.line("topic get salaries").fails(1, &["TOPIC_NOT_FOUND"]);

    let _mirror = target.background("mirror run --from source --sync-every 1s --accept-exposure", "mirror.log");
    wait_for_sync(&target, "salaries");
    assert_eq!(target.line("read salaries --exit -o raw").ok().text(), "confidential\n");
}

#[test]
fn a_running_mirror_copies_nothing_while_only_its_source_is_secured() {
    let source = Teams::start(1);
    let target = Teams::start(1);
    for cluster in [&source, &target] {
        cluster.by("admin", "access mode open").ok();
    }
    source.by("admin", "topic create salaries --partitions 1").ok();
    source.by("admin", "pub salaries public").ok();
    target.0.line(&format!("context set source {} --key-file {}", source.0.servers()[0], source.file("admin"))).ok();
    // No sync follows the first, so the task that copies the partition must notice the change by itself.
    let run = format!("--key-file {} mirror run --from source --sync-every 1h", target.file("admin"));
    let _mirror = target.0.background(&run, "mirror.log");
    wait_for_sync(&target.0, "salaries");

    source.by("admin", "access mode closed").ok();
    source.by("admin", "pub salaries confidential").ok();
    let log = target.0.user().home().join("mirror.log");
    eventually("the mirror refuses", || fs::read_to_string(&log).unwrap().find("salaries/0: the source is a secured"));
    assert_eq!(target.0.line("read salaries --exit -o raw").ok().text(), "public\n");

    target.by("admin", "access mode closed").ok();
    target.wait_for("salaries", "confidential");
}

#[test]
fn an_encrypted_cluster_writes_an_unencrypted_backup_only_if_the_exposure_is_accepted() {
    let cluster = Cluster::start_with(1, &["--encrypted"]);
    let run = |commands: &str| typed(&cluster, cluster.user().home(), commands);
    run("quorate topic create salaries; quorate pub salaries confidential; quorate master-key create b.key").ok();

    run("quorate backup create b").fails(1, &["--master-key-file", "--accept-exposure"]);
    assert_eq!(run("find b -type f").ok().text(), "");
    run("quorate backup create b --master-key-file b.key").ok();

    run("quorate backup create plain --accept-exposure").ok();
    run("quorate backup create plain").fails(1, &["new location"]);
    run("quorate backup verify plain; quorate restore plain --topic salaries --as again").ok();

    let data = cluster.data_dir(1);
    let salvage = format!("quorate backup salvage s --from {0} --from-key-file {0}/../../master.key", data.display());
    run(&format!("quorate dev kill all; {salvage}")).fails(1, &["--master-key-file", "--accept-exposure"]);
    run(&format!("test ! -e s; {salvage} --accept-exposure")).ok();
}

#[test]
fn an_encrypted_node_stores_an_unencrypted_blob_only_if_the_exposure_is_accepted() {
    let cluster = Cluster::start_with(1, &["--encrypted"]);
    let run = |commands: &str| typed(&cluster, cluster.user().home(), commands);
    cluster.reconfigure(1, &[("blobs", "key_file", None), ("blobs", "accept_exposure", Some("true"))]);
    run("echo first > f; quorate topic create scans; quorate pub scans --blob f").ok();
    run("quorate backup create b --accept-exposure").ok();
    let id = run("quorate read scans --exit -o json").ok().object()["message_id"].as_str().unwrap().to_owned();

    cluster.reconfigure(1, &[("blobs", "accept_exposure", None)]);
    run("echo second > f; quorate pub scans --blob f").fails(1, &["blobs.key_file", "blobs.accept_exposure"]);
    assert_eq!(run(&format!("quorate blob get {id}")).ok().text(), "first\n");

    let target = Cluster::start_with(1, &["--encrypted"]);
    target.reconfigure(1, &[("blobs", "key_file", None)]);
    typed(&target, cluster.user().home(), "quorate restore b").fails(1, &["blobs.key_file"]);
    target.reconfigure(1, &[("blobs", "accept_exposure", Some("true"))]);
    assert_eq!(
        shell(&target, cluster.user().home(), &format!("quorate restore b >&2; quorate blob get {id}")),
        "first\n"
    );
}

#[test]
fn a_node_closes_its_directories_in_the_stores_to_other_users() {
    let cluster = Cluster::start(1);
    let stores = ["blobs", "tier"].map(|store| cluster.data_dir(1).join("../..").join(store));
    let directories = stores.map(|store| {
        eventually("the node writes to the store", || Some(fs::read_dir(&store).unwrap().next()?.unwrap().path()))
    });
    let modes = || directories.each_ref().map(|path| fs::metadata(path).unwrap().permissions().mode() & 0o7777);
    eventually("new directories are private", || (modes() == [0o700; 2]).then_some(()));

    // The second directory is shared with a group.
    cluster.line("dev kill 1").ok();
    for (directory, mode) in directories.iter().zip([0o755, 0o2775]) {
        fs::set_permissions(directory, fs::Permissions::from_mode(mode)).unwrap();
    }
    cluster.line("dev restart 1").ok();
    eventually("existing directories are private", || (modes() == [0o700, 0o2770]).then_some(()));
}
