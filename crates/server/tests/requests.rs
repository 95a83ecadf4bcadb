//! Request-reply, with requesters and repliers at any node.

#![allow(clippy::unwrap_used)]

use std::time::{Duration, Instant};

use crate::nodes::{self, Cluster, refusal};
use quorate_proto::v1;
use quorate_proto::v1::reply_request::{Answer, Close, Message, Open};
use quorate_proto::v1::request_service_client::RequestServiceClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Request, Status, Streaming};

/// A replier that the test controls.
struct Program {
    outgoing: mpsc::UnboundedSender<v1::ReplyRequest>,
    requests: Streaming<v1::ReplyResponse>,
}

impl Program {
    async fn open(address: &str, name: &str, concurrency: u32) -> Result<Self, Status> {
        let (outgoing, outbound) = mpsc::unbounded_channel();
        let open = Message::Open(Open { name: name.to_owned(), concurrency, ..Default::default() });
        outgoing.send(v1::ReplyRequest { message: Some(open) }).unwrap();
        let mut client = RequestServiceClient::new(nodes::channel(address).await);
        let requests = client.reply(UnboundedReceiverStream::new(outbound)).await?.into_inner();
        Ok(Self { outgoing, requests })
    }

    fn send(&self, message: Message) {
        self.outgoing.send(v1::ReplyRequest { message: Some(message) }).unwrap();
    }

    async fn next(&mut self) -> v1::ReplyResponse {
        let next = tokio::time::timeout(nodes::TEST_TIMEOUT, self.requests.message());
        next.await.expect("a request comes").unwrap().expect("the stream goes on")
    }

    fn answer(&self, number: u64, data: &'static str) {
        self.send(Message::Answer(Answer { number, data: data.into(), ..Default::default() }));
    }
}

async fn ask(address: &str, name: &str, data: &'static str) -> Result<String, Status> {
    let request = v1::SendRequestRequest { name: name.to_owned(), data: data.into(), ..Default::default() };
    let mut request = Request::new(request);
    request.set_timeout(Duration::from_secs(10));
    let reply = RequestServiceClient::new(nodes::channel(address).await).send_request(request).await?.into_inner();
    Ok(String::from_utf8(reply.data.to_vec()).unwrap())
}

