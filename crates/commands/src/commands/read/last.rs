//! Finds where the last messages of a partition start, if it has deleted messages. With older nodes, the SDK's
//! [`Start::Last`] counts offsets and not messages. It then finds too few, above all in a restored partition, whose log
//! ends with many offsets that count as deleted.

use crate::failure::Failure;
use futures::TryStreamExt;
use quorate_client::{Client, Start};
use std::collections::VecDeque;
use std::time::Duration;

/// The search reads the end of a log. If that holds too few messages, it reads a part that is longer by this factor.
const GROWTH: u64 = 8;

/// Returns the start of the last `count` messages in each of `partitions`, or in every partition if that list is empty.
/// The result is empty if no partition has deleted messages, because [`Start::Last`] is right then.
pub(in crate::commands) async fn starts(
    client: &Client,
    topic: &str,
    partitions: &[u32],
    count: u64,
    timeout: Duration,
) -> Result<Vec<(u32, Start)>, Failure> {
    // An error is ignored here, because the caller's read then reports the unknown topic, the missing permission or the
    // cluster that is down.
    let mut statuses = client.topics().get(topic).await.map(|it| it.partition_status).unwrap_or_default();
    statuses.retain(|it| partitions.is_empty() || partitions.contains(&it.partition));
    if count == 0 || statuses.iter().all(|it| it.deleted_messages == 0) {
        return Ok(Vec::new());
    }

    let mut starts = Vec::new();
    for status in statuses {
        let mut window = count;
        let widest = count.saturating_add(status.deleted_messages);
        let mut start = Start::Last(count);
        if status.deleted_messages == 0 {
            starts.push((status.partition, start));
            continue;
        }

        loop {
            let reader = client.reader(topic).partition(status.partition, Start::Last(window));
            let mut reader = reader.patience(timeout).stop_at_end().build().await?;
            let mut offsets = VecDeque::new();
            while let Some(message) = reader.try_next().await? {
                if offsets.len() as u64 == count {
                    offsets.pop_front();
                }
                offsets.push_back(message.offset);
            }
            if offsets.len() as u64 == count || window == widest {
                start = offsets.front().map_or(start, |first| Start::Offset(*first));
                break;
            }
            window = window.saturating_mul(GROWTH).min(widest);
        }
        starts.push((status.partition, start));
    }
    Ok(starts)
}
