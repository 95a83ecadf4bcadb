//! Export and import of the certificate authority (docs/design/copies.md).

use quorate_model::access::PrivateKey;
use quorate_model::{AccessChange, CertificateCommand, ClusterMap, MetaCommand, Reason};
use quorate_proto::v1;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;
use x509_parser::parse_x509_certificate;

use crate::control::membership::authority::{new_authority, settled_map};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::routing::map::own_maps;
use crate::session::Session;

impl Session {
    /// Returns the certificate authority that signs the nodes' certificates, with its private key.
    pub(super) async fn export_authority(
        &self,
        map: &ClusterMap,
        deadline: Deadline,
    ) -> Result<v1::CertificateAuthority, ApiError> {
        self.check_may_copy(map)?;
        let map = settled_map(&self.cluster, deadline).await?;
        let certificate = &map.access.certificates.authority;
        if certificate.is_empty() {
            let text = "with_ca: the cluster has no certificate authority, because it was never observed or closed";
            return Err(ApiError::new(Reason::InvalidArgument, text).with("field", &"with_ca"));
        }
        // Only the map of this node's own metadata replica has the private keys. A map from another node lacks them.
        let key = own_maps(&self.cluster).and_then(|maps| {
            let own = maps.borrow();
            own.authority_keys.first().filter(|_| own.access.certificates.authority == *certificate).cloned()
        });
        let key = key.ok_or_else(|| {
            let members = map.metadata.replicas.iter().filter_map(|replica| map.nodes.get(&replica.node));
            let addresses = members.map(|node| node.client_address.as_str()).collect::<Vec<_>>().join(",");
            let text = format!("with_ca: only members of the metadata group have the key; use --server {addresses}");
            ApiError::new(Reason::InvalidArgument, text).with("field", &"with_ca")
        })?;
        self.audit("access.ca.export", "", String::new(), deadline).await?;
        Ok(v1::CertificateAuthority { certificate: certificate.clone().into(), key: key.der().to_vec().into() })
    }

    /// Makes an authority the cluster's first, or announces it as the next authority of a rotation if the cluster has
    /// another. Returns whether it awaits that rotation.
    pub(super) async fn import_authority(
        &self,
        certificate: &[u8],
        key: &PrivateKey,
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        let mut map = self.exportable_map(deadline).await?;
        self.check_may_copy(&map)?;
        if !is_authority(certificate, key) {
            let text = "command: expected the certificate and the private key of a cluster's certificate authority";
            return Err(ApiError::new(Reason::InvalidArgument, text).with("field", &"command"));
        }
        map = settled_map(&self.cluster, deadline).await?;
        self.check_certified(&map)?;
        if map.access.certificates.authority.is_empty() && map.nodes.len() > 1 {
            let text = "the nodes would send each other the certificate authority's key in plaintext; run \
                        `quorate access mode observed`, and then this command again";
            return Err(ApiError::new(Reason::AuthorityNotReady, text));
        }
        self.audit("access.ca.import", "", String::new(), deadline).await?;
        if map.access.certificates.authority.is_empty() {
            let first = CertificateCommand::Bootstrap { authority: certificate.to_vec(), key: key.clone() };
            self.cluster.change(&MetaCommand::Certificates(first), deadline).await?;
            map = self.exportable_map(deadline).await?;
        }
        if map.access.certificates.authority == certificate {
            return Ok(false);
        }
        let next = AccessChange::AnnounceAuthority { authority: certificate.to_vec(), key: key.clone() };
        self.change_access(next, deadline).await?;
        if self.exportable_map(deadline).await?.access.certificates.other_authority == certificate {
            return Ok(true);
        }
        let text = "another certificate authority is announced; `quorate access ca rotate --finish` ends that rotation";
        Err(ApiError::new(Reason::AuthorityNotReady, text))
    }

    /// Fails unless the caller is an administrator whose traffic others can't read. This applies in every access mode,
    /// because an authority that was copied from an open cluster is still valid once the cluster is closed.
    fn check_may_copy(&self, map: &ClusterMap) -> Result<(), ApiError> {
        if self.broker.access.is_exposed(&self.caller) {
            let text = "copying the certificate authority from another machine needs TLS, in every access mode";
            return Err(ApiError::new(Reason::TlsRequired, text));
        }
        if self.caller.identities(map).iter().any(|caller| map.access.is_administrator(caller)) {
            return Ok(());
        }
        let text = "copying the certificate authority needs a key with the role admin on `*` (--key-file), also while \
                    the cluster is open or observed";
        Err(ApiError::new(Reason::PermissionDenied, text))
    }
}

/// Whether the key belongs to the certificate, and both have the form of a cluster's own authority. With any other
/// authority, the nodes would refuse each other's certificates.
fn is_authority(certificate: &[u8], key: &PrivateKey) -> bool {
    let (Ok(key), Ok((model, _))) = (KeyPair::try_from(&PrivatePkcs8KeyDer::from(key.der())), new_authority()) else {
        return false;
    };
    let (Ok(([], given)), Ok((_, model))) = (parse_x509_certificate(certificate), parse_x509_certificate(&model))
    else {
        return false;
    };
    key.is_compatible(&PKCS_ECDSA_P256_SHA256)
        && *given.public_key().subject_public_key.data == *key.public_key_raw()
        && given.public_key().algorithm == model.public_key().algorithm
        && given.subject().as_raw() == model.subject().as_raw()
        && given.is_ca()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn imported_authority_needs_a_valid_certificate_and_its_own_key() {
        let [(certificate, key), (other, other_key)] = [(); 2].map(|()| new_authority().unwrap());
        assert!(is_authority(&certificate, &key));
        assert!(!is_authority(&certificate, &other_key));
        assert!(!is_authority(&certificate, &PrivateKey::default()));
        for wrong in [Vec::new(), certificate[1..].to_vec(), [certificate, other].concat()] {
            assert!(!is_authority(&wrong, &key));
        }
    }
}
