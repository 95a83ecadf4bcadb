#![allow(clippy::unwrap_used)]

use futures::stream;
use rcgen::{CertificateParams, KeyPair};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

use super::*;
use crate::platform::limits::{LINGER_SILENCE, LINGER_TIME};

const LIMITS: ConnectionLimits = ConnectionLimits { total: 3, per_address: 2, idle: None, age: None };

fn listener(near: Vec<(DuplexStream, u8)>) -> Listener {
    let accepted =
        |(io, host): (DuplexStream, u8)| Ok(Accepted::new(Box::new(io), Some(IpAddr::from([10, 0, 0, host]))));
    Listener { local_address: String::new(), incoming: stream::iter(near).map(accepted).boxed() }
}

async fn one(limits: ConnectionLimits) -> (Guarded, DuplexStream) {
    let (near, far) = duplex(64);
    let incoming = guarded(listener(vec![(near, 1)]), limits, CancellationToken::new(), |_| {});
    let guarded = std::pin::pin!(incoming).next().await.unwrap().unwrap();
    (guarded, far)
}

/// Reads until the connection is closed. Returns how long that took, and why.
async fn lifetime(mut connection: Guarded) -> (Duration, String) {
    let begun = Instant::now();
    loop {
        if let Err(error) = connection.read(&mut [0; 64]).await {
            return (begun.elapsed(), error.to_string());
        }
    }
}

