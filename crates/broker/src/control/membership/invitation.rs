//! An invitation to a cluster that enforces access control: a secret that admits one node, and the CA certificate with
//! which that node verifies the cluster.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::future::{BoxFuture, FutureExt};
use quorate_consensus::{BoxIo, Env, Listener};
use quorate_model::{NodeId, text};
use quorate_storage::{OpenError, Storage};
use tokio_rustls::TlsConnector;
use tracing::warn;

use crate::net::node_tls::encrypt;

/// Distinguishes invitations from other secrets. The digit is the format version.
const PREFIX: &str = "qi1_";

/// The token that an operator gives to a new node.
pub(crate) struct Invitation {
    /// The secret that admits one node. The cluster stores only its hash.
    pub(crate) secret: String,
    /// The certificate of the cluster's authority (DER).
    pub(crate) authority: Vec<u8>,
}

/// Why a file holds no valid invitation. Never includes the file's content.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cluster.invitation_file: {}: {why}", file.display())]
pub struct InvitationError {
    file: PathBuf,
    why: String,
}

impl Invitation {
    pub(crate) fn read(file: &Path) -> Result<Self, InvitationError> {
        let wrong = |why: String| InvitationError { file: file.to_owned(), why };
        let bytes = std::fs::read(file).map_err(|error| wrong(format!("can't be read: {error}")))?;
        let text = text::decode(&bytes).map_err(|error| wrong(error.to_string()))?;
        let expected =
            "contains no invitation; expected the text that `quorate node invite` prints, which begins with qi1_";
        Self::parse(text.trim()).ok_or_else(|| wrong(expected.to_owned()))
    }

    fn parse(text: &str) -> Option<Self> {
        let (secret, authority) = text.strip_prefix(PREFIX)?.split_once('.')?;
        let authority = URL_SAFE_NO_PAD.decode(authority).ok()?;
        Some(Self { secret: secret.to_owned(), authority })
    }

    pub(crate) fn text(&self) -> String {
        format!("{PREFIX}{}.{}", self.secret, URL_SAFE_NO_PAD.encode(&self.authority))
    }
}

/// The environment of an invited node: it verifies the cluster's certificates, but has none of its own yet.
pub(crate) struct InvitedEnv {
    pub(crate) inner: Arc<dyn Env>,
    pub(crate) connector: TlsConnector,
}

impl Env for InvitedEnv {
    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Listener>> {
        self.inner.listen(address)
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxIo>> {
        self.inner.connect(address)
    }

    fn connect_to_node(&self, address: &str, node: Option<NodeId>) -> BoxFuture<'static, io::Result<BoxIo>> {
        let connecting = self.inner.connect(address);
        let connector = self.connector.clone();
        let address = address.to_owned();
        async move {
            let encrypted = encrypt(&connector, connecting.await?, node, None).await;
            encrypted
                .inspect_err(|error| warn!(address, %error, "no TLS connection; is the invitation another cluster's?"))
        }
        .boxed()
    }

    fn wall_clock_ms(&self) -> u64 {
        self.inner.wall_clock_ms()
    }

    fn open_storage(&self, data_dir: &Path) -> BoxFuture<'static, Result<Storage, OpenError>> {
        self.inner.open_storage(data_dir)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn invitation_files_allow_whitespace_and_utf16_and_errors_hide_the_secret() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("invitation");
        let invitation = Invitation { secret: "s3cret".to_owned(), authority: vec![7; 300] };
        let text = invitation.text();
        let utf_16 = format!("\u{feff}{text}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in [text.clone().into_bytes(), format!("\n{text}\r\n\r\n").into_bytes(), utf_16] {
            std::fs::write(&file, saved).unwrap();
            let read = Invitation::read(&file).unwrap();
            assert_eq!((read.secret, read.authority), ("s3cret".to_owned(), vec![7; 300]));
        }
        for wrong in ["", "qk_s3cret", "qi1_s3cret", "qi1_s3cret.@"] {
            std::fs::write(&file, wrong).unwrap();
            let error = Invitation::read(&file).err().unwrap().to_string();
            assert!(error.contains("cluster.invitation_file") && !error.contains("s3cret"), "{error}");
        }
    }
}
