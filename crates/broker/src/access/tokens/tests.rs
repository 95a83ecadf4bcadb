//! Tests of token verification and of changes to the signing keys.

#![allow(clippy::unwrap_used)]

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE, URL_SAFE_NO_PAD};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{EncodingKey, Header, encode};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519, PKCS_RSA_SHA256};
use serde_json::json;
use std::path::Path;
use tokio::time::Instant;

use super::*;

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

fn claims() -> Value {
    json!({"sub": "alice", "iss": "https://id.corp", "aud": "quorate", "exp": now() + 600, "groups": ["payments"]})
}

fn with(changes: &Value) -> Value {
    let mut claims = claims();
    for (claim, value) in changes.as_object().unwrap() {
        match value {
            Value::Null => drop(claims.as_object_mut().unwrap().remove(claim)),
            value => claims[claim] = value.clone(),
        }
    }
    claims
}

fn tokens(directory: &Path, text: &str) -> Result<Arc<Tokens>, String> {
    let keys_file = directory.join("keys");
    std::fs::write(&keys_file, text).unwrap();
    keys::read(&keys_file)?;
    let config = JwtConfig {
        keys: JwtKeys::File(keys_file),
        issuer: "https://id.corp".to_owned(),
        audience: "quorate".to_owned(),
        groups_claim: "groups".to_owned(),
    };
    Ok(Tokens::new(config))
}

#[test]
fn jwts_signed_with_each_supported_key_type_are_accepted() {
    let directory = tempfile::tempdir().unwrap();
    let ec = |key: &KeyPair| EncodingKey::from_ec_der(key.serialized_der());
    type Encode = fn(&KeyPair) -> EncodingKey;
    let kinds: [(_, Algorithm, Encode); 5] = [
        (&PKCS_ECDSA_P256_SHA256, Algorithm::ES256, ec),
        (&PKCS_ECDSA_P384_SHA384, Algorithm::ES384, ec),
        (&PKCS_ED25519, Algorithm::EdDSA, |key| EncodingKey::from_ed_der(key.serialized_der())),
        (&PKCS_RSA_SHA256, Algorithm::RS256, |key| EncodingKey::from_rsa_pem(key.serialize_pem().as_bytes()).unwrap()),
        (&PKCS_RSA_SHA256, Algorithm::PS256, |key| EncodingKey::from_rsa_pem(key.serialize_pem().as_bytes()).unwrap()),
    ];
    for (kind, algorithm, encoding) in kinds {
        let key = KeyPair::generate_for(kind).unwrap();
        let tokens = tokens(directory.path(), &key.public_key_pem()).unwrap();
        let token = encode(&Header::new(algorithm), &claims(), &encoding(&key)).unwrap();
        let identities = tokens.verify(&token).unwrap_or_else(|why| panic!("{algorithm:?}: {why}"));
        let names: Vec<String> = identities.identities.iter().map(ToString::to_string).collect();
        assert_eq!(names, ["jwt:alice", "group:payments"]);
        assert!(Arc::ptr_eq(&tokens.verify(&token).unwrap(), &identities), "verified once");
        let other = KeyPair::generate_for(kind).unwrap();
        let forged = encode(&Header::new(algorithm), &claims(), &encoding(&other)).unwrap();
        assert_eq!(tokens.verify(&forged).unwrap_err().to_string(), "none of the keys in jwt.keys_file has signed it");
    }
}

