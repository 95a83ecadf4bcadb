//! Applies commands about the certificates of nodes.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::access::{AccessMode, KeyHash, NodeCertificate, PrivateKey};
use crate::ids::NodeId;
use crate::meta::{AccessRejected, MetaMachine, MetaRejected, MetaReply, NodeInfo};

/// A change to the certificates with which nodes authenticate to each other. Only nodes propose it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CertificateCommand {
    /// Create the cluster's CA. Does nothing if there is one.
    Bootstrap {
        /// The CA's certificate (DER).
        authority: Vec<u8>,
        /// The CA's private key.
        key: PrivateKey,
    },
    /// A node asks for a certificate for its public key.
    Request {
        /// The node.
        node: NodeId,
        /// The node's public key.
        public_key: Vec<u8>,
    },
    /// The authority has signed a certificate. Nothing happens if the node has asked for another key since.
    Issue {
        /// The node.
        node: NodeId,
        /// The signed certificate. Its `is_persisted` is ignored.
        signed: NodeCertificate,
        /// The signing CA's certificate. The command does nothing if the CA has changed since.
        authority: Vec<u8>,
    },
    /// A node confirms that it has stored this certificate on its disk. Nothing happens if the certificate was replaced
    /// since.
    Keep {
        /// The node.
        node: NodeId,
        /// The certificate (DER).
        certificate: Vec<u8>,
        /// The CAs that the node trusts, in the format of
        /// [`Certificates::trusted`](crate::access::Certificates::trusted).
        trusted: Vec<u8>,
    },
    /// A new node joins with an invitation, and asks for a certificate.
    Enroll {
        /// The hash of the invitation's secret.
        invitation: KeyHash,
        /// The wall-clock time of the node that received the request, in ms since 1970.
        time_ms: u64,
        /// The requested node id; 0: any free id.
        node: NodeId,
        /// The node's addresses, zone and store id.
        info: NodeInfo,
        /// The node's public key.
        public_key: Vec<u8>,
    },
}

impl MetaMachine {
    pub(in crate::meta) fn change_certificates(
        &mut self,
        command: CertificateCommand,
    ) -> Result<MetaReply, MetaRejected> {
        match command {
            CertificateCommand::Request { node, .. } => drop(self.known_node(node)?),
            CertificateCommand::Enroll { invitation, time_ms, node, info, public_key } => {
                let node = Some(node).filter(|node| *node != NodeId::default());
                return self.enroll(&invitation, time_ms, node, info, public_key);
            }
            _ => {}
        }

        let before = Arc::clone(&self.access);
        let certificates = &mut Arc::make_mut(&mut self.access).certificates;
        match command {
            CertificateCommand::Bootstrap { authority, key } => {
                if certificates.authority.is_empty() {
                    certificates.authority = authority;
                    self.authority_keys = vec![key];
                }
            }
            CertificateCommand::Request { node, public_key } => {
                certificates.request(node, public_key);
            }
            CertificateCommand::Issue { node, signed, authority } => {
                if let Some(known) = certificates.nodes.get_mut(&node)
                    && known.public_key == signed.public_key
                    && certificates.authority == authority
                {
                    // The previous certificate stays valid, so the node remains reachable.
                    *known = NodeCertificate { is_persisted: known.is_persisted, ..signed };
                }
            }
            CertificateCommand::Keep { node, certificate, trusted } => {
                let is_current = trusted == certificates.trusted();
                if let Some(known) = certificates.nodes.get_mut(&node)
                    && known.certificate == certificate
                    && !certificate.is_empty()
                {
                    known.is_persisted = true;
                    if is_current && !certificates.other_authority.is_empty() {
                        certificates.informed.insert(node);
                    }
                }
            }
            CertificateCommand::Enroll { .. } => {}
        }

        let changed = self.access != before;
        Ok(self.reply_with_version(changed))
    }

