//! [`RefusedClients`]: the Kafka clients that this node has lately refused, for the log and for `quorate diagnose`.
//!
//! Anybody who reaches a listener can cause an entry, and chooses its client id. So the entries, their texts and the
//! warnings in the log are all limited.

use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_model::diagnosis::ClientRefusal;
use quorate_proto::internal::RefusedClient;
use tokio::time::Instant;
use tracing::warn;

use crate::access::caller::hide_keys;

/// How long a client is reported after its last refusal.
const REPORTED_FOR: Duration = Duration::from_mins(5);

/// The most refused clients that a node remembers.
const CLIENTS_MAX: usize = 100;

/// The most entries of one address, so that a client that keeps changing its id doesn't displace all others.
const CLIENTS_PER_ADDRESS_MAX: usize = 10;

/// A client id is cut to this many characters before it is escaped.
const CLIENT_ID_CHARS_MAX: usize = 100;

/// A node logs at most [`WARNINGS_MAX`] warnings within [`WARNING_PERIOD`].
const WARNINGS_MAX: usize = 10;
const WARNING_PERIOD: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(crate) struct RefusedClients(Mutex<RefusalHistory>);

#[derive(Default)]
struct RefusalHistory {
    /// Ordered by the time of their last refusal, the oldest first.
    entries: Vec<RefusalEntry>,
    /// The times of the warnings within the last [`WARNING_PERIOD`].
    warnings: Vec<Instant>,
}

/// Refusals with equal keys share an entry.
#[derive(Clone, PartialEq, Eq)]
struct ClientKey {
    address: Option<IpAddr>,
    /// Shortened and escaped.
    client_id: String,
    refusal: ClientRefusal,
}

struct RefusalEntry {
    key: ClientKey,
    last_request: String,
    last_time: Instant,
    count: u64,
    is_logged: bool,
}

impl RefusedClients {
    /// Records a refusal, and logs a warning unless one was already logged for this client and cause.
    pub(crate) fn note(&self, address: Option<IpAddr>, client_id: &str, request: &str, refusal: ClientRefusal) {
        let key = ClientKey { address, client_id: printable(client_id), refusal };
        let needs_warning = self.0.lock().record(key.clone(), request, Instant::now());
        if needs_warning {
            let address = address_text(address);
            warn!(address, client_id = key.client_id, request, cause = refusal.cause(), "Kafka client refused");
        }
    }

    pub(crate) fn list(&self) -> Vec<RefusedClient> {
        let mut history = self.0.lock();
        history.expire(Instant::now());
        let clients = history.entries.iter().map(|entry| RefusedClient {
            address: address_text(entry.key.address),
            client_id: entry.key.client_id.clone(),
            request: entry.last_request.clone(),
            refusal: entry.key.refusal.name().to_owned(),
            count: entry.count,
        });
        clients.collect()
    }
}

impl RefusalHistory {
    /// Counts a refusal, and returns whether to log it. If [`WARNINGS_MAX`] suppresses a client's warning, the warning
    /// is logged at a later refusal of that client.
    fn record(&mut self, key: ClientKey, request: &str, now: Instant) -> bool {
        self.expire(now);
        let position = self.entries.iter().position(|entry| entry.key == key);
        let earlier = position.map(|position| self.entries.remove(position));
        self.make_room(key.address);

        let was_logged = earlier.as_ref().is_some_and(|entry| entry.is_logged);
        let needs_warning = !was_logged && self.warnings.len() < WARNINGS_MAX;
        if needs_warning {
            self.warnings.push(now);
        }

        self.entries.push(RefusalEntry {
            key,
            last_request: request.to_owned(),
            last_time: now,
            count: earlier.map_or(0, |entry| entry.count) + 1,
            is_logged: was_logged || needs_warning,
        });
        needs_warning
    }

    fn expire(&mut self, now: Instant) {
        self.entries.retain(|entry| now.duration_since(entry.last_time) < REPORTED_FOR);
        self.warnings.retain(|time| now.duration_since(*time) < WARNING_PERIOD);
    }

