//! Payloads of benchmarks, which differ in how well they can be compressed.

use bytes::Bytes;
use clap::ValueEnum;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Payload {
    /// Random hexadecimal digits: zstd halves them, lz4 saves nothing
    Hex,
    /// Random bytes, which can't be compressed
    Random,
    /// Pieces of JSON records, which lz4 compresses to a third or less
    Json,
}

impl Payload {
    pub(super) fn name(self) -> &'static str {
        match self {
            Payload::Hex => "hex",
            Payload::Random => "random",
            Payload::Json => "json",
        }
    }

    /// Generates the buffer from which payloads are sliced.
    pub(super) fn text(self, bytes: usize) -> Bytes {
        match self {
            Payload::Hex => (0..bytes).map(|_| b"0123456789abcdef"[fastrand::usize(..16)]).collect(),
            Payload::Random => {
                let mut random = vec![0; bytes];
                fastrand::fill(&mut random);
                random.into()
            }
            Payload::Json => {
                let mut text = String::with_capacity(bytes + 512);
                while text.len() < bytes {
                    text.push_str(&order());
                }
                text.truncate(bytes);
                text.into()
            }
        }
    }
}

/// Generates a sample order as ASCII JSON.
fn order() -> String {
    const STATES: [&str; 4] = ["created", "paid", "packed", "shipped"];
    const ITEMS: [&str; 6] = ["kettle", "tea towel", "green tea", "cup and saucer", "sieve", "biscuits"];
    let item = || {
        let name = fastrand::choice(ITEMS).unwrap_or_default();
        let sku = fastrand::u32(100_000..1_000_000);
        let quantity = fastrand::u8(1..5);
        let cents = fastrand::u16(100..20_000);
        format!(r#"{{"sku":"{sku}","name":"{name}","quantity":{quantity},"unit_price_cents":{cents}}}"#)
    };
    let items: Vec<String> = (0..fastrand::usize(1..4)).map(|_| item()).collect();
    let order = fastrand::u64(..);
    let customer = fastrand::u32(..);
    let state = fastrand::choice(STATES).unwrap_or_default();
    let second = fastrand::u32(..86_400);
    format!(
        r#"{{"order_id":"{order:016x}","customer_id":"c-{customer}","status":"{state}","created_at":"2026-01-31T{:02}:{:02}:{:02}Z","currency":"EUR","items":[{}],"shipping_address":{{"street":"Main Street {}","city":"Springfield","country":"US"}}}}"#,
        second / 3600,
        second / 60 % 60,
        second % 60,
        items.join(","),
        customer % 200,
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn text_payloads_have_the_requested_length() {
        for payload in Payload::value_variants() {
            for bytes in [0, 1, 10_000] {
                assert_eq!(payload.text(bytes).len(), bytes, "{payload:?}");
            }
        }
        serde_json::from_str::<serde_json::Value>(&order()).unwrap();
    }
}
