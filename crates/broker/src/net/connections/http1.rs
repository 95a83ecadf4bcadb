//! Limits the size and time of the request line and headers of HTTP/1. The HTTP library would buffer 400 KB of them per
//! connection, for as long as the client likes.

use tokio::time::Instant;

use crate::platform::limits::{HTTP1_HEAD_BYTES, HTTP1_HEAD_TIME};

/// Every HTTP/2 connection begins with these bytes.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Tracks the size and the time of the *head* that is arriving, which is a request's line and headers.
#[derive(Default)]
pub(super) struct HeadLimit {
    /// How many of the connection's first bytes have been compared with the preface of HTTP/2.
    matched: usize,
    is_http1: bool,
    /// The number of requests before the one that is arriving.
    requests: u64,
    bytes: usize,
    deadline: Option<Instant>,
}

impl HeadLimit {
    /// Whether the connection is known to speak HTTP/2, which has limits of its own.
    pub(super) fn is_http2(&self) -> bool {
        !self.is_http1 && self.matched == PREFACE.len()
    }

    /// Whether the connection is known not to speak HTTP/2.
    pub(super) fn is_http1(&self) -> bool {
        self.is_http1
    }

    /// Resets the size and the deadline if a request has begun since the last call. `requests` is the number of
    /// finished requests, or `None` while one is open.
    pub(super) fn follow(&mut self, requests: Option<u64>) {
        if requests != Some(self.requests) {
            self.requests = requests.unwrap_or(u64::MAX);
            self.bytes = 0;
            self.deadline = None;
        }
    }

    /// The bytes that the head may still have; `None` while a request is open.
    pub(super) fn left(&self) -> Option<usize> {
        (self.requests != u64::MAX).then(|| HTTP1_HEAD_BYTES.saturating_sub(self.bytes))
    }

    /// When the head must be complete.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline.filter(|_| self.is_http1)
    }

    pub(super) fn received(&mut self, data: &[u8]) {
        let expected = &PREFACE[self.matched..];
        self.is_http1 |= data.iter().zip(expected).any(|(byte, expected)| byte != expected);
        self.matched += data.len().min(expected.len());
        if self.left().is_some() && !data.is_empty() {
            self.bytes += data.len();
            self.deadline.get_or_insert_with(|| Instant::now() + HTTP1_HEAD_TIME);
        }
    }
}

/// The response to a head beyond the limit.
pub(super) fn too_large() -> String {
    let text = format!("the request line and headers have more than {HTTP1_HEAD_BYTES} bytes, which is the limit\n");
    let status = "HTTP/1.1 431 Request Header Fields Too Large";
    format!("{status}\r\nconnection: close\r\ncontent-type: text/plain\r\ncontent-length: {}\r\n\r\n{text}", text.len())
}
