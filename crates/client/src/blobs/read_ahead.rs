//! Closes a download's stream while the application doesn't read. A node drops the whole connection when a stream
//! stays unread, which would cost the client's running jobs an attempt.

use std::time::Duration;

use futures::{Stream, StreamExt as _};
use tokio::sync::mpsc;

/// How long the application may leave an item unread before the stream is dropped. This is half of the time after which
/// a node closes the connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Passes a stream's items on, and drops the stream once the receiver is idle or gone.
pub(super) fn read_ahead<T: Send + 'static>(
    mut stream: impl Stream<Item = T> + Send + Unpin + 'static,
) -> mpsc::Receiver<T> {
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let forward = async {
            while let Some(item) = stream.next().await
                && sender.send_timeout(item, IDLE_TIMEOUT).await.is_ok()
            {}
        };
        tokio::select! {
            () = forward => {}
            () = sender.closed() => {}
        }
    });
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stream_that_is_not_read_for_the_idle_timeout_ends_after_its_buffered_item() {
        let mut items = read_ahead(futures::stream::iter(0..9));
        assert_eq!(items.recv().await, Some(0));
        tokio::time::sleep(2 * IDLE_TIMEOUT).await;
        assert_eq!((items.recv().await, items.recv().await), (Some(1), None));
    }
}
