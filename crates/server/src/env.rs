//! The production environment: TCP, RocksDB and the wall clock. The simulation has its own implementation.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::{BoxFuture, FutureExt};
use futures::{StreamExt, stream};
use quorate_consensus::{Accepted, BoxIo, DiskSpace, Env, Listener, Repeats};
use quorate_storage::{OpenError, RocksOptions, Storage};
use tokio::net::{TcpListener, TcpStream};
use tracing::warn;

/// The [`Env`] of a node in production.
#[derive(Clone, Debug, Default)]
pub struct SystemEnv {
    /// How the database is opened.
    pub storage: RocksOptions,
    /// The file with the master key; `None`: the data directory isn't encrypted.
    pub key_file: Option<PathBuf>,
    /// See [`DiskSpace::max_reserve`].
    pub max_reserve: Option<u64>,
}

/// Delay after a failed accept. Most failures (such as too many open files) persist, and a busy loop would starve the
/// tasks that could close files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Unsent bytes that the kernel buffers for another node. A keepalive ping waits behind these and one HTTP/2 frame.
#[cfg(target_os = "linux")]
const UNSENT_BYTES: u32 = 128 << 10;

impl Env for SystemEnv {
    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Listener>> {
        let address = address.to_owned();
        async move { accepting(TcpListener::bind(&address).await?) }.boxed()
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxIo>> {
        let address = address.to_owned();
        async move {
            let connection = TcpStream::connect(&address).await?;
            connection.set_nodelay(true)?;
            // Otherwise a keepalive ping could time out behind a large message on a slow link.
            #[cfg(target_os = "linux")]
            socket2::SockRef::from(&connection).set_tcp_notsent_lowat(UNSENT_BYTES)?;
            Ok(Box::new(connection) as BoxIo)
        }
        .boxed()
    }

    fn has_tls(&self) -> bool {
        true
    }

    fn wall_clock_ms(&self) -> u64 {
        // A clock before 1970 reads as 0. That is harmless, because no safety guarantee depends on the wall clock.
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
    }

    fn open_storage(&self, data_dir: &Path) -> BoxFuture<'static, Result<Storage, OpenError>> {
        let data_dir = data_dir.to_owned();
        let options = self.storage;
        let key_file = self.key_file.clone();
        // Opening replays the write-ahead log, which may take seconds, so it must not block a runtime worker.
        let opening =
            tokio::task::spawn_blocking(move || Storage::open_with_key_file(&data_dir, &options, key_file.as_deref()));
        async move {
            match opening.await {
                Ok(opened) => opened,
                Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
            }
        }
        .boxed()
    }

    fn disk_space(&self, data_dir: &Path) -> Option<DiskSpace> {
        let found = nix::sys::statvfs::statvfs(data_dir).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.fragment_size());
        Some(DiskSpace {
            total: bytes(found.blocks()),
            free: bytes(found.blocks_available()),
            max_reserve: self.max_reserve,
        })
    }
}

/// Accepts connections on a bound socket, with `TCP_NODELAY` set.
///
/// # Errors
/// If the socket has no local address.
pub fn accepting(socket: TcpListener) -> io::Result<Listener> {
    let local_address = socket.local_addr()?.to_string();
    let incoming = stream::unfold((socket, Repeats::default()), |(socket, failures)| async move {
        loop {
            match socket.accept().await {
                Ok((connection, from)) => match connection.set_nodelay(true) {
                    Ok(()) => {
                        let accepted = Accepted::new(Box::new(connection), Some(from.ip()));
                        return Some((Ok(accepted), (socket, failures)));
                    }
                    // The peer has already disconnected.
                    Err(_) => continue,
                },
                Err(error) => {
                    if let Some(times) = failures.note(0, &error.to_string()) {
                        warn!(%error, times, "connections can't be accepted, retrying");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    });
    Ok(Listener { local_address, incoming: incoming.boxed() })
}

// The test needs Linux, because other systems can't shut down a listening socket.
#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::Shutdown;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn accept_errors_are_logged_at_a_limited_rate() {
        let lines = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&lines);
        let writer = move || {
            counter.fetch_add(1, Ordering::Relaxed);
            io::sink()
        };
        let _log = tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(writer).finish());

        let socket = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        // After this, every accept fails.
        socket2::SockRef::from(&socket).shutdown(Shutdown::Both).expect("it listens");
        let mut listener = accepting(socket).expect("an address");
        let accepted = tokio::time::timeout(10 * ACCEPT_PAUSE, listener.incoming.next()).await;
        assert!(accepted.is_err(), "nothing can be accepted");
        assert_eq!(lines.load(Ordering::Relaxed), 1);
    }
}
