//! Runs a test in a network namespace of its own, where clients can come from an address that isn't loopback.

use std::path::Path;
use std::process::Command;

use super::Cluster;

/// An address of the namespace. A client that connects to it also has it as its own, so it seems to be remote.
pub(crate) const HOST: &str = "192.0.2.1";

const IS_INSIDE: &str = "QUORATE_TEST_OWN_NETWORK";

/// Starts the calling test again in a new namespace, where this function runs `test`.
pub(crate) fn in_own_network(test: impl FnOnce()) {
    if std::env::var_os(IS_INSIDE).is_some() {
        let added = Command::new("ip").args(["address", "add", HOST, "dev", "lo"]).status();
        assert!(added.expect("ip is installed").success());
        return test();
    }

    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../sdks/own-network.sh");
    if !Command::new(&script).arg("true").status().expect("the script runs").success() {
        return eprintln!("skipped: this user can't create a network namespace");
    }
    let mut inside = Command::new(script);
    inside.arg(std::env::current_exe().expect("the test program")).env(IS_INSIDE, "1");
    inside.args(["--exact", std::thread::current().name().expect("the test's name")]);
    let output = inside.output().expect("the script runs");
    let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && printed.contains("1 passed"), "{printed}");
}

impl Cluster {
    /// Makes node 1 of a secured cluster listen at [`HOST`] too, with further changes as for [`Cluster::reconfigure`].
    /// Returns its address there.
    pub(crate) fn expose(&self, changes: &[(&str, &str, Option<&str>)]) -> String {
        let client = &self.node(1).client;
        let everywhere = client.replace("127.0.0.1", "0.0.0.0");
        let exposed = [("listen", "client", Some(&*everywhere)), ("node", "client_address", Some(client.as_str()))];
        self.reconfigure(1, &[&exposed, changes].concat());
        client.replace("127.0.0.1", HOST)
    }

    /// The file with the administrator's key of a secured cluster.
    pub(crate) fn admin_key_file(&self) -> std::path::PathBuf {
        let mut files = self.node(1).config.ancestors().map(|directory| directory.join("admin.key"));
        files.find(|file| file.exists()).expect("the cluster is secured")
    }
}
