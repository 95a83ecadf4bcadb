//! An erasure removes the texts of deleted and replaced resources from the files of every node, and from later backups.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::Path;

use crate::erasure::{Mark, found};
use crate::support::{Cluster, eventually, shell};

/// A script that creates resources of many kinds. Each name in angle brackets is replaced by a marker: a random text
/// that the test searches for in files. The changes of access control come last, because they make each node save its
/// cluster map.
const CREATE: &str = r#"
post() { curl --silent --show-error --fail-with-body "http://ADDRESS/v1/$1" -d "$2"; }
quorate topic create dropped --label note=<topic-label>
quorate topic create kept --label note=<replaced-topic-label>
quorate topic create accounts --keyed
quorate subscription create dropped --topic kept --label note=<subscription-label> --filter 'ordering_key == "<filter>"'
quorate subscription create kept --topic kept --filter 'ordering_key == "<replaced-filter>"'
quorate route create copies --from accounts --to dropped --when 'false' --set 'note="<route-attribute>"' \
    --remove <route-removal> --key '"<route-key>"' --data '"<route-data>"'
echo whsec_<push-secret>AAAAAAAAAAAAAAAA > secret
quorate subscription create hook --topic dropped --paused --push "http://ADDRESS/<push-url>" --push-secret-file secret
quorate schedule create dropped --topic kept --cron @yearly --key <schedule-key> --data <schedule-data> \
    --attribute note=<schedule-attribute>
quorate schedule create kept --topic kept --cron @yearly --data <replaced-schedule-data>
echo 'syntax = "proto3"; message <schema-message> { string <schema-field> = 1; }' > schema.proto
quorate schema put dropped schema.proto --message <schema-message>
quorate stream append accounts <stream-key> <event> --expect none
quorate topic create jobs --partitions 1
quorate subscription create workers --topic jobs --retry fixed:1h
quorate pub jobs job
quorate sub workers --nack <error-text> --count 1
post buses/shop/sagas '{"id": "<saga-id>", "name": "order", "steps": [{"action": "pay"}, {"action": "ship"}],
    "input": "\"<saga-input>\"", "traceparent": "<traceparent>", "tracestate": "<tracestate>"}'
report() {
    token=$(post buses/shop/steps:poll "{\"step\": \"$1\", \"max_tokens\": 1, \"wait\": \"20s\"}" | cut -d '"' -f 4)
    post buses/shop/steps:take "{\"token\": \"$token\"}"
    post buses/shop/steps:report "{\"token\": \"$token\", $2}"
}
report do:pay '"result": "\"<step-result>\""'
report do:ship '"error": "<step-error>", "permanent": true'
post access/keys '{"name": "clerk", "request_id": "<key-request>"}'
echo a-password-of-some-length | quorate access password clerk --user <scram-user> --file -
quorate access grant jwt:<caller> reader --on kept
quorate access quota set jwt:<quota-scope> --requests 100
"#;

/// Deletes or replaces everything that has a marker.
const DELETE: &str = r#"
quorate route delete copies
quorate topic delete dropped
quorate topic update kept --label note=new
quorate subscription delete dropped
quorate subscription update kept --filter 'ordering_key == "new"'
quorate schedule delete dropped
quorate schedule update kept --data new
quorate schema delete dropped
quorate stream delete accounts <stream-key>
quorate message purge jobs --before latest
quorate message purge shop.sagas --before latest
quorate access key revoke clerk
quorate access revoke jwt:<caller>
quorate access quota rm jwt:<quota-scope>
"#;

/// The letters at each end of a marker that aren't searched for. A saga's state is compressed, and LZ4 takes a marker's
/// first or last letter into a back reference if an earlier field begins or ends with the same letter.
const MARGIN: usize = 2;

/// Random letters for each name in [`CREATE`]. Letters are valid in every field.
struct Markers(BTreeMap<&'static str, String>);

impl Markers {
    fn new() -> Self {
        let names = CREATE.split('<').skip(1).map(|rest| rest.split_once('>').unwrap().0);
        let length = size_of::<Mark>() + 2 * MARGIN;
        // The seed is fixed so that no marker ever repeats four earlier letters. LZ4 would replace those with a back
        // reference, and the search would miss the marker.
        let mut rng = fastrand::Rng::with_seed(1);
        let mut letters = || String::from_iter(std::iter::repeat_with(|| rng.lowercase()).take(length));
        Self(names.map(|name| (name, letters())).collect())
    }

    fn run(&self, cluster: &Cluster, script: &str) {
        let mut script = script.replace("ADDRESS", &cluster.node(1).client);
        for (name, marker) in &self.0 {
            script = script.replace(&format!("<{name}>"), marker);
        }
        shell(cluster, cluster.user().home(), &script);
    }

    /// The names of the markers that the files below a directory hold.
    fn found_in(&self, directory: &Path) -> BTreeSet<&'static str> {
        let middle = |marker: &str| Mark::try_from(&marker.as_bytes()[MARGIN..marker.len() - MARGIN]).unwrap();
        let names: BTreeMap<Mark, &'static str> = self.0.iter().map(|(name, marker)| (middle(marker), *name)).collect();
        let marks: HashSet<Mark> = names.keys().copied().collect();
        found(directory, &marks).iter().map(|(mark, _)| names[mark]).collect()
    }

    fn found_at_nodes(&self, cluster: &Cluster) -> BTreeSet<&'static str> {
        cluster.nodes.iter().flat_map(|node| self.found_in(&cluster.data_dir(node.id))).collect()
    }
}

#[test]
fn no_file_and_no_later_backup_holds_a_text_of_a_deleted_resource() {
    let cluster = Cluster::start(4);
    let markers = Markers::new();
    markers.run(&cluster, CREATE);
    assert_eq!(markers.found_at_nodes(&cluster), BTreeSet::from_iter(markers.0.keys().copied()));
    // Node 4 has no replica of the metadata, so it has the filter only in the cluster map that it saves.
    eventually("node 4 saves the map", || markers.found_in(&cluster.data_dir(4)).contains("filter").then_some(()));

    // A restored cluster receives the same texts through imports, and must erase them too.
    let restored = Cluster::start(1);
    let backup = cluster.user().home().join("earlier");
    cluster.run(&["backup", "create", backup.to_str().unwrap(), "--with-access"]).ok();
    restored.run(&["restore", backup.to_str().unwrap(), "--with-access"]).ok();
    let imported = BTreeSet::from(["filter", "schedule-attribute", "error-text", "event", "caller"]);
    assert!(markers.found_in(&backup).is_superset(&imported));
    assert!(markers.found_at_nodes(&restored).is_superset(&imported));

    for (name, cluster) in [("original", &cluster), ("restored", &restored)] {
        markers.run(cluster, DELETE);
        cluster.line("cluster erase --wait").ok();
        assert_eq!(markers.found_at_nodes(cluster), BTreeSet::new(), "in the files of the {name} cluster");

        let later = cluster.user().home().join("later");
        cluster.run(&["backup", "create", later.to_str().unwrap(), "--with-access"]).ok();
        assert_eq!(markers.found_in(&later), BTreeSet::new(), "in a later backup of the {name} cluster");
    }

    // The erasure has emptied the metadata's log, so the restarted node must get its state from its checkpoint.
    restored.line("dev kill 1").ok();
    restored.line("dev restart 1").ok();
    assert!(restored.line("subscription get kept").ok().text().contains("new"));
}
