//! TLS on a port that also takes plain connections: the first byte of a connection says which it is.

mod certificate;
pub(crate) mod clients;
pub(crate) mod read_ahead;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::StreamExt;
use quorate_consensus::env::PeerCertificate;
use quorate_consensus::{Accepted, BoxIo, Io, Listener};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::server::{NoServerSessionStorage, ResolvesServerCert};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, TlsAcceptor};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tracing::debug;

use self::clients::ClientAuthorities;
use self::read_ahead::ReadAhead;
use crate::platform::background::Background;
use crate::platform::settings::Settings;

pub(crate) use self::certificate::{Certificate, provider};
pub use self::certificate::{CertificateError, reload_certificates};

/// The first byte of a TLS handshake. HTTP/2 begins with a `P`.
const HANDSHAKE: u8 = 0x16;

/// TLS for the clients of a node.
#[derive(Clone)]
pub(crate) struct ClientTls {
    pub(crate) certificate: Arc<Certificate>,
}

impl ClientTls {
    /// Reads the certificate; `None` if TLS isn't configured.
    pub(crate) fn load(node: &Settings) -> Result<Option<Self>, CertificateError> {
        Ok(Certificate::load(node)?.map(|certificate| Self { certificate: Arc::new(certificate) }))
    }

    /// Wraps a listener so that it accepts both TLS and plain connections.
    pub(crate) fn secure(&self, listener: Listener, authorities: Arc<ClientAuthorities>) -> Listener {
        let certificate: Arc<dyn ResolvesServerCert> = self.certificate.clone();
        let secure = move |accepted: io::Result<Accepted>| {
            Ok(Secured::accept(accepted?, Some(authorities.acceptor(Arc::clone(&certificate))?), None))
        };
        Listener { incoming: listener.incoming.map(secure).boxed(), ..listener }
    }

    /// Replaces the certificate whenever its files change, for as long as the node runs.
    pub(crate) fn start_reloading(&self, tasks: &Background) {
        Arc::clone(&self.certificate).start_reloading(tasks);
    }
}

/// Protocols of clients: gRPC needs HTTP/2, and HTTP and JSON work with both.
const CLIENT_PROTOCOLS: &[&str] = &["h2", "http/1.1"];

/// Builds a TLS acceptor for these protocols. Session resumption is off, so that no session outlives its certificate.
pub(crate) fn acceptor(mut config: ServerConfig, protocols: &[&str]) -> TlsAcceptor {
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    TlsAcceptor::from(Arc::new(config))
}

/// A connection that is TLS or plain, depending on the client's first byte. Nothing is sent before that byte.
pub(crate) struct Secured {
    state: State,
    /// Receives the other side's certificate after the handshake.
    certificate: PeerCertificate,
    /// Closes the connection on cancellation, unless the other side has presented a certificate.
    end: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
}

enum State {
    /// No byte has arrived yet. The content is `None` only while it is moved to the next state.
    Silent(Option<(BoxIo, Option<TlsAcceptor>)>),
    Handshake(Box<Accept<PeekedStream>>),
    Tls(Box<TlsStream<PeekedStream>>),
    Plain(PeekedStream),
    /// The handshake has failed. It would panic if it were polled again, and HTTP/1 flushes after a failed read.
    Failed,
}

impl Secured {
    /// Wraps an accepted connection. Without an acceptor it is always plain. Cancelling `end` closes it unless the
    /// other side has presented a certificate.
    pub(crate) fn accept(
        accepted: Accepted,
        acceptor: Option<TlsAcceptor>,
        end: Option<CancellationToken>,
    ) -> Accepted {
        let Accepted { io, from, certificate } = accepted;
        let end = end.map(|end| Box::pin(end.cancelled_owned()));
        let state = State::Silent(Some((io, acceptor)));
        Accepted { io: Box::new(Self { state, certificate: Arc::clone(&certificate), end }), from, certificate }
    }

    /// Reads the first byte, finishes the TLS handshake if there is one, and returns the stream for the application.
    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Io>>> {
        loop {
            self.state = match &mut self.state {
                State::Silent(waiting) => {
                    let mut first = [0; 1];
                    let mut buffer = ReadBuf::new(&mut first);
                    if let Some((io, _)) = waiting {
                        ready!(Pin::new(io).poll_read(cx, &mut buffer))?;
                    }
                    let first = buffer.filled().first().copied();
                    let (io, acceptor) = waiting.take().ok_or(io::ErrorKind::NotConnected)?;
                    let seen = PeekedStream { first, io, ahead: (first == Some(HANDSHAKE)).then(ReadAhead::default) };
                    match (first, acceptor) {
                        (Some(HANDSHAKE), Some(acceptor)) => State::Handshake(Box::new(acceptor.accept(seen))),
                        _ => State::Plain(seen),
                    }
                }
                State::Handshake(accept) => {
                    let accepted = ready!(Pin::new(accept).poll(cx));
                    let stream = accepted.inspect_err(|error| {
                        debug!(%error, "TLS handshake failed");
                        self.state = State::Failed;
                    })?;
                    let presented = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
                    let _ = self.certificate.set(presented.map(|certificate| certificate.to_vec()));
                    State::Tls(Box::new(stream))
                }
                State::Tls(_) | State::Plain(_) | State::Failed => break,
            };
        }

        match &mut self.state {
            State::Tls(stream) => Poll::Ready(Ok(Pin::new(&mut **stream))),
            State::Plain(stream) => Poll::Ready(Ok(Pin::new(stream))),
            State::Failed => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
            State::Silent(_) | State::Handshake(_) => Poll::Pending,
        }
    }
}

impl AsyncRead for Secured {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // HTTP/2 always has a read pending, so this is where an idle connection is closed.
        if self.certificate.get().is_none_or(Option::is_none)
            && let Some(end) = &mut self.end
            && end.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        ready!(self.poll_open(cx))?.poll_read(cx, buf)
    }
}

impl AsyncWrite for Secured {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.state {
            // No session exists yet, so there is nothing to shut down.
            State::Silent(_) | State::Handshake(_) | State::Failed => Poll::Ready(Ok(())),
            State::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
            State::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

/// A connection that replays its first byte, which was read to detect TLS.
struct PeekedStream {
    first: Option<u8>,
    io: BoxIo,
    /// The read buffer. Only a connection that begins with a TLS handshake has one.
    ahead: Option<ReadAhead>,
}

impl AsyncRead for PeekedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if buf.remaining() > 0
            && let Some(first) = self.first.take()
        {
            buf.put_slice(&[first]);
            return Poll::Ready(Ok(()));
        }
        let Self { io, ahead, .. } = &mut *self;
        match ahead {
            Some(ahead) => ahead.poll_read(io, cx, buf),
            None => Pin::new(io).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for PeekedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_rustls::rustls::server::ResolvesServerCertUsingSni;

    use super::*;

    #[tokio::test]
    async fn every_use_of_a_connection_fails_after_its_handshake_has_failed() {
        let authorities = ClientAuthorities::load(None).unwrap();
        let acceptor = authorities.acceptor(Arc::new(ResolvesServerCertUsingSni::new())).unwrap();
        let (mut client, server) = tokio::io::duplex(1_024);
        let mut accepted = Secured::accept(Accepted::new(Box::new(server), None), Some(acceptor), None);
        client.write_all(&[HANDSHAKE]).await.unwrap();
        drop(client);

        accepted.io.read_u8().await.unwrap_err();
        accepted.io.flush().await.unwrap_err();
        accepted.io.read_u8().await.unwrap_err();
        assert_eq!(accepted.certificate.get(), None);
    }
}
