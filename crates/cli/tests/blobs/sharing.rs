//! All nodes need the same blob store, and the same master key for it.

use std::fs;

use super::{files, store};
use crate::http::curl;
use crate::support::{Cluster, shell};

/// Uploads a blob at one node. Returns the message's id, or the error.
fn upload(cluster: &Cluster, node: u64, content: &str) -> Result<String, String> {
    let answer = curl(&cluster.node(node).client, "topics/videos/blobs", &["-X", "PUT", "--data-binary", content]);
    answer["published"]["message_id"].as_str().map(str::to_owned).ok_or(answer.to_string())
}

/// Downloads a blob at one node. Returns its content, or the error.
fn download(cluster: &Cluster, node: u64, id: &str) -> String {
    shell(
        cluster,
        cluster.user().home(),
        &format!("curl -s http://{}/v1/messages/{id}/blob", cluster.node(node).client),
    )
}

#[test]
fn a_node_whose_shared_blob_directory_is_not_mounted_refuses_uploads_and_downloads() {
    let cluster = Cluster::start(3);
    let mount_point = cluster.user().home().join("mnt");
    let share = store(&cluster);
    cluster.line("topic create videos").ok();
    let id = upload(&cluster, 3, "first").unwrap();
    fs::create_dir(&mount_point).unwrap();
    cluster.reconfigure(3, &[("blobs", "store", mount_point.to_str())]);
    cluster.wait_healthy();

    for refusal in [upload(&cluster, 3, "second").unwrap_err(), download(&cluster, 3, &id)] {
        assert!(refusal.contains("BLOB_STORE_UNAVAILABLE") && refusal.contains("only 1 of 3 nodes use"), "{refusal}");
    }
    upload(&cluster, 1, "third").unwrap();
    cluster.reconfigure(3, &[("blobs", "store", share.to_str())]);
    cluster.wait_healthy();
    assert_eq!(download(&cluster, 2, &upload(&cluster, 3, "second").unwrap()), "second");
}

#[test]
fn a_shared_key_encrypts_new_blobs_and_older_ones_stay_readable() {
    let cluster = Cluster::start(3);
    let home = cluster.user().home();
    shell(
        &cluster,
        home,
        "quorate topic create videos; quorate master-key create 1.key; quorate master-key create 2.key
cat 2.key 1.key > both.key",
    );
    let use_key = |nodes: &[u64], name: &str| {
        nodes.iter().for_each(|node| cluster.reconfigure(*node, &[("blobs", "key_file", home.join(name).to_str())]));
        cluster.wait_healthy();
    };
    let plain = upload(&cluster, 1, "an old video").unwrap();
    use_key(&[1], "1.key");
    assert!(upload(&cluster, 1, "too early").unwrap_err().contains("only 1 of 3 nodes have master key"));
    use_key(&[2], "1.key");
    assert!(upload(&cluster, 3, "too late").unwrap_err().contains("only 1 of 3 nodes have no blobs.key_file"));
    let first = upload(&cluster, 1, "a secret video").unwrap();
    assert!(download(&cluster, 3, &first).contains("this node has no blobs.key_file"));

    use_key(&[1, 2, 3], "both.key");
    let second = upload(&cluster, 3, "another secret").unwrap();
    let stored = files(&store(&cluster)).len();
    upload(&cluster, 2, "another secret").unwrap();
    assert_eq!(files(&store(&cluster)).len(), stored, "equal content is stored once");
    let all = [(&plain, "an old video"), (&first, "a secret video"), (&second, "another secret")];
    all.iter().for_each(|(id, content)| assert_eq!(download(&cluster, 2, id), *content));
    let hash = shell(&cluster, home, "printf 'a secret video' | sha256sum | cut -c1-64");
    for file in files(&store(&cluster)) {
        assert!(!String::from_utf8_lossy(&fs::read(&file).unwrap()).contains("secret"), "{}", file.display());
        assert!(!file.to_string_lossy().contains(hash.trim()), "{}", file.display());
    }
}