#[test]
fn rejected_token_reports_the_reason() {
    let directory = tempfile::tempdir().unwrap();
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let tokens = tokens(directory.path(), &key.public_key_pem()).unwrap();
    let signing = EncodingKey::from_ec_der(key.serialized_der());
    let verify = |claims: &Value| {
        let token = encode(&Header::new(Algorithm::ES256), claims, &signing).unwrap();
        tokens.verify(&token).map_or_else(|why| why.to_string(), |_| "accepted".to_owned())
    };
    let said = [
        json!({}),
        json!({"exp": now() - 50, "nbf": now() + 50}),
        json!({"exp": now() - 70}),
        json!({"nbf": now() + 70}),
        json!({"iss": "https://other"}),
        json!({"aud": "other"}),
        json!({"aud": null}),
        json!({"exp": null}),
        json!({"sub": null}),
        json!({"sub": "a\nb"}),
    ]
    .map(|changes| verify(&with(&changes)));
    insta::assert_snapshot!(said.join("\n"), @r#"
    accepted
    accepted
    it has expired
    it isn't valid yet
    its issuer isn't "https://id.corp"
    it isn't for the audience "quorate"
    it has no claim "aud"
    it has no claim "exp"
    it has no claim "sub"
    its claim "sub" can't be used
    "#);

    // Two forgeries: the public key used as an HMAC secret, and an unsigned token.
    let secret = EncodingKey::from_secret(key.public_key_pem().as_bytes()).unwrap();
    let confused = encode(&Header::new(Algorithm::HS256), &claims(), &secret).unwrap();
    for wrong in [&confused, "eyJhbGciOiJub25lIn0.eyJzdWIiOiJhbGljZSJ9.", "a.b.c", ""] {
        let why = tokens.verify(wrong).unwrap_err().to_string();
        assert!(why.contains("algorithm") && why.contains("ES256"), "{wrong:?}: {why}");
    }
}

#[test]
fn jwts_become_invalid_when_their_signing_key_is_removed() {
    let directory = tempfile::tempdir().unwrap();
    let [old, new] = [(); 2].map(|()| KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap());
    let tokens = tokens(directory.path(), &old.public_key_pem()).unwrap();
    let sign = |key: &KeyPair| {
        let key = EncodingKey::from_ec_der(key.serialized_der());
        tokens.verify(&encode(&Header::new(Algorithm::ES256), &claims(), &key).unwrap())
    };
    let token = sign(&old).unwrap();
    let change = |keys: String| {
        let file = directory.path().join("keys");
        std::fs::write(&file, keys).unwrap();
        let (text, keys) = keys::read(&file).unwrap();
        assert!(tokens.replace(text, keys));
    };
    change(new.public_key_pem() + &old.public_key_pem());
    assert!(sign(&new).is_ok() && !token.remaining().is_zero(), "both are in use");
    change(new.public_key_pem());
    assert!(sign(&old).is_err() && token.remaining().is_zero());
}

#[test]
fn only_public_keys_are_loaded_from_a_json_web_key_set() {
    let directory = tempfile::tempdir().unwrap();
    let set = json!({"keys": [
        {"kty": "oct", "k": "c2VjcmV0", "kid": "shared"},
        {"kty": "EC", "crv": "P-256", "use": "sig", "kid": "new",
         "x": "f83OJ3D2xF1Bg8vub9tLe1gHMzV76e8Tus9uPHvRVEU", "y": "x_FEzRu9m36HLN_tue659LNpXW6pCyStikYjKIWI5a0"},
    ]});
    assert_eq!(tokens(directory.path(), &set.to_string()).unwrap().state().keys.len(), 1);
    let refused = |text: &str| tokens(directory.path(), text).err().unwrap();
    assert!(refused("{\"keys\": []}").contains("contains no public key"));
    assert!(refused("{").contains("isn't a JSON Web Key Set"));
}

/// A key pair of the identity provider.
struct Signer(EncodingKey, Algorithm);

impl Signer {
    fn ec() -> Self {
        let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        Self(EncodingKey::from_ec_der(pair.serialized_der()), Algorithm::ES256)
    }

    /// The public key as a JWK without `alg`, and with these members.
    fn jwk(&self, members: &Value) -> Value {
        let mut jwk = serde_json::to_value(Jwk::from_encoding_key(&self.0, self.1).unwrap()).unwrap();
        jwk.as_object_mut().unwrap().remove("alg");
        jwk.as_object_mut().unwrap().extend(members.as_object().unwrap().clone());
        jwk
    }

    fn sign(&self, id: &str, claims: &Value) -> String {
        encode(&Header { kid: Some(id.to_owned()), ..Header::new(self.1) }, claims, &self.0).unwrap()
    }
}

fn set(keys: &[Value]) -> String {
    json!({"keys": keys}).to_string()
}

fn install(tokens: &Tokens, text: &str) {
    assert!(tokens.replace(text.into(), keys::parse(text.as_bytes()).unwrap()));
}

/// Asserts that a signer's tokens are accepted after `encode` has rewritten these members of its public key.
#[track_caller]
fn assert_accepted_with(signer: &Signer, members: &[&str], encode: impl Fn(&[u8]) -> String) {
    let mut jwk = signer.jwk(&json!({}));
    for member in members {
        jwk[member] = encode(&URL_SAFE_NO_PAD.decode(jwk[member].as_str().unwrap()).unwrap()).into();
    }
    let directory = tempfile::tempdir().unwrap();
    let tokens =
        tokens(directory.path(), &set(std::slice::from_ref(&jwk))).unwrap_or_else(|why| panic!("{jwk}: {why}"));
    assert!(tokens.verify(&signer.sign("one", &claims())).is_ok(), "{jwk}");
}

#[test]
fn keys_with_a_sign_byte_or_another_form_of_base64_are_accepted() {
    let pem = KeyPair::generate_for(&PKCS_RSA_SHA256).unwrap().serialize_pem();
    let rsa = Signer(EncodingKey::from_rsa_pem(pem.as_bytes()).unwrap(), Algorithm::RS256);
    let pair = KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).unwrap();
    let p384 = Signer(EncodingKey::from_ec_der(pair.serialized_der()), Algorithm::ES384);
    for (signer, members) in [(rsa, ["n", "e"]), (Signer::ec(), ["x", "y"]), (p384, ["x", "y"])] {
        assert_accepted_with(&signer, &members, |bytes| URL_SAFE_NO_PAD.encode([&[0], bytes].concat()));
        assert_accepted_with(&signer, &members, |bytes| URL_SAFE.encode(bytes));
        assert_accepted_with(&signer, &members, |bytes| STANDARD.encode(bytes));
        assert_accepted_with(&signer, &members, |bytes| STANDARD.encode([&[0, 0], bytes].concat()) + "\r\n");
    }
}

