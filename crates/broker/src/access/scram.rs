//! The server's side of SCRAM (RFC 5802 and 7677) as Kafka speaks it: without channel binding or SASLprep
//! (docs/design/access.md).

use std::num::NonZeroU32;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::digest;
use aws_lc_rs::{hmac, pbkdf2};
use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};
use quorate_model::access::{KeyHash, Password, USER_BYTES_MAX};
use quorate_model::{ClusterMap, KeyName, Reason};

use super::caller::{hash, new_secret};
use crate::platform::error::ApiError;

/// The iterations of the password hash, which are Kafka's default. A client computes them for each connection.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(4_096).expect("not zero");
/// The size limit of a client's first message.
const MESSAGE_BYTES_MAX: usize = 4 << 10;

/// The hash function of a SCRAM mechanism.
#[derive(Clone, Copy, Debug)]
pub enum Hash {
    /// SCRAM-SHA-256.
    Sha256,
    /// SCRAM-SHA-512.
    Sha512,
}

/// An exchange between the server's first message and the client's last.
pub struct Exchange {
    hash: Hash,
    pub(crate) user: String,
    /// The stored password, or `None` if the user is unknown. The exchange then fails only at its end, as for a wrong
    /// password, so that clients can't find out which users exist.
    password: Option<Password>,
    header: String,
    client_first: String,
    nonce: String,
    server_first: String,
}

impl Hash {
    fn algorithms(self) -> (hmac::Algorithm, pbkdf2::Algorithm) {
        match self {
            Self::Sha256 => (hmac::HMAC_SHA256, pbkdf2::PBKDF2_HMAC_SHA256),
            Self::Sha512 => (hmac::HMAC_SHA512, pbkdf2::PBKDF2_HMAC_SHA512),
        }
    }

    fn sign(self, key: &[u8], text: &str) -> Vec<u8> {
        hmac::sign(&hmac::Key::new(self.algorithms().0, key), text.as_bytes()).as_ref().to_vec()
    }

    fn digest(self, bytes: &[u8]) -> Vec<u8> {
        digest(self.algorithms().0.digest_algorithm(), bytes).as_ref().to_vec()
    }

    /// Derives the keys that a server stores for a password: SCRAM's `StoredKey`, followed by its `ServerKey`.
    fn keys<const N: usize>(self, password: &str, salt: &[u8]) -> [[u8; 32]; N] {
        let mut salted = vec![0; N * 16];
        let mut keys = [[0; 32]; N];
        pbkdf2::derive(self.algorithms().1, ITERATIONS, salt, password.as_bytes(), &mut salted);
        let both = [self.digest(&self.sign(&salted, "Client Key")), self.sign(&salted, "Server Key")];
        keys.as_flattened_mut().copy_from_slice(&both.concat());
        keys
    }
}

/// Hashes a password with a new salt, which takes some milliseconds.
pub(crate) fn hashed(key: KeyName, password: &str) -> Result<Password, ApiError> {
    let mut salt = [0; 32];
    salt.copy_from_slice(&Hash::Sha256.digest(new_secret("")?.as_bytes()));
    let sha256 = Hash::Sha256.keys(password, &salt);
    let sha512 = Hash::Sha512.keys(password, &salt);
    Ok(Password { key, secret: hash(&new_secret("")?), salt, iterations: ITERATIONS.get(), sha256, sha512 })
}

impl Exchange {
    /// Reads the client's first message.
    pub(crate) fn begin(hash: Hash, message: &str, map: &ClusterMap) -> Result<Self, ApiError> {
        let parts = Vec::from_iter(message.splitn(5, ','));
        let (&[binding @ ("n" | "y"), acts_as, name, nonce, ..], ..=MESSAGE_BYTES_MAX) = (&parts[..], message.len())
        else {
            return Err(malformed("`n,,n=USER,r=NONCE` in at most 4 KiB, without channel binding"));
        };
        let (name, nonce) =
            name.strip_prefix("n=").zip(nonce.strip_prefix("r=")).ok_or_else(|| malformed("`n=USER,r=NONCE`"))?;
        let user = name.replace("=2C", ",").replace("=3D", "=");
        if user.len() > USER_BYTES_MAX || (!acts_as.is_empty() && acts_as.strip_prefix("a=") != Some(name)) {
            return Err(malformed(&format!("a user of at most {USER_BYTES_MAX} bytes, who acts as nobody else")));
        }
        let passwords = &map.access.passwords;
        let header = format!("{binding},{acts_as},");
        let password = passwords.get(&user).cloned();
        // An invented salt must not reveal that the user is unknown. So it is derived from a stored key: every node
        // computes the same salt, and no client can.
        let secret = passwords.values().next().map_or([0; 32], |it| it.sha256[1]);
        let invented = (Hash::Sha256.sign(&secret, &format!("salt of {user}")), ITERATIONS.get());
        let (salt, iterations) = password.as_ref().map_or(invented, |it| (it.salt.to_vec(), it.iterations));
        let nonce = new_secret(nonce)?;
        let server_first = format!("r={nonce},s={},i={iterations}", BASE64.encode(salt));
        Ok(Self { hash, user, password, client_first: message[header.len()..].to_owned(), header, nonce, server_first })
    }

