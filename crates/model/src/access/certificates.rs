//! The certificates with which the nodes of a cluster authenticate to each other.
//!
//! The cluster is its own certificate authority (CA): the metadata leader signs the nodes' requests. Certificates are
//! public and part of the cluster map. The CA's private key never leaves the metadata group.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::KeyHash;
use crate::codec::{self, CodecError};
use crate::ids::NodeId;

/// The version of [`NodeCredentials`] on disk.
const CREDENTIALS_VERSION: u8 = 1;
const CREDENTIALS_BYTES_MAX: usize = 1 << 20;

/// Maximum number of stored invitations.
const INVITATIONS_MAX: usize = 1_000;

/// The cluster's certificate authority, node certificates and invitations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificates {
    /// Certificate (DER) of the signing CA. Empty: there is no CA yet.
    pub authority: Vec<u8>,
    /// Each node's certificate, or its public key while that awaits signing.
    pub nodes: BTreeMap<NodeId, NodeCertificate>,
    /// Whether nodes reject peers without a cluster certificate. Set once access control is enforced and all nodes have
    /// a certificate. Cleared when enforcement ends.
    pub required: bool,
    /// Invitations that haven't expired, by the hash of their secret.
    pub invitations: BTreeMap<KeyHash, Invitation>,
    /// During CA rotation, the certificate of the second trusted CA: first the next CA, then the previous one.
    pub other_authority: Vec<u8>,
    /// Nodes that have persisted the current certificates. Tracked only during CA rotation.
    pub informed: BTreeSet<NodeId>,
}

/// A single-use token that lets one new node join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// When the invitation expires, in ms since 1970.
    pub until_ms: u64,
    /// Store id of the data directory that used the invitation. That node may retry, because the response may have been
    /// lost.
    pub used_by: Option<u64>,
}

/// A node's public key, and the certificate that was signed for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCertificate {
    /// The public key that the node generated.
    pub public_key: Vec<u8>,
    /// The certificate (DER) for the public key. Empty: not signed yet.
    pub certificate: Vec<u8>,
    /// Host names and addresses in the certificate.
    pub hosts: Vec<String>,
    /// Whether the node has persisted a certificate. From then on it can connect to all peers, even with a stale
    /// cluster map.
    pub is_persisted: bool,
}

/// The private key and certificates with which a node connects to the others. Stored on its disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCredentials {
    /// The node's private key.
    pub key: PrivateKey,
    /// The matching public key.
    pub public_key: Vec<u8>,
    /// The certificate (DER) for the public key. Empty: not signed yet.
    pub certificate: Vec<u8>,
    /// The certificates (DER, one after another) of the authorities that sign the certificates of nodes.
    pub authority: Vec<u8>,
}

impl NodeCredentials {
    /// Encodes the credentials for the node's store.
    pub fn encode(&self) -> Bytes {
        codec::encode(CREDENTIALS_VERSION, self)
    }

    /// Decodes stored credentials.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode("credentials of the node", CREDENTIALS_VERSION, CREDENTIALS_BYTES_MAX, bytes)
    }
}

/// A private key. It never shows in logs.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivateKey(Vec<u8>);

impl Certificates {
    /// Whether a node has persisted a certificate.
    pub fn has(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.is_persisted)
    }

    /// The certificates (DER, one after another) of all authorities that nodes and clients have to trust.
    pub fn trusted(&self) -> Vec<u8> {
        [self.authority.as_slice(), &self.other_authority].concat()
    }

    /// Whether a node has yet to confirm that it has persisted the current certificates.
    pub fn awaits(&self, node: NodeId) -> bool {
        !self.has(node) || (!self.other_authority.is_empty() && !self.informed.contains(&node))
    }

    /// Whether an invitation is valid for the node with this store id.
    pub fn admits(&self, invitation: &KeyHash, time_ms: u64, store_id: u64) -> bool {
        let is_open = |it: &Invitation| it.until_ms > time_ms && it.used_by.is_none_or(|by| by == store_id);
        self.invitations.get(invitation).is_some_and(is_open)
    }

    /// Records a node's certificate request.
    pub(crate) fn request(&mut self, node: NodeId, public_key: Vec<u8>) {
        if self.nodes.get(&node).is_none_or(|known| known.public_key != public_key) {
            self.nodes.insert(node, NodeCertificate { public_key, ..NodeCertificate::default() });
        }
    }

    /// Adds an invitation and drops expired ones. At the limit, evicts the one that expires first.
    pub(crate) fn invite(&mut self, invitation: KeyHash, time_ms: u64, until_ms: u64) {
        self.invitations.retain(|_, known| known.until_ms > time_ms);
        if self.invitations.len() >= INVITATIONS_MAX
            && let Some(first) = self.invitations.iter().min_by_key(|(_, known)| known.until_ms).map(|(it, _)| *it)
        {
            self.invitations.remove(&first);
        }
        self.invitations.insert(invitation, Invitation { until_ms, used_by: None });
    }
}

impl PrivateKey {
    /// A key in PKCS#8 format (DER).
    pub fn new(der: Vec<u8>) -> Self {
        Self(der)
    }

    /// The key in PKCS#8 format (DER).
    pub fn der(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("…")
    }
}