#[test]
fn a_coordinate_without_its_leading_zero_is_accepted() {
    // One key in 256 has such a coordinate.
    let x = |signer: &Signer| URL_SAFE_NO_PAD.decode(signer.jwk(&json!({}))["x"].as_str().unwrap()).unwrap();
    let signer = std::iter::repeat_with(Signer::ec).find(|signer| x(signer)[0] == 0).unwrap();
    assert_accepted_with(&signer, &["x"], |bytes| URL_SAFE_NO_PAD.encode(&bytes[1..]));
}

#[test]
fn an_ed25519_key_in_padded_base64_keeps_its_leading_zero() {
    let mut pairs = std::iter::repeat_with(|| KeyPair::generate_for(&PKCS_ED25519).unwrap());
    let pair = pairs.find(|pair| pair.public_key_raw()[0] == 0).unwrap();
    let jwk = json!({"kty": "OKP", "crv": "Ed25519", "x": STANDARD.encode(pair.public_key_raw())});
    let signer = Signer(EncodingKey::from_ed_der(pair.serialized_der()), Algorithm::EdDSA);
    let directory = tempfile::tempdir().unwrap();
    assert!(tokens(directory.path(), &set(&[jwk])).unwrap().verify(&signer.sign("one", &claims())).is_ok());
}

#[test]
fn a_key_verifies_only_its_declared_use_and_algorithm() {
    let directory = tempfile::tempdir().unwrap();
    let pem = KeyPair::generate_for(&PKCS_RSA_SHA256).unwrap().serialize_pem();
    let signer = Signer(EncodingKey::from_rsa_pem(pem.as_bytes()).unwrap(), Algorithm::RS256);
    for (members, is_accepted) in [
        (json!({}), true),
        (json!({"use": "sig", "alg": "RS256", "key_ops": ["verify"]}), true),
        (json!({"use": "enc"}), false),
        (json!({"key_ops": ["encrypt"]}), false),
        (json!({"alg": "PS512"}), false),
        (json!({"alg": "RSA-OAEP"}), false),
        (json!({"alg": "HS256"}), false),
    ] {
        let keys = set(&[signer.jwk(&members), Signer::ec().jwk(&json!({}))]);
        let verified = tokens(directory.path(), &keys).unwrap().verify(&signer.sign("one", &claims()));
        assert_eq!(verified.is_ok(), is_accepted, "{members}");
    }
}

#[test]
fn a_token_stays_valid_until_its_own_key_is_withdrawn() {
    let directory = tempfile::tempdir().unwrap();
    let old = Signer::ec();
    let new = Signer::ec();
    let named = |signer: &Signer, id: &str| signer.jwk(&json!({"kid": id}));
    let tokens = tokens(directory.path(), &set(&[named(&old, "a"), named(&old, "b")])).unwrap();
    let open = ["a", "b"].map(|id| tokens.verify(&old.sign(id, &claims())).unwrap());
    // The old key's JSON gets other fields, and the set gets keys that this version can't use.
    let changed = old.jwk(&json!({"kid": "a", "alg": "ES256", "x5t": "AA"}));
    let unusable = [json!({"kty": "AKP", "alg": "ML-DSA-65", "pub": "AA"}), json!({"kty": "EC", "kid": 7})];
    install(&tokens, &set(&[&unusable[..], &[named(&new, "c"), changed]].concat()));
    assert!(tokens.verify(&new.sign("c", &claims())).is_ok());
    assert!(open.iter().all(|token| !token.remaining().is_zero()));
    install(&tokens, &set(&[named(&new, "c"), old.jwk(&json!({"kid": "a", "use": "enc"}))]));
    assert!(open.iter().all(|token| token.remaining().is_zero()));
}

#[test]
fn the_id_of_a_key_keeps_its_characters_outside_ascii() {
    let keys = keys::parse(set(&[Signer::ec().jwk(&json!({"kid": "clé"}))]).as_bytes()).unwrap();
    assert_eq!(keys.usable[0].id.as_deref(), Some("clé"));
}