    /// The server's first message.
    #[must_use]
    pub fn challenge(&self) -> &str {
        &self.server_first
    }

    /// Checks the client's last message. Returns the secret that it proves, and the server's last message.
    pub(crate) fn finish(&self, message: &str) -> Option<(KeyHash, String)> {
        let password = self.password.as_ref()?;
        let (unsigned, proof) = message.rsplit_once(",p=")?;
        let mut parts = unsigned.split(',');
        let binding = parts.next()?.strip_prefix("c=")?;
        let nonce = parts.next()?.strip_prefix("r=")?;
        let keys = match self.hash {
            Hash::Sha256 => password.sha256.as_flattened(),
            Hash::Sha512 => password.sha512.as_flattened(),
        };
        let (stored_key, server_key) = keys.split_at(keys.len() / 2);
        let proof = BASE64.decode(proof).ok()?;
        // Older versions of librdkafka put their own nonce in front of the combined nonce, so only the end is compared.
        if binding != BASE64.encode(&self.header) || !nonce.ends_with(&self.nonce) || proof.len() != stored_key.len() {
            return None;
        }
        let signed = format!("{},{},{unsigned}", self.client_first, self.server_first);
        let client_key = Vec::from_iter(proof.iter().zip(self.hash.sign(stored_key, &signed)).map(|(a, b)| a ^ b));
        verify_slices_are_equal(&self.hash.digest(&client_key), stored_key).ok()?;
        Some((password.secret, format!("v={}", BASE64.encode(self.hash.sign(server_key, &signed)))))
    }
}

fn malformed(expected: &str) -> ApiError {
    ApiError::new(Reason::Unauthenticated, format!("SASL SCRAM: expected {expected}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::mutation;

    fn begin(message: &str) -> Result<Exchange, ApiError> {
        Exchange::begin(Hash::Sha256, message, &ClusterMap::default())
    }

    #[test]
    fn the_example_of_rfc_7677_succeeds_and_no_changed_or_replayed_proof_does() {
        let salt = "W22ZaJ0SNY7soEsUEjb6gQ==";
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let sha256 = Hash::Sha256.keys("pencil", &BASE64.decode(salt).unwrap());
        let password = Some(Password { sha256, ..hashed(KeyName::parse("user").unwrap(), "other").unwrap() });
        let fresh = Exchange { password, ..begin("n,,n=user,r=rOprNGfwEbeRWgbNEkqO").unwrap() };
        let last = format!("c=biws,r={nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=");
        assert_eq!(fresh.finish(&last), None);
        let example = Exchange { nonce: nonce.to_owned(), server_first: format!("r={nonce},s={salt},i=4096"), ..fresh };
        assert_eq!(example.finish(&last).unwrap().1, "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
        for at in 0..last.len() {
            assert_eq!(example.finish(&last[..at]), None);
            assert_eq!(example.finish(&format!("{}5{}", &last[..at], &last[at + 1..])), None);
        }
    }

    #[test]
    fn a_malformed_first_scram_message_is_refused_and_an_unknown_user_always_gets_the_same_salt() {
        assert_eq!(begin("y,a=a=2Cb=3D2C,n=a=2Cb=3D2C,r=x,tokenauth=false").unwrap().user, "a,b=2C");
        for wrong in ["", "n,,n=a", "p=tls-unique,,n=a,r=x", "n,a=admin,n=a,r=x", "n,,m=x,n=a,r=x"] {
            assert!(begin(wrong).is_err(), "{wrong}");
        }
        let salt = |message| begin(message).unwrap().challenge().split_once(',').unwrap().1.to_owned();
        assert_eq!(salt("n,,n=a,r=x"), salt("n,,n=a,r=y"));
        assert_ne!(salt("n,,n=a,r=x"), salt("n,,n=b,r=x"));
    }

    #[test]
    fn mutated_scram_messages_never_cause_a_panic_or_a_login() {
        let password = hashed(KeyName::parse("user").unwrap(), "pencil").unwrap();
        let firsts = mutation::text(&["n,,n=user,r=x", "y,a=a=2Cb,n=a=2Cb,r=x,tokenauth=false"]);
        let lasts = mutation::text(&["c=biws,r=#,p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="]);
        proptest::proptest!(mutation::config(500), |(first in firsts, last in lasts)| {
            if let Ok(exchange) = begin(&first) {
                let exchange = Exchange { password: Some(password.clone()), ..exchange };
                assert_eq!(exchange.finish(&last.replace('#', &exchange.nonce)), None);
            }
        });
    }
}
