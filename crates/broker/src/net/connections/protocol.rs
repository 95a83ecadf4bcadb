//! Lets several protocols share a listener and its limits.

use std::io;
use std::pin::pin;
use std::time::Duration;

use quorate_consensus::{Accepted, BoxIo};
use tokio::io::AsyncReadExt;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::debug;

use super::slots::{Slot, Slots};
use super::{Connection, ConnectionLimits, Guarded};
use crate::platform::limits::PREFACE_TIME;

/// How long a connection may wait for its first byte. Kafka closes an idle connection after this time.
const SILENT_TIME: Duration = Duration::from_secs(600);

/// Admits the connections of one or more listeners, within common limits.
pub struct Acceptor {
    slots: Slots,
    limits: ConnectionLimits,
    cut: CancellationToken,
    refused: Box<dyn Fn(&'static str) + Send + Sync>,
}

/// A connection of a protocol that has timers of its own. It keeps its slot until it is dropped.
pub struct Unguarded {
    /// The byte stream, inside TLS if the client uses that.
    pub io: BoxIo,
    /// The first byte of the stream, if it was read already.
    pub peeked: Option<u8>,
    /// The client's address and certificate.
    pub connection: Connection,
    _slot: (Slot, DropGuard),
}

impl Acceptor {
    /// `refused` gets the name of a limit that is reached. Cancelling `cut` closes all guarded connections.
    pub fn new(
        limits: ConnectionLimits,
        cut: CancellationToken,
        refused: impl Fn(&'static str) + Send + Sync + 'static,
    ) -> Self {
        Self { slots: Slots::new(limits), limits, cut, refused: Box::new(refused) }
    }

    /// Creates the permits for [`Guarded::peek`]. Connections that haven't sent a byte may take a quarter of the slots.
    #[must_use]
    pub fn silent_permits(&self) -> Semaphore {
        Semaphore::new(self.limits.total / 4)
    }

    /// Gives a connection its slot, or closes it.
    #[must_use]
    pub fn admit(&self, accepted: Accepted) -> Option<Guarded> {
        match self.slots.admit(accepted.from) {
            Ok(slot) => Some(Guarded::new(accepted, slot, self.limits, self.cut.child_token())),
            Err(setting) => {
                debug!(setting, from = ?accepted.from, "connection closed: the limit is reached");
                (self.refused)(setting);
                None
            }
        }
    }
}

impl Guarded {
    /// Waits for the client's first byte, after the TLS handshake if there is one. The first read returns it again.
    ///
    /// # Errors
    /// If the connection ends, or stays silent too long. Kafka's clients may connect minutes before they send.
    /// A connection that is silent for longer than a preface may take needs one of the permits in `silent`.
    pub async fn peek(&mut self, silent: &Semaphore) -> io::Result<u8> {
        let first = {
            let mut reading = pin!(async {
                tokio::select! {
                    biased;
                    () = &mut self.cut => Err(io::ErrorKind::ConnectionAborted.into()),
                    first = self.io.read_u8() => first,
                }
            });
            if let Ok(first) = timeout(PREFACE_TIME, &mut reading).await {
                first?
            } else {
                let _permit = silent.try_acquire().map_err(|_| io::ErrorKind::TimedOut)?;
                timeout(SILENT_TIME, reading).await??
            }
        };
        // The time for the preface begins with the first byte. Otherwise a client that begins just before
        // `PREFACE_TIME` would be cut off before the rest of its preface is read.
        self.opened_at = Instant::now();
        Ok(*self.peeked.insert(first))
    }

    /// Removes the timeouts and limits of HTTP, for a connection that speaks another protocol.
    #[must_use]
    pub fn unguarded(self) -> Unguarded {
        let Self { io, peeked, connection, slot, _ended: ended, .. } = self;
        Unguarded { io, peeked, connection, _slot: (slot, ended) }
    }
}

impl Connection {
    pub(crate) fn has_expired_certificate(&self) -> bool {
        self.holder().and_then(|holder| holder.expires).is_some_and(|expires| expires <= Instant::now())
    }
}
