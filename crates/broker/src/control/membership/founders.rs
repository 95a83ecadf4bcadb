//! The certificates with which the initial voters of a secured cluster authenticate each other, until the cluster's own
//! certificate authority has given one to each.
//!
//! All of them have the administrator's key. Each derives the same authority from it, and signs its own certificate.

use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use aws_lc_rs::signature::Ed25519KeyPair;
use quorate_model::access::NodeCredentials;
use quorate_storage::Storage;
use rcgen::{Issuer, KeyPair};

use super::authority::{NodeKey, authority_params, new_key, node_params};
use super::credentials;
use super::identity::IdentityError;
use crate::net::node_tls::{ANY_FOUNDER, NodeTls};

/// The HKDF context, which separates the authority's key from any other use of the administrator's key.
const CONTEXT: &[u8] = b"quorate bootstrap authority 1";

const SUBJECT: &str = "Quorate bootstrap authority";

/// Makes `tls` accept only nodes that have the administrator's key `secret`, or a certificate of the cluster.
pub(crate) async fn require_key(tls: &NodeTls, storage: &Storage, secret: &str) -> Result<(), IdentityError> {
    let failed = |error: &dyn std::fmt::Display| IdentityError::Credentials(error.to_string());
    // The cluster later certifies the same key, so connections that are open by then still identify this node.
    let own = match credentials::load(storage).await? {
        Some(own) => own,
        None => {
            let (key, public_key) = new_key().map_err(|error| failed(&error))?;
            let own = NodeCredentials { key, public_key, ..NodeCredentials::default() };
            storage.save_credentials(own.encode()).await?;
            own
        }
    };

    let founder = certify(own, secret).map_err(|error| failed(&error))?;
    tls.begin_bootstrap(&founder).map_err(|error| failed(&error))
}

/// Signs a node's key with the authority that belongs to `secret`.
fn certify(own: NodeCredentials, secret: &str) -> Result<NodeCredentials, rcgen::Error> {
    let pkcs8 = derive_key(secret).map_err(|_| rcgen::Error::RingUnspecified)?;
    let key = KeyPair::try_from(pkcs8.as_slice())?;
    let params = authority_params(SUBJECT)?;
    let authority = params.self_signed(&key)?.der().to_vec();

    let node = node_params(ANY_FOUNDER, Vec::new())?;
    let certificate = node.signed_by(&NodeKey(&own.public_key), &Issuer::new(params, key))?.der().to_vec();
    Ok(NodeCredentials { certificate, authority, ..own })
}

/// Derives the authority's private key, in PKCS#8 format. It is an Ed25519 key, because any 32 bytes are a valid one.
fn derive_key(secret: &str) -> Result<Vec<u8>, aws_lc_rs::error::Unspecified> {
    let mut seed = [0; 32];
    Salt::none(HKDF_SHA256).extract(secret.as_bytes()).expand(&[CONTEXT], HKDF_SHA256)?.fill(&mut seed)?;
    Ok(Ed25519KeyPair::from_seed_unchecked(&seed)?.to_pkcs8v1()?.as_ref().to_vec())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Initial voters must agree on the key, so its derivation is part of the protocol between nodes.
    #[test]
    fn the_authoritys_key_matches_golden_bytes() {
        let pkcs8 = derive_key("qk_0123456789abcdef0123456789abcdef").unwrap();
        let seed = String::from_iter(pkcs8[pkcs8.len() - 32..].iter().map(|byte| format!("{byte:02x}")));
        assert_eq!(seed, "2f75f8c9d787a87f438387af487328da9e60d8c48b8db745892e01b6bc14cbff");
    }
}
