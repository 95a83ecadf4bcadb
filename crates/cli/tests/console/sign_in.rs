//! Signing in to a secured cluster from another machine, and with a token that expires.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rcgen::{KeyPair, PKCS_ED25519, SigningKey as _};
use serde_json::{Value, json};

use super::browser::Browser;
use crate::support::{Cluster, in_own_network};

/// How long nodes accept a token after its `exp`, because clocks may differ.
const CLOCK_SKEW_SECONDS: u64 = 60;

/// A token of `jwt:alice` that nodes accept for this long.
fn token(provider: &KeyPair, seconds: u64) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let claims = json!({ "iss": "corp", "aud": "quorate", "sub": "alice", "exp": now + seconds - CLOCK_SKEW_SECONDS });
    let part = |part: Value| URL_SAFE_NO_PAD.encode(part.to_string());
    let signed = format!("{}.{}", part(json!({ "alg": "EdDSA" })), part(claims));
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(provider.sign(signed.as_bytes()).unwrap()))
}

fn sign_in(browser: &Browser, secret: &str) {
    browser.fill(&[("secret", secret)]);
    browser.press("Sign in");
}

#[test]
fn a_browser_on_another_machine_is_sent_to_https_and_works_there() {
    in_own_network(|| {
        let cluster = Cluster::start_with(1, &["--secure"]);
        cluster.line("topic create orders").ok();
        cluster.line("pub orders one two").ok();
        let browser = Browser::open(&cluster.expose(&[]), "topics/orders");
        browser.wait_for("The console sends keys only over encrypted connections");
        assert_eq!(browser.evaluate("document.querySelector('[name=secret]')"), Value::Null);

        browser.press("Open this page with TLS");
        sign_in(&browser, fs::read_to_string(cluster.admin_key_file()).unwrap().trim());
        browser.wait_for("Read 2 of 2 messages");
        assert_eq!(browser.evaluate("location.protocol"), "https:");

        // A change is a POST, whose origin the node checks.
        browser.visit("access/keys");
        browser.submit("Create key", &[("name", "shop")], "Create");
        browser.wait_for("Copy the secret now");
        browser.press("Close");
        browser.visit("access/refusals");
        browser.wait_for("TLS");
        browser.assert_intact();
    });
}

#[test]
fn an_expired_token_leads_to_the_sign_in_page_and_a_new_one_back_to_the_same_page() {
    let cluster = Cluster::start_with(1, &["--secure"]);
    let provider = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let keys = cluster.user().home().join("provider.pem");
    fs::write(&keys, provider.public_key_pem()).unwrap();
    let settings = [("keys_file", keys.to_str()), ("issuer", Some("corp")), ("audience", Some("quorate"))];
    cluster.reconfigure(1, &settings.map(|(key, value)| ("jwt", key, value)));
    cluster.line("topic create orders").ok();
    cluster.line("pub orders one two").ok();
    cluster.line("access grant jwt:alice owner --on orders").ok();

    let browser = Browser::open(&cluster.node(1).client, "topics/orders");
    browser.wait_for("Sign in to Quorate");
    let expiring = token(&provider, 20);
    sign_in(&browser, &expiring);
    browser.wait_for("Read 2 of 2 messages");

    browser.wait_for("Sign in to Quorate");
    browser.wait_for("has expired");
    assert_eq!(browser.evaluate("document.body.textContent.includes('orders')"), false);
    sign_in(&browser, &token(&provider, 600));
    browser.wait_for("Read 2 of 2 messages");
    browser.visit("access");
    browser.wait_for("Signed in as jwt:alice");
    browser.assert_intact();
}
