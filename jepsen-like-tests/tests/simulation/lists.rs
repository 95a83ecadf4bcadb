//! Lists of a store that changes meanwhile.

use std::pin::pin;

use futures::TryStreamExt;
use quorate_client::{Message, TopicSpec};

use crate::scenario::{noise, simulate};

const KEYS: usize = 2_500;

#[test]
fn each_key_is_listed_once_across_puts_compactions_and_a_change_of_leader() {
    simulate(5, |scenario| async move {
        scenario.client.topics().create_store_if_missing(TopicSpec::named("s")).await.unwrap();
        let keys = Vec::from_iter((0..KEYS).map(|number| format!("k{number:04}")));
        // The index has a copy of the small values only.
        let put = |(number, key): (usize, &String)| {
            Message::new(noise(if number % 10 == 0 { 600 } else { 5 })).ordering_key(key)
        };
        let put_all = || scenario.publish("s", keys.iter().enumerate().map(put).collect());
        put_all().await;
        let store = scenario.client.store("s");
        store.put("gone", "value").await.unwrap();
        store.delete("gone").await.unwrap();
        let mut listed = Vec::new();
        let mut entries = pin!(store.list(""));
        while let Some(entry) = entries.try_next().await.unwrap() {
            listed.push(entry.key);
            assert!(listed.len() <= KEYS, "the list doesn't end");
            match listed.len() {
                10 => put_all().await,
                20 => scenario.compact("s").await,
                1_100 => scenario.lead_by("s", scenario.leader("s").await % 3 + 1).await,
                1_200 => put_all().await,
                _ => {}
            }
        }
        listed.sort();
        assert_eq!(listed, keys);
        let with_prefix: Vec<_> = store.list("k24").try_collect().await.unwrap();
        assert_eq!(with_prefix.len(), 100);
    });
}
