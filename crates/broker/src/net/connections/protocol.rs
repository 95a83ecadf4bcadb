//! Lets several protocols share a listener and its limits.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Poll, ready};

use quorate_consensus::{Accepted, BoxIo};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::debug;

use super::slots::{Place, Slots};
use super::{Connection, ConnectionLimits, Guarded};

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
    _slot: (Place, DropGuard),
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

    /// Gives a connection its slot, or closes it.
    #[must_use]
    pub fn admit(&self, accepted: Accepted) -> Option<Guarded> {
        match self.slots.admit(accepted.from) {
            Ok(place) => Some(Guarded::new(accepted, place, self.limits, self.cut.child_token())),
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
    /// If the connection ends, or stays silent for as long as a preface may take.
    pub async fn peek(&mut self) -> io::Result<u8> {
        poll_fn(|cx| -> Poll<io::Result<u8>> {
            self.check(cx)?;
            let mut first = [0];
            let mut buffer = ReadBuf::new(&mut first);
            ready!(Pin::new(&mut self.io).poll_read(cx, &mut buffer))?;
            self.peeked = buffer.filled().first().copied();
            Poll::Ready(self.peeked.ok_or_else(|| io::ErrorKind::UnexpectedEof.into()))
        })
        .await
    }

    /// Removes the timers and limits of HTTP.
    #[must_use]
    pub fn unguarded(self) -> Unguarded {
        let Self { io, peeked, connection, place, _ended: ended, .. } = self;
        Unguarded { io, peeked, connection, _slot: (place, ended) }
    }
}

impl Connection {
    pub(crate) fn has_expired_certificate(&self) -> bool {
        self.holder().and_then(|holder| holder.expires).is_some_and(|expires| expires <= Instant::now())
    }
}