    /// Makes room for an entry of `address`. If the address has reached its limit, its oldest entry is removed.
    /// Otherwise the oldest entry of all is removed, if the history is full.
    fn make_room(&mut self, address: Option<IpAddr>) {
        let of_address = self.entries.iter().filter(|entry| entry.key.address == address).count();
        let displaced = if of_address >= CLIENTS_PER_ADDRESS_MAX {
            self.entries.iter().position(|entry| entry.key.address == address)
        } else {
            (self.entries.len() >= CLIENTS_MAX).then_some(0)
        };
        if let Some(position) = displaced {
            self.entries.remove(position);
        }
    }
}

fn address_text(address: Option<IpAddr>) -> String {
    address.map(|address| address.to_string()).unwrap_or_default()
}

/// Makes a client id safe to show between quotes. It then has no API key and no control character. It has no backtick
/// either, because findings put the commands that an operator should run between backticks.
fn printable(client_id: &str) -> String {
    let without_keys = hide_keys(client_id.as_bytes());
    let shortened: String = String::from_utf8_lossy(&without_keys).chars().take(CLIENT_ID_CHARS_MAX).collect();
    shortened.escape_debug().to_string().replace('`', "\\u{60}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a refusal of a client at `192.0.2.HOST`, and returns whether it is logged.
    fn refuse(history: &mut RefusalHistory, host: usize, client_id: &str, now: Instant) -> bool {
        let address = Some(IpAddr::from([192, 0, 2, u8::try_from(host).expect("a small number")]));
        let key = ClientKey { address, client_id: client_id.to_owned(), refusal: ClientRefusal::TooOld };
        history.record(key, "Fetch version 3", now)
    }

    fn has(history: &RefusalHistory, client_id: &str) -> bool {
        history.entries.iter().any(|entry| entry.key.client_id == client_id)
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_kafka_client_is_remembered_until_it_has_had_no_refusal_for_five_minutes() {
        let clients = RefusedClients::default();
        for _ in 0..3 {
            clients.note(None, "ingester", "Fetch version 3", ClientRefusal::TooOld);
            tokio::time::sleep(REPORTED_FOR - Duration::from_secs(1)).await;
        }
        assert_eq!(Vec::from_iter(clients.list().iter().map(|client| client.count)), [3]);

        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(clients.list().is_empty());
    }

    #[test]
    fn an_address_at_its_limit_evicts_its_own_entry_and_a_full_history_evicts_the_oldest() {
        let mut history = RefusalHistory::default();
        let now = Instant::now();
        refuse(&mut history, 0, "first", now);
        for number in 0..2 * CLIENTS_MAX {
            refuse(&mut history, 1, &number.to_string(), now);
        }
        assert_eq!(history.entries.len(), 1 + CLIENTS_PER_ADDRESS_MAX);

        for host in history.entries.len()..CLIENTS_MAX {
            refuse(&mut history, host, "other", now);
        }
        assert!(has(&history, "first"));

        refuse(&mut history, CLIENTS_MAX, "last", now);
        assert!(has(&history, "last") && !has(&history, "first"));
        assert_eq!(history.entries.len(), CLIENTS_MAX);
    }

    #[test]
    fn each_client_is_logged_once_and_the_warnings_of_a_minute_are_limited() {
        let mut history = RefusalHistory::default();
        let now = Instant::now();
        for host in 0..WARNINGS_MAX {
            assert!(refuse(&mut history, host, "ingester", now));
            assert!(!refuse(&mut history, host, "ingester", now));
        }
        assert!(!refuse(&mut history, WARNINGS_MAX, "late", now));

        assert!(refuse(&mut history, WARNINGS_MAX, "late", now + WARNING_PERIOD));
        assert!(!refuse(&mut history, 0, "ingester", now + WARNING_PERIOD));
    }

    #[test]
    fn a_client_id_is_shortened_and_loses_keys_control_characters_quotes_and_backticks() {
        assert_eq!(printable("订单-1"), "订单-1");
        assert_eq!(printable("a\n\u{1b}\u{202e}\"`b`"), r#"a\n\u{1b}\u{202e}\"\u{60}b\u{60}"#);
        assert_eq!(printable(&format!("qk_{}", "0a".repeat(32))), "qk_hidden");
        assert_eq!(printable(&"é".repeat(CLIENT_ID_CHARS_MAX + 1)), "é".repeat(CLIENT_ID_CHARS_MAX));
    }
}
