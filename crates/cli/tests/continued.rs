//! One workload uses every feature in a closed, encrypted cluster. Under load, the cluster is copied by a backup, by a
//! mirror and by a salvage, and the workload continues on each copy. A new feature adds a step to the module `workload`
//! and a check to `checks`. `QUORATE_SEED` sets the seed of the random choice of steps.

#![allow(clippy::unwrap_used)]

mod checks;
mod workload;

use std::collections::BTreeSet;

use self::workload::{History, Site};
use crate::support::{Cluster, eventually};
use crate::teams::Teams;

/// Starts a cluster whose directories and blobs are encrypted.
fn encrypted(nodes: usize) -> Cluster {
    Cluster::start_with(nodes, &["--encrypted"])
}

/// The messages that a copy must have, and the orders that it need not deliver again.
struct Expected {
    /// The writes that were acknowledged before the copy began.
    acknowledged: BTreeSet<(&'static str, String)>,
    /// The orders that a worker had received before the copy ended.
    handled: BTreeSet<String>,
}

/// Lets the workload make progress, and then takes a copy.
fn under_load(history: &History, copy: impl FnOnce()) -> Expected {
    history.wait_for_steps();
    let acknowledged = history.lock().acknowledged.clone();
    copy();
    Expected { acknowledged, handled: history.handled() }
}

#[test]
fn the_workload_continues_on_a_backup_a_mirror_and_a_salvaged_cluster() {
    let seed = std::env::var("QUORATE_SEED").map_or(71, |seed| seed.parse().unwrap());
    println!("QUORATE_SEED={seed}");
    // All clusters start before any node is killed, so that no new cluster takes a killed node's ports.
    let source = Teams::close(encrypted(3));
    let mirror = Teams::close(encrypted(1));
    let [restored, salvaged] = [1, 1].map(encrypted);
    let site = Site::new(&source.0, &source);
    let history = History::default();
    let path = |name: &str| source.0.user().home().join(name).display().to_string();
    let [backup, salvage] =
        ["backup", "salvage"].map(|name| format!("{} --master-key-file {}", path(name), path("b.key")));
    source.0.line(&format!("master-key create {}", path("b.key"))).ok();
    site.set_up(&history);

    let [of_backup, of_mirror, of_salvage] = site.while_running(&history, seed, || {
        let _running = start_mirror(&source, &mirror);
        let create = || drop(site.admin(&format!("backup create {backup} --with-access")));
        create();
        let of_backup = under_load(&history, create);
        let of_mirror = under_load(&history, || {
            let now_ms = jiff::Timestamp::now().as_millisecond();
            eventually("a sync", || {
                let rows = mirror.by("admin", "mirror status -o json").ok().objects();
                (!rows.is_empty() && rows.iter().all(|row| row["synced_ms"].as_i64() > Some(now_ms))).then_some(())
            });
            mirror.by("admin", "mirror promote *").ok();
        });
        let of_salvage = under_load(&history, || {
            site.note_ids(&history);
            source.0.line("dev kill all").ok();
        });
        [of_backup, of_mirror, of_salvage]
    });
    salvage_data_directories(&source, &salvage);
    source.0.line(&format!("backup verify {backup}")).ok();
    // Salvage leaves out blobs. The new cluster takes them from the old one's store.
    let blobs =
        [("store", crate::blobs::store(&source.0)), ("key_file", crate::blobs::store(&source.0).with_extension("key"))];
    salvaged.reconfigure(1, &blobs.each_ref().map(|(key, value)| ("blobs", *key, value.to_str())));

    for (number, (site, restore, expected)) in (1..).zip([
        (Site::new(&restored, &source), Some(backup), of_backup),
        (Site::new(&mirror.0, &mirror), None, of_mirror),
        (Site::new(&salvaged, &source), Some(salvage), of_salvage),
    ]) {
        println!("copy {number}");
        restore.inspect(|from| drop(site.admin(&format!("restore {from} --with-access"))));
        site.admin("schedule resume a.tick --catch-up");
        site.check_ends();
        let history = history.continued(expected.acknowledged, expected.handled);
        site.check_store(&history);
        site.while_running(&history, seed + number, || history.wait_for_steps());
        site.check(&history);
    }
}

/// Starts to mirror the topics of team a.
fn start_mirror(source: &Teams, mirror: &Teams) -> crate::support::Running {
    let context = format!("context set source {} --key-file {}", source.0.servers().join(","), source.file("admin"));
    mirror.0.line(&context).ok();
    let run = format!("--key-file {} mirror run --from source --sync-every 1s", mirror.file("admin"));
    // Leave out team b: its topic `b.open` would never be synced, because its transaction stays open.
    let run = format!("{run} --topic a.*");
    mirror.0.background(&run, "mirror.log")
}

/// Makes a backup from the directories of the killed nodes. `salvage` is its location, with the option for its key.
fn salvage_data_directories(source: &Teams, salvage: &str) {
    let data = source.0.nodes.iter().map(|node| format!(" --from {}", source.0.data_dir(node.id).display()));
    let key_file = source.0.data_dir(1).parent().unwrap().with_file_name("master.key");
    let from = format!("{} --from-key-file {}", data.collect::<String>(), key_file.display());
    source.0.line(&format!("backup salvage {salvage} --with-access{from}")).ok();
}
