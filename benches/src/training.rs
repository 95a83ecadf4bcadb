//! The load from which a profile-guided build learns. `cargo xtask optimise` runs it on an instrumented binary.

use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::loads::LOADS;
use std::path::Path;

/// The size of each load, in seconds that it takes without instrumentation.
const SECONDS: f64 = 3.0;

/// Runs every load on an open cluster, and those of the SDK also with TLS, keys and encrypted files.
///
/// # Errors
/// If a cluster can't be started, or a load fails.
pub async fn run(quorate: &Path) -> Result<(), Failure> {
    for load in &LOADS {
        let closed = load.uses_sdk().then_some((&["--secure", "--encrypted"][..], SECONDS / 4.0));
        for (options, seconds) in [(&[][..], SECONDS)].into_iter().chain(closed) {
            // A node writes its profile when its cluster is dropped.
            let cluster = Cluster::start_with(quorate, 3, options)?;
            load.prepare(&cluster, seconds)?;
            load.run(&cluster, seconds)?;
            // Lets Ctrl-C stop the run.
            tokio::task::yield_now().await;
        }
        println!("trained: {}", load.about);
    }
    Ok(())
}