#[test]
fn skipped_keys_are_named_unless_they_are_meant_for_encryption() {
    let members = [json!({}), json!({"kid": "broken", "x": "?"}), json!({"use": "enc"}), json!({"kty": "AKP"})];
    let keys = keys::parse(set(&members.map(|members| Signer::ec().jwk(&members))).as_bytes()).unwrap();
    assert_eq!(keys.skipped, ["\"broken\"", "number 4"]);
}

#[test]
fn appending_to_a_pem_file_keeps_tokens_valid() {
    let directory = tempfile::tempdir().unwrap();
    let [old, new] = [(); 2].map(|()| KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap());
    let tokens = tokens(directory.path(), old.public_key_pem().trim_end()).unwrap();
    let signer = Signer(EncodingKey::from_ec_der(old.serialized_der()), Algorithm::ES256);
    let token = tokens.verify(&signer.sign("any", &claims())).unwrap();
    install(&tokens, &format!("{}\n# The next key\n{}", old.public_key_pem(), new.public_key_pem()));
    assert!(!token.remaining().is_zero());
}

#[test]
fn the_groups_claim_is_a_name_or_a_path() {
    let claims = json!({
        "realm_access": {"roles": ["nested"]},
        "resource_access": {"shop.example": {"roles": ["dotted"]}},
        "https://corp.example/groups": ["url"],
        "a.b": ["exact"],
        "a": {"b": ["path"]},
    });
    for (path, expected) in [
        ("realm_access.roles", Some(json!(["nested"]))),
        ("resource_access.shop.example.roles", Some(json!(["dotted"]))),
        ("https://corp.example/groups", Some(json!(["url"]))),
        ("a.b", Some(json!(["exact"]))),
        ("realm_access.roles.more", None),
        ("realm_access.", None),
        ("", None),
    ] {
        assert_eq!(claim_at(claims.as_object().unwrap(), path), expected.as_ref(), "{path}");
    }
}

async fn verify_with_reload(tokens: &Arc<Tokens>, token: &str) -> VerifiedToken {
    match tokens.verify(token) {
        Err(TokenError::UnknownKey(pending)) => pending.verify().await,
        verified => verified,
    }
}

#[tokio::test(start_paused = true)]
async fn keys_are_reloaded_before_a_token_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("keys");
    let signers = [(); 3].map(|()| Signer::ec());
    let publish = |signer: &Signer, id: &str| std::fs::write(&file, set(&[signer.jwk(&json!({"kid": id}))])).unwrap();
    let tokens = tokens(directory.path(), &set(&[signers[0].jwk(&json!({"kid": "a"}))])).unwrap();
    tokio::spawn(Arc::clone(&tokens).follow());
    // The last key reuses an id.
    for (signer, id) in signers.iter().zip(["a", "b", "b"]) {
        publish(signer, id);
        verify_with_reload(&tokens, &signer.sign(id, &claims())).await.unwrap();
    }
    let withdrawn = signers[0].sign("a", &claims());
    assert!(matches!(verify_with_reload(&tokens, &withdrawn).await, Err(TokenError::Refused(_))));

    std::fs::remove_file(&file).unwrap();
    assert!(matches!(verify_with_reload(&tokens, &withdrawn).await, Err(TokenError::KeysUnavailable(_))));
    // No key could make these tokens valid.
    for changes in [json!({"exp": now() - 70}), json!({"iss": "https://other"})] {
        assert!(matches!(tokens.verify(&signers[0].sign("a", &with(&changes))), Err(TokenError::Refused(_))));
    }
    verify_with_reload(&tokens, &signers[2].sign("b", &claims())).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn tokens_with_unknown_signing_keys_cause_few_key_reloads_and_only_a_limited_number_may_wait() {
    let directory = tempfile::tempdir().unwrap();
    let tokens = tokens(directory.path(), &set(&[Signer::ec().jwk(&json!({"kid": "a"}))])).unwrap();
    tokio::spawn(Arc::clone(&tokens).follow());
    let forged = Signer::ec().sign("other", &claims());
    let began = Instant::now();
    for _ in 0..3 {
        let all = (0..reload::WAITING_MAX + 10).map(|_| verify_with_reload(&tokens, &forged));
        let results = futures::future::join_all(all).await;
        let unavailable = results.iter().filter(|it| matches!(it, Err(TokenError::KeysUnavailable(_))));
        assert_eq!(unavailable.count(), 10);
    }
    let loads = u32::try_from(tokens.reloads.count()).unwrap();
    assert!(reload::FILE_PAUSE * (loads - 1) <= began.elapsed(), "{loads} loads");
}
