//! Remembers the sockets of the clients, so that a forked child can close its copies.
//!
//! A copy would keep a connection open after the parent has died, and the broker would go on delivering to it.

use std::collections::BTreeMap;
use std::sync::Mutex;

use pyo3::prelude::*;
use tokio::net::TcpStream;

use crate::runtime::locked;

/// The inode of each file descriptor. It shows whether a descriptor has since been closed and used for another file.
static SOCKETS: Mutex<BTreeMap<i32, u64>> = Mutex::new(BTreeMap::new());

#[cfg(unix)]
pub(crate) fn remember(stream: &TcpStream) {
    use std::os::fd::{AsFd as _, AsRawFd as _};
    use std::os::unix::fs::MetadataExt as _;

    let metadata = stream.as_fd().try_clone_to_owned().and_then(|copy| std::fs::File::from(copy).metadata());
    // Some systems give sockets no inode.
    if let Some(inode) = metadata.ok().map(|metadata| metadata.ino()).filter(|inode| *inode != 0) {
        locked(&SOCKETS).insert(stream.as_raw_fd(), inode);
    }
}

#[cfg(not(unix))]
pub(crate) fn remember(_: &TcpStream) {}

#[pyfunction]
pub(crate) fn take_sockets() -> BTreeMap<i32, u64> {
    std::mem::take(&mut locked(&SOCKETS))
}