fn asking(address: &str, data: &'static str) -> tokio::task::JoinHandle<Result<String, Status>> {
    let address = address.to_owned();
    tokio::spawn(async move { ask(&address, "up", data).await })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_reaches_an_idle_replier_at_any_node() {
    let cluster = Cluster::start(3).await;
    let [first, second, third] = [1, 2, 3].map(|node| cluster.place(node).client);
    let begun = Instant::now();
    let (code, reason, facts) = refusal(&ask(&first, "up", "x").await.unwrap_err());
    assert_eq!((code, reason.as_str(), facts["executed"].as_str()), (Code::Unavailable, "NO_REPLIER", "no"));
    assert!(begun.elapsed() < Duration::from_secs(5), "at once, not at the deadline");

    let mut program = Program::open(&second, "up", 1).await.unwrap();
    for node in [&first, &second, &third] {
        let asked = asking(node, "hello");
        let request = program.next().await;
        assert_eq!(request.data, "hello");
        assert!((1..=10_000).contains(&request.timeout_ms), "{}", request.timeout_ms);
        program.answer(request.number, "HELLO");
        assert_eq!(asked.await.unwrap().unwrap(), "HELLO");
    }

    // The first replier is busy, so one at any other node gets the request.
    let busy = asking(&second, "a");
    let slow = program.next().await;
    let mut other = Program::open(&third, "up", 1).await.unwrap();
    let asked = asking(&second, "b");
    let request = other.next().await;
    other.answer(request.number, "B");
    assert_eq!(asked.await.unwrap().unwrap(), "B");

    // Both repliers are busy. The next request waits until one is free.
    let also_busy = asking(&third, "c");
    let request = other.next().await;
    let waits = asking(&second, "d");
    program.answer(slow.number, "A");
    assert_eq!(busy.await.unwrap().unwrap(), "A");
    let late = program.next().await;
    assert_eq!(late.data, "d");
    program.answer(late.number, "D");
    assert_eq!(waits.await.unwrap().unwrap(), "D");
    other.answer(request.number, "C");
    assert_eq!(also_busy.await.unwrap().unwrap(), "C");

    // A hung replier doesn't block requests that wait at its node.
    let hangs = asking(&second, "e");
    program.next().await;
    let busy = asking(&third, "f");
    let request = other.next().await;
    let waits = asking(&second, "g");
    tokio::time::sleep(Duration::from_millis(100)).await;
    other.answer(request.number, "F");
    assert_eq!(busy.await.unwrap().unwrap(), "F");
    let late = other.next().await;
    assert_eq!(late.data, "g");
    other.answer(late.number, "G");
    assert_eq!(waits.await.unwrap().unwrap(), "G");
    drop(program);
    assert_eq!(refusal(&hangs.await.unwrap().unwrap_err()).1, "REPLIER_LOST");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_replier_fails_the_request_without_a_retry() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let mut program = Program::open(&address, "up", 1).await.unwrap();
    let asked = asking(&address, "x");
    program.next().await;
    let mut other = Program::open(&address, "up", 1).await.unwrap();
    drop(program);
    let (_, reason, facts) = refusal(&asked.await.unwrap().unwrap_err());
    assert_eq!((reason.as_str(), facts["executed"].as_str()), ("REPLIER_LOST", "maybe"));

    // The requester gets the replier's error. The next request goes to a remaining replier.
    let asked = asking(&address, "y");
    let request = other.next().await;
    assert_eq!(request.data, "y");
    other.send(Message::Answer(Answer {
        number: request.number,
        error: "no such user".to_owned(),
        ..Default::default()
    }));
    let failed = asked.await.unwrap().unwrap_err();
    assert_eq!((refusal(&failed).1.as_str(), failed.message()), ("REQUEST_FAILED", "no such user"));

    // A replier that leaves answers its pending requests, and gets no new ones.
    let asked = asking(&address, "z");
    let request = other.next().await;
    other.send(Message::Close(Close {}));
    assert_eq!(refusal(&ask(&address, "up", "more").await.unwrap_err()).1, "NO_REPLIER");
    other.answer(request.number, "Z");
    assert_eq!(asked.await.unwrap().unwrap(), "Z");
    assert!(other.requests.message().await.unwrap().is_none(), "the stream ends with its last answer");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replier_that_gives_up_at_the_timeout_yields_a_deadline_error() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let mut program = Program::open(&address, "up", 1000).await.unwrap();
    let giving_up = tokio::spawn(async move {
        while let Ok(Some(request)) = program.requests.message().await {
            let outgoing = program.outgoing.clone();
            // Sleep on a thread, which is more exact than the runtime's timer. The answer then arrives just before the
            // node's own timeout more often, which is the case under test.
            std::thread::spawn(move || {
                std::thread::sleep(Duration::from_millis(request.timeout_ms));
                let answer = Answer { number: request.number, error: "too slow".to_owned(), ..Default::default() };
                outgoing.send(v1::ReplyRequest { message: Some(Message::Answer(answer)) }).is_ok()
            });
        }
    });
    let mut client = RequestServiceClient::new(nodes::channel(&address).await);
    for _ in 0..40 {
        let mut request = Request::new(v1::SendRequestRequest { name: "up".to_owned(), ..Default::default() });
        request.set_timeout(Duration::from_millis(50));
        let failed = client.send_request(request).await.unwrap_err();
        // The code is `Cancelled` if the client's own timer fires before the node's answer arrives.
        assert!(matches!(failed.code(), Code::DeadlineExceeded | Code::Cancelled), "{failed}");
    }
    giving_up.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_input_for_requests_and_replies_names_the_field_and_the_limit() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    assert_eq!(refusal(&ask(&address, "", "x").await.unwrap_err()).1, "INVALID_NAME");
    let large = v1::SendRequestRequest { name: "up".to_owned(), data: vec![0; 1 << 20].into(), ..Default::default() };
    let refused = RequestServiceClient::new(nodes::channel(&address).await).send_request(large).await.unwrap_err();
    let (_, reason, facts) = refusal(&refused);
    assert_eq!((reason.as_str(), facts["limit"].as_str()), ("MESSAGE_TOO_LARGE", "1048576"));
    let refused = Program::open(&address, "up", 10_001).await.err().unwrap();
    assert_eq!(refusal(&refused).2["limit"], "10000");
    let mut program = Program::open(&address, "up", 1).await.unwrap();
    program.answer(7, "nobody asked");
    let refused = program.requests.message().await.unwrap_err();
    assert!(refused.message().starts_with("answer.number: \"7\""), "{}", refused.message());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_request_of_a_batch_has_its_own_result_as_soon_as_it_is_known() {
    use v1::request_result::Outcome;
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let mut program = Program::open(&address, "up", 2).await.unwrap();

    let send = async |requests: &[(&str, &'static str)]| {
        let request = |(name, data): &(&str, &'static str)| v1::SendRequestRequest {
            name: (*name).to_owned(),
            data: (*data).into(),
            ..Default::default()
        };
        let batch = v1::BatchSendRequestsRequest { requests: requests.iter().map(request).collect() };
        RequestServiceClient::new(nodes::channel(&address).await).batch_send_requests(batch).await
    };

    let mut responses = send(&[("up", "slow"), ("nobody", ""), ("up", "fast")]).await.unwrap().into_inner();
    let mut next = async || {
        let result = responses.message().await.unwrap().unwrap().results.remove(0);
        match result.outcome.unwrap() {
            Outcome::Reply(reply) => (result.index, String::from_utf8(reply.data.to_vec()).unwrap()),
            Outcome::Error(error) => (result.index, error.reason),
        }
    };
    assert_eq!(next().await, (1, "NO_REPLIER".to_owned()));

    let slow = program.next().await;
    let fast = program.next().await;
    program.answer(fast.number, "FAST");
    assert_eq!(next().await, (2, "FAST".to_owned()));
    assert_eq!(slow.data, "slow");
    drop(program);
    assert_eq!(next().await, (0, "REPLIER_LOST".to_owned()));

    assert_eq!(refusal(&send(&[("up", ""); 101]).await.unwrap_err()).2["limit"], "100");
    cluster.stop().await;
}