    fn enroll(
        &mut self,
        invitation: &KeyHash,
        time_ms: u64,
        node: Option<NodeId>,
        info: NodeInfo,
        public_key: Vec<u8>,
    ) -> Result<MetaReply, MetaRejected> {
        let store_id = info.store_id;
        if !self.access.certificates.admits(invitation, time_ms, store_id) {
            return Err(AccessRejected::InvitationInvalid.into());
        }
        let joined = self.admit_node(node, info, true)?;
        let MetaReply::NodeRegistered { node, .. } = joined else { return Ok(joined) };
        let certificates = &mut Arc::make_mut(&mut self.access).certificates;
        if let Some(invitation) = certificates.invitations.get_mut(invitation) {
            invitation.used_by = Some(store_id);
        }
        certificates.request(node, public_key);
        self.version += 1;
        Ok(MetaReply::NodeRegistered { node, version: self.version })
    }

    /// Adds the next CA to those that nodes and clients trust. It signs no certificates yet.
    pub(in crate::meta) fn announce_authority(
        &mut self,
        authority: Vec<u8>,
        key: PrivateKey,
    ) -> Result<(), AccessRejected> {
        let certificates = &mut Arc::make_mut(&mut self.access).certificates;
        if certificates.authority.is_empty() {
            return Err(AccessRejected::NoAuthority);
        }
        if self.authority_keys.len() > 1 {
            // Keeps the next CA that was announced earlier.
            return Ok(());
        }
        if !certificates.other_authority.is_empty() {
            return Err(AccessRejected::AuthorityNotKnown { nodes: self.uninformed_nodes() });
        }
        certificates.other_authority = authority;
        self.authority_keys.push(key);
        Ok(())
    }

    /// Makes the next CA sign all node certificates. The previous CA is dropped once all nodes have their new ones.
    pub(in crate::meta) fn change_authority(&mut self) -> Result<(), AccessRejected> {
        if self.authority_keys.len() < 2 {
            // If the previous CA is still trusted, the switch has already happened.
            let is_changed = !self.access.certificates.other_authority.is_empty();
            return if is_changed { Ok(()) } else { Err(AccessRejected::NoAuthority) };
        }
        let nodes = self.uninformed_nodes();
        if !nodes.is_empty() {
            return Err(AccessRejected::AuthorityNotKnown { nodes });
        }
        self.authority_keys.remove(0);
        let certificates = &mut Arc::make_mut(&mut self.access).certificates;
        std::mem::swap(&mut certificates.authority, &mut certificates.other_authority);
        certificates.informed.clear();
        // Nodes keep using their old certificates until new ones are issued.
        certificates.nodes.values_mut().for_each(|node| node.certificate.clear());
        Ok(())
    }

    /// The nodes that haven't confirmed yet that they have stored the current certificates, during a CA rotation.
    fn uninformed_nodes(&self) -> Vec<NodeId> {
        let informed = &self.access.certificates.informed;
        self.nodes.known.keys().filter(|node| !informed.contains(node)).copied().collect()
    }

    /// Runs after every metadata change: drops certificates of removed nodes, completes a CA rotation, and updates
    /// whether certificates are required.
    pub(in crate::meta) fn reconcile_certificates(&mut self) {
        let certificates = &self.access.certificates;
        let is_unneeded = |node: &NodeId| !self.nodes.known.contains_key(node);
        let has_left = certificates.nodes.keys().any(is_unneeded);
        // The requirement lasts as long as enforcement does, because nodes that join later enroll for a certificate.
        let all_have_one =
            !certificates.authority.is_empty() && self.nodes.known.keys().all(|node| certificates.has(*node));
        let required = self.access.mode == AccessMode::Closed && (certificates.required || all_have_one);
        let is_replaced = !certificates.other_authority.is_empty()
            && self.authority_keys.len() == 1
            && self.uninformed_nodes().is_empty();
        if has_left || is_replaced || required != certificates.required {
            let certificates = &mut Arc::make_mut(&mut self.access).certificates;
            certificates.nodes.retain(|node, _| self.nodes.known.contains_key(node));
            if is_replaced {
                certificates.other_authority.clear();
                certificates.informed.clear();
            }
            certificates.required = required;
            self.version += 1;
        }
    }
}
