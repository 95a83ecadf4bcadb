//! Parses the sections `push` and `retention`.

use std::str::FromStr;

use quorate_broker::push_policy::PushPolicy;
use quorate_model::Retention;

use super::Reading;

impl Reading {
    pub(super) fn push(&mut self) -> PushPolicy {
        let prefixes = "URL prefixes such as https://shop.example.com/hooks/ or https://*.example.com";
        let urls = self.parsed_list("push.allowed_urls", prefixes);
        PushPolicy { urls, networks: self.parsed_list("push.allowed_networks", "networks such as 10.0.0.0/8") }
    }

    pub(super) fn retention(&mut self) -> Retention {
        let mut limit = |name| Some(self.integer(name)).filter(|limit| *limit > 0);
        Retention { age_ms: limit("retention.age_ms"), bytes: limit("retention.partition_bytes"), messages: None }
    }

    pub(super) fn parsed_list<T: FromStr>(&mut self, name: &'static str, expected: &str) -> Vec<T> {
        let items = self.list(name);
        if let Some(wrong) = items.iter().find(|item| item.parse::<T>().is_err()) {
            self.invalid(name, format!("{expected}, separated by commas; {wrong:?} isn't one"));
        }
        items.iter().filter_map(|item| item.parse().ok()).collect()
    }
}