#[tokio::test]
async fn excess_connections_are_refused_until_a_slot_is_freed() {
    let hosts = [1, 1, 1, 2, 2, 3];
    let (near, mut far): (Vec<_>, Vec<_>) =
        hosts.map(|host| (host, duplex(8))).map(|(host, (near, far))| ((near, host), far)).into_iter().unzip();
    let refusals = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&refusals);
    let incoming = guarded(listener(near), LIMITS, CancellationToken::new(), move |why| noted.lock().push(why));
    let mut incoming = std::pin::pin!(incoming);
    let first = incoming.next().await.unwrap().unwrap();
    let _second = incoming.next().await.unwrap().unwrap();
    // The third comes from the same address as the first two.
    let _fourth = incoming.next().await.unwrap().unwrap();
    assert_eq!(*refusals.lock(), ["limits.connections_per_address"]);
    assert_eq!(far[2].read(&mut [0; 8]).await.unwrap(), 0);
    drop(first);
    let _fifth = incoming.next().await.unwrap().unwrap();
    assert!(incoming.next().await.is_none());
    assert_eq!(refusals.lock()[1..], ["limits.connections"]);
    assert!(far[4].write(b"open").await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn closing_an_http2_connection_discards_input_until_the_client_closes_or_a_timeout_passes() {
    let pause = LINGER_SILENCE * 3 / 4;
    for (writes, client_closes, expected) in
        [(2, true, 2 * pause), (2, false, 2 * pause + LINGER_SILENCE), (99, true, LINGER_TIME)]
    {
        let (mut connection, mut client) = one(LIMITS).await;
        client.write_all(http1::PREFACE).await.unwrap();
        connection.read_exact(&mut [0; PREFACE_BYTES]).await.unwrap();
        let begun = Instant::now();
        let closing = async move { connection.shutdown().await.map(|()| begun.elapsed()) };
        let sending = async {
            assert_eq!(client.read(&mut [0; 8]).await.unwrap(), 0);
            for _ in 0..writes {
                tokio::time::sleep(pause).await;
                client.write_all(&[0; 1_000]).await?;
            }
            if client_closes { client.shutdown().await } else { Ok(()) }
        };
        let (closed_after, sent) = tokio::join!(closing, sending);
        assert_eq!((closed_after.unwrap(), sent.is_ok()), (expected, expected < LINGER_TIME));
    }
}

#[tokio::test]
async fn cancellation_aborts_a_pending_read() {
    let (near, _far) = duplex(8);
    let cut = CancellationToken::new();
    let incoming = guarded(listener(vec![(near, 1)]), LIMITS, cut.clone(), |_| {});
    let mut connection = std::pin::pin!(incoming).next().await.unwrap().unwrap();
    let waiting = tokio::spawn(async move { connection.read(&mut [0; 8]).await });
    tokio::task::yield_now().await;
    cut.cancel();
    assert_eq!(waiting.await.unwrap().unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
}

#[tokio::test(start_paused = true)]
async fn a_connection_without_an_http2_preface_times_out() {
    let (silent, _far) = one(LIMITS).await;
    assert_eq!(lifetime(silent).await.0, PREFACE_TIME);
    let (halting, mut far) = one(LIMITS).await;
    far.write_all(&[0; PREFACE_BYTES - 1]).await.unwrap();
    assert_eq!(lifetime(halting).await.0, PREFACE_TIME);
    let (fluent, mut far) = one(ConnectionLimits { age: Some(Duration::from_secs(100)), ..LIMITS }).await;
    far.write_all(http1::PREFACE).await.unwrap();
    assert_eq!(lifetime(fluent).await.0, Duration::from_secs(100));
}

#[tokio::test(start_paused = true)]
async fn the_time_for_the_preface_begins_with_the_first_byte() {
    let tick = Duration::from_millis(1);
    for silence in [tick, PREFACE_TIME.saturating_sub(tick), PREFACE_TIME + tick] {
        let (mut connection, mut client) = one(LIMITS).await;
        let silent = tokio::sync::Semaphore::new(1);
        let sending = async {
            tokio::time::sleep(silence).await;
            client.write_all(&http1::PREFACE[..1]).await.unwrap();
        };
        let (first, ()) = tokio::join!(connection.peek(&silent), sending);

        assert_eq!(first.unwrap(), http1::PREFACE[0]);
        assert_eq!(lifetime(connection).await.0, PREFACE_TIME, "after a silence of {silence:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_idle_timeout_closes_only_connections_without_open_requests() {
    let idle = Duration::from_secs(300);
    let (connection, mut far) = one(ConnectionLimits { idle: Some(idle), ..LIMITS }).await;
    far.write_all(http1::PREFACE).await.unwrap();
    let open = connection.connect_info().begin(1, RequestKind::Call).unwrap();
    let ended = tokio::spawn(lifetime(connection));
    tokio::time::sleep(3 * idle).await;
    assert!(!ended.is_finished());
    drop(open);
    let (lived, why) = ended.await.unwrap();
    assert_eq!((lived, why.as_str()), (4 * idle, "it was idle"));
}

#[tokio::test(start_paused = true)]
async fn a_connection_past_its_maximum_age_closes_after_its_last_subscriber_ends() {
    let age = Duration::from_secs(3_600);
    let (connection, mut far) = one(ConnectionLimits { age: Some(age), ..LIMITS }).await;
    far.write_all(http1::PREFACE).await.unwrap();
    let subscriber = connection.connect_info().begin(1, RequestKind::Subscriber).unwrap();
    let ended = tokio::spawn(lifetime(connection));
    tokio::time::sleep(3 * age).await;
    assert!(!ended.is_finished());
    drop(subscriber);
    let (_, why) = ended.await.unwrap();
    assert_eq!(why, "it reached the maximum age");
}

#[tokio::test(start_paused = true)]
async fn a_connection_closes_when_its_client_certificate_expires() {
    let valid = Duration::from_secs(3_600);
    let mut params = CertificateParams::new(vec!["billing.corp".to_owned()]).unwrap();
    params.not_after = (std::time::SystemTime::now() + valid).into();
    let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
    let (connection, mut far) = one(LIMITS).await;
    far.write_all(http1::PREFACE).await.unwrap();
    connection.connect_info().certificate.set(Some(certificate.der().to_vec())).unwrap();
    let _subscriber = connection.connect_info().begin(1, RequestKind::Subscriber).unwrap();
    let (lived, why) = lifetime(connection).await;
    assert_eq!(why, "the client's certificate has expired");
    assert!(valid.abs_diff(lived) < Duration::from_secs(60), "{lived:?}");
}

#[tokio::test(start_paused = true)]
async fn a_connection_closes_when_the_client_stops_reading_responses() {
    let (connection, mut far) = one(LIMITS).await;
    far.write_all(http1::PREFACE).await.unwrap();
    let [slow, waiting] = [(); 2].map(|()| connection.connect_info().begin(2, RequestKind::Call).unwrap());
    let ended = tokio::spawn(lifetime(connection));
    // A client may read its responses slowly, and then wait for a record indefinitely.
    for _ in 0..3 {
        waiting.response_queued();
        slow.response_queued();
        tokio::time::sleep(STREAM_STALL - Duration::from_secs(1)).await;
        waiting.asked();
        slow.asked();
    }
    tokio::time::sleep(10 * STREAM_STALL).await;
    assert!(!ended.is_finished());
    slow.response_queued();
    let before = Instant::now();
    let (_, why) = ended.await.unwrap();
    assert_eq!(why, "the client doesn't read its responses");
    // The check runs once per `STREAM_STALL`, so detection may take twice that.
    assert!((STREAM_STALL..2 * STREAM_STALL).contains(&before.elapsed()), "{:?}", before.elapsed());
}

#[tokio::test]
async fn requests_are_counted_per_connection() {
    let connection = Connection::new(None, PeerCertificate::default(), CancellationToken::new());
    let open = [(); 2].map(|()| connection.begin(2, RequestKind::Call));
    assert!(open.iter().all(Option::is_some), "at the bound");
    assert!(connection.begin(2, RequestKind::Call).is_none(), "one past it");
    drop(open);
    assert!(connection.begin(2, RequestKind::Call).is_some());
}
