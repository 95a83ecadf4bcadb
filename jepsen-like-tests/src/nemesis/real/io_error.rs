//! Fails a write or a sync. The disk's content is then unknown, so the node must report the error and exit, without
//! retrying.

use fastrand::Rng;

use super::damage::files;
use super::refusal::refusal;
use super::{Begun, any, any_node};
use crate::nemesis::Fault;
use crate::world::real::RealWorld;

struct IoError {
    node: u64,
    outcome: String,
}

pub(super) fn begin(world: &mut RealWorld, rng: &mut Rng) -> Result<Begun, String> {
    let node = any_node(world, rng);
    let nth = rng.u32(1..=200);
    let (calls, error) = any(
        &[("fsync,fdatasync", "EIO"), ("write,pwrite64,pwritev", "EIO"), ("write,pwrite64,pwritev", "ENOSPC")],
        rng,
    );
    // Connections are written to with the same calls, so writes need a file. A node that is starting may have none: its
    // syncs fail instead.
    let logs = log_files(world, node)?;
    let calls = if logs.is_empty() { "fsync,fdatasync" } else { calls };
    world.allow_exit(node, true);
    let mut rules = vec![
        "-e".to_owned(),
        format!("trace={calls}"),
        "-e".to_owned(),
        format!("inject={calls}:error={error}:when={nth}+"),
    ];
    if calls.starts_with("write") {
        rules.extend(logs.into_iter().flat_map(|file| ["-P".to_owned(), file]));
    }
    world.inject(node, &rules)?;
    let detail = format!("{calls} of node {node} fail with {error}, from the {nth}th of each thread on");
    Ok((Box::new(IoError { node, outcome: String::new() }), detail))
}

/// The files that appends are written to: the journal, or the write-ahead log before the node has one.
fn log_files(world: &RealWorld, node: u64) -> Result<Vec<String>, String> {
    let data = world.data(node);
    let files = files(&data).map_err(|error| format!("{}: {error}", data.display()))?;
    let logs = files
        .into_iter()
        .filter(|path| path.extension().is_some_and(|extension| extension == "log" || extension == "journal"));
    Ok(logs.map(|path| path.display().to_string()).collect())
}

impl Fault<RealWorld> for IoError {
    fn advance(&mut self, world: &mut RealWorld) -> Result<bool, String> {
        Ok(!world.is_running(self.node))
    }

    fn end(&mut self, world: &mut RealWorld) -> Result<bool, String> {
        let exited = !world.is_running(self.node);
        world.stop_injecting();
        self.outcome = if exited { refusal(world, self.node)? } else { "it met no error".to_owned() };
        if !exited {
            // It may have hit an error since the last check.
            world.kill(self.node)?;
        }
        world.allow_exit(self.node, false);
        world.start(self.node)?;
        Ok(exited)
    }

    fn outcome(&self) -> String {
        self.outcome.clone()
    }
}
