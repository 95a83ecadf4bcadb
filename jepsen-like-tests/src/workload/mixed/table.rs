//! The compacted topic of the `mixed` workload. One process puts values, compacts, and deletes a key's last message.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::TryStreamExt as _;
use quorate_client::{Client, ClientError, Message, ReceivedMessage};
use tokio::time::sleep;

use super::{Mix, phase_of_publish};
use crate::history::{Feature, JobAction};
use crate::workload::transactions::text;
use crate::workload::{PUBLISH_DEADLINE, Stage, until_ok};

pub(super) const TOPIC: &str = "table";

const KEYS: u32 = 4;

/// The last message of each key.
async fn last_messages(client: &Client) -> Result<Vec<ReceivedMessage>, ClientError> {
    let all: Vec<ReceivedMessage> = client.reader(TOPIC).stop_at_end().build().await?.try_collect().await?;
    let by_key: BTreeMap<_, _> = all.into_iter().map(|it| (it.ordering_key.clone(), it)).collect();
    Ok(by_key.into_values().collect())
}

pub(super) async fn values(client: &Client) -> Result<Vec<String>, ClientError> {
    Ok(last_messages(client).await?.iter().map(text).collect())
}

impl Mix {
    pub(super) async fn change_table(self) {
        self.course.reached(Stage::Faults).await;
        let Some(client) = self.course.client().ok().filter(|_| self.has(Feature::Table)) else { return };
        let publisher = until_ok(|| client.publisher(TOPIC).delivery_timeout(PUBLISH_DEADLINE).build()).await;
        for number in 1_u64.. {
            let is_last = self.course.stage() > Stage::Calm;
            let last = until_ok(|| last_messages(&client)).await;
            self.remark(JobAction::Table(last.iter().map(text).collect()));
            if is_last {
                return;
            }
            match (fastrand::u8(..10), fastrand::choice(&last)) {
                (0, _) => drop(client.topics().compact(TOPIC).await),
                (1 | 2, Some(message)) => {
                    // It is repeated, so that no attempt has its effect between later changes.
                    let (messages, ids) = (client.messages(), [message.message_id.to_string()]);
                    until_ok(|| messages.delete(&ids)).await;
                    self.used(Feature::Table);
                }
                _ => {
                    let key = format!("k{}", fastrand::u32(..KEYS));
                    let value = format!("{key}={number}");
                    let message = Message::new(value.clone()).ordering_key(key);
                    let put = async { phase_of_publish(&publisher.publish(message).await) };
                    self.record("table", JobAction::Put(value), put).await;
                }
            }
            sleep(Duration::from_millis(fastrand::u64(50..500))).await;
        }
    }
}
