//! A TCP proxy on loopback that adds latency.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

/// The size of one read, and the number of reads that may be delayed at a time.
const CHUNK_BYTES: usize = 256 << 10;
const CHUNKS_MAX: usize = 256;

/// Starts a proxy to a local port, and returns its own. Each request and each new connection takes `latency` longer.
pub(crate) async fn proxy(port: u16, latency: Duration) -> io::Result<u16> {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
    let own = listener.local_addr()?.port();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(client, port, latency));
        }
    });
    Ok(own)
}

async fn forward(mut client: TcpStream, port: u16, latency: Duration) -> io::Result<()> {
    sleep(latency).await;
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    [&client, &server].into_iter().try_for_each(|stream| stream.set_nodelay(true))?;
    let (mut requests, mut to_client) = client.split();
    let (answers, mut to_server) = server.split();
    let (delayed, mut due) = mpsc::channel(CHUNKS_MAX);
    let receive = async {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let bytes @ 1.. = requests.read(&mut chunk).await? {
            delayed.send((Instant::now() + latency, chunk[..bytes].to_vec())).await.map_err(io::Error::other)?;
        }
        Ok(())
    };
    let send = async {
        while let Some((at, chunk)) = due.recv().await {
            sleep_until(at).await;
            to_server.write_all(&chunk).await?;
        }
        Ok(())
    };
    let mut answers = tokio::io::BufReader::with_capacity(CHUNK_BYTES, answers);
    tokio::select! {
        ended = receive => ended,
        ended = send => ended,
        ended = tokio::io::copy_buf(&mut answers, &mut to_client) => ended.map(drop),
    }
}
