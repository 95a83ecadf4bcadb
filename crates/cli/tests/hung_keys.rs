//! A handler of the Rust SDK that hangs in an ordered subscription, at a real node.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_client::Delivery;

use crate::support::{Cluster, eventually};

/// Runs a worker for three messages of one ordering key. The first call of its handler never returns. Returns the
/// offsets that were handled.
fn handled_offsets(cluster: &Cluster, options: &str) -> Vec<u64> {
    cluster.line("topic create jobs --partitions 1").ok();
    cluster.line(&format!("subscription create workers --topic jobs --ack-deadline 2s {options}")).ok();
    cluster.line("pub jobs --key k a b c").ok();

    let handled = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&handled);
    let is_first = Arc::new(AtomicBool::new(true));
    let handler = move |job: Delivery| {
        let hangs = is_first.swap(false, Ordering::Relaxed);
        let recorded = Arc::clone(&recorded);
        async move {
            if hangs {
                std::future::pending::<()>().await;
            }
            recorded.lock().push(job.message.offset);
            Ok::<_, String>(())
        }
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut subscriber = runtime.block_on(async {
        let builder = cluster.client().subscriber("workers");
        builder.extend_for(Duration::from_secs(1)).outstanding_messages(1).build().await.unwrap()
    });
    runtime.spawn(async move { subscriber.run(4, handler).await });
    eventually("the key goes on", || Some(handled.lock().clone()).filter(|offsets| offsets.contains(&2)))
}

#[test]
fn later_messages_of_a_key_are_handled_once_the_message_whose_handler_hangs_is_dead_lettered() {
    let cluster = Cluster::start(1);
    cluster.line("topic create dead").ok();
    assert_eq!(handled_offsets(&cluster, "--ordered --dead-letter-topic dead --max-attempts 2"), [1, 2]);
    eventually("the dead letter is stored", || {
        (cluster.line("read dead --exit -o raw").ok().text().trim() == "a").then_some(())
    });
}

#[test]
fn without_a_limit_on_attempts_the_message_whose_handler_hangs_is_handled_again() {
    assert_eq!(handled_offsets(&Cluster::start(1), "--ordered"), [0, 1, 2]);
}
