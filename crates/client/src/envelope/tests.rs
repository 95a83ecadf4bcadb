#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};

use super::format::{Parsed, Sealing};
use super::{KeyService, KeyServiceError, Keyring, KeyringFile, Opener, Sealer, SealingKey};

fn vectors() -> Value {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../sdks/envelope-vectors.json");
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

fn bytes(hex: &Value) -> Bytes {
    let hex = hex.as_str().unwrap();
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

/// Returns the keyring of the golden test vectors, and the temporary file that it reads. The caller must keep the file
/// for as long as it uses the keyring.
fn golden_keyring() -> (Keyring, tempfile::NamedTempFile) {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, vectors()["keyring"].to_string()).unwrap();
    (Keyring::open(&file).unwrap(), file)
}

#[tokio::test]
async fn sealing_gives_the_golden_bytes() {
    let (keyring, _file) = golden_keyring();
    for case in vectors()["seal"].as_array().unwrap() {
        let key = keyring.key(case["key_id"].as_str().unwrap()).await.unwrap();
        let signer = keyring.current_signer().await.unwrap().filter(|_| case["signer_id"] != "");
        let key = key.as_ref().map(|key| (key, bytes(&case["salt"])[..].try_into().unwrap()));
        let sealing = Sealing { topic: case["topic"].as_str().unwrap(), key, signer: signer.as_ref(), compress: false };
        assert_eq!(bytes(&case["envelope"]), sealing.seal(&bytes(&case["data"])).unwrap(), "{}", case["name"]);
    }
}

#[tokio::test]
async fn each_golden_envelope_gives_its_data_or_its_error() {
    let (keyring, _file) = golden_keyring();
    for case in vectors()["open"].as_array().unwrap() {
        let mut opener = Opener::new(keyring.clone());
        for (option, value) in case["policy"].as_object().unwrap() {
            let names = || value.as_array().unwrap().iter().map(|name| name.as_str().unwrap());
            opener = match option.as_str() {
                "signed" => opener.signed(),
                "signed_by" => opener.signed_by(names()),
                "allow_unsealed" => opener.allow_unsealed(),
                "allow_plain" => opener.allow_plain(),
                "from_topics" => opener.from_topics(names()),
                "any_topic" => opener.any_topic(),
                other => panic!("unknown option {other}"),
            };
        }
        let opened = opener.open_bytes(case["topic"].as_str().unwrap(), &bytes(&case["envelope"])).await;
        let expected = case["error"].as_str().map_or_else(|| Ok(bytes(&case["data"])), Err);
        assert_eq!(opened.as_ref().cloned().map_err(|error| error.reason()), expected, "{}", case["name"]);
    }
}

#[tokio::test]
async fn an_envelope_with_a_changed_bit_or_a_truncated_end_is_rejected() {
    let (keyring, _file) = golden_keyring();
    let opener = Opener::new(keyring.clone()).allow_unsealed().any_topic();
    let key = keyring.current_key().await.unwrap().unwrap();
    let sealer = Sealer::new(keyring);
    let data = b"tea ".repeat(20);
    let unsigned = Sealing { topic: "orders", key: Some((&key, [7; 32])), signer: None, compress: false };
    let mut envelopes = vec![Bytes::from(unsigned.seal(&data).unwrap())];
    for sealer in [sealer.clone().compress(), sealer.sign_only()] {
        envelopes.push(sealer.seal_bytes("orders", &data).await.unwrap());
    }
    for envelope in envelopes {
        assert_eq!(opener.open_bytes("orders", &envelope).await.unwrap(), data);
        for at in 0..envelope.len() {
            assert!(opener.open_bytes("orders", &envelope.slice(..at)).await.is_err(), "truncated at {at}");
            let mut changed = envelope.to_vec();
            changed[at] ^= 1 << (at % 8);
            assert!(opener.open_bytes("orders", &changed.into()).await.is_err(), "changed at {at}");
        }
    }
}

#[tokio::test]
async fn data_is_compressed_only_if_that_saves_bytes_and_each_envelope_has_its_own_salt() {
    let (keyring, _file) = golden_keyring();
    let plain = Sealer::new(keyring.clone());
    let packing = Sealer::new(keyring.clone()).compress();
    let first = plain.seal_bytes("t", b"x").await.unwrap();
    let second = packing.seal_bytes("t", b"x").await.unwrap();
    assert!(first.len() == second.len() && first != second);
    let long = b"a cup of tea ".repeat(50_000);
    let packed = packing.seal_bytes("t", &long).await.unwrap();
    assert!(packed.len() < long.len() / 50, "{}", packed.len());
    assert!(Opener::new(keyring).open_bytes("t", &packed).await.unwrap() == long);
}

#[tokio::test(start_paused = true)]
async fn an_open_keyring_follows_a_key_rotation_and_keeps_its_keys_if_the_file_is_invalid() {
    let path = tempfile::NamedTempFile::new().unwrap();
    let save = |file: &KeyringFile| fs::write(&path, file.to_json().unwrap()).unwrap();
    let mut file = KeyringFile::default();
    file.current_key = Some(file.add_key(None).unwrap());
    save(&file);
    let sealer = Sealer::new(Keyring::open(&path).unwrap());
    let old = sealer.seal_bytes("t", b"old").await.unwrap();

    // The opener has just read the file when the new key appears.
    tokio::time::advance(Duration::from_secs(1)).await;
    let opener = Opener::new(Keyring::open(&path).unwrap());
    file.current_key = Some(file.add_key(None).unwrap());
    save(&file);
    let new = sealer.seal_bytes("t", b"new").await.unwrap();
    assert_eq!(Parsed::of(&new).unwrap().key_id, file.current_key.as_deref());
    assert_eq!(opener.open_bytes("t", &new).await.unwrap(), "new");

    fs::write(&path, "{").unwrap();
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(opener.open_bytes("t", &old).await.unwrap(), "old");

    file.keys.remove(0);
    save(&file);
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(opener.open_bytes("t", &old).await.unwrap_err().reason(), "ENVELOPE_KEY_MISSING");
}

#[test]
fn errors_of_a_keyring_file_name_the_fault_and_no_secret() {
    let good = vectors()["keyring"].take();
    let path = tempfile::NamedTempFile::new().unwrap();
    let secret = good["keys"][0]["secret"].as_str().unwrap();
    fs::write(&path, format!("\u{feff}{good:#}\n ").replace('\n', "\r\n")).unwrap();
    assert!(!format!("{:?}", KeyringFile::read(path.path()).unwrap()).contains(secret));
    for (pointer, value, expected) in [
        ("/version", json!(2), "version is 2"),
        ("/keys/0", json!(secret), "at line 1 column"),
        ("/keys/0", json!({ "id": "a", "secert": secret }), "unknown field `secert`"),
        ("/keys/0/id", json!(secret), "keys[0]: a key id must have 1 to 64"),
        ("/keys/0/id", json!("key-2"), "the id key-2 twice"),
        ("/keys/1/secret", json!("AAAA"), "keys[1]: secret must be 32 bytes"),
        ("/current_key", json!("key-7"), "current_key"),
        ("/current_signer", json!("shipping-1"), "current_signer"),
        ("/signers/0/private_key", json!(secret), "doesn't match public_key"),
    ] {
        let mut bad = good.clone();
        *bad.pointer_mut(pointer).unwrap() = value;
        fs::write(&path, bad.to_string()).unwrap();
        let error = Keyring::open(&path).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains(secret), "{pointer}: {error}");
    }
}

struct Vault;

impl KeyService for Vault {
    async fn current_key(&self) -> Result<Option<SealingKey>, KeyServiceError> {
        self.key("good").await
    }

    async fn key(&self, id: &str) -> Result<Option<SealingKey>, KeyServiceError> {
        match id {
            "good" => Ok(Some(SealingKey::new(id, [1; 32])?)),
            "slow" => std::future::pending().await,
            _ => Err("the vault is locked".into()),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_service_that_fails_or_hangs_is_an_error() {
    let keyring = Keyring::from_service(Vault);
    let sealed = Sealer::new(keyring.clone()).seal_bytes("t", b"tea").await.unwrap();
    assert_eq!(Opener::new(keyring.clone()).open_bytes("t", &sealed).await.unwrap(), "tea");
    for (id, expected) in [("slow", "didn't answer"), ("other", "the vault is locked")] {
        let error = keyring.key(id).await.unwrap_err();
        assert!(error.reason() == "KEYRING_UNAVAILABLE" && error.message().contains(expected), "{error}");
    }
    let unsigned = Sealer::new(keyring).sign_only().seal_bytes("t", b"tea").await.unwrap_err();
    assert!(unsigned.message().contains("no current signing key"), "{unsigned}");
}
