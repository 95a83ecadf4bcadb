"""Kafka's records in push subscriptions."""

import json
import queue
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from kafka_clients import TIMEOUT, Kafka

OPTIONS = ["--nodes", "1"]


@pytest.fixture(scope="module")
def kafka(cluster):
    return Kafka(cluster.servers)


@pytest.fixture
def subscribe(cluster, kafka):
    """Creates a topic with an ordered push subscription. Returns a function that waits for the next request."""
    requests = queue.Queue()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            requests.put((self.headers, self.rfile.read(int(self.headers.get("content-length", 0)))))
            self.send_response(204)
            self.end_headers()

    def create(topic, form):
        kafka.create(topic)
        push = ["--push", f"http://127.0.0.1:{server.server_port}/", "--push-format", form]
        cluster.run("subscription", "create", topic, "--topic", topic, "--ordered", *push)
        return lambda: requests.get(timeout=TIMEOUT)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield create
        server.shutdown()


def test_a_record_is_posted_in_its_native_view(kafka, subscribe):
    receive = subscribe("view", "wrapped")
    record = {"key": b"\xff\x00", "value": None, "headers": [("a", b"1"), ("a", b"\xfe"), ("b", None)], "timestamp": 7}
    kafka.produce("view", [record], {"compression.type": "zstd"})
    message = json.loads(receive()[1])["message"]
    assert (message["orderingKey"], message["data"], message["publishTime"]) == ("/wA=", "", "1970-01-01T00:00:00.007Z")
    forms = {"quorate.base64": "a", "quorate.key_form": "base64", "quorate.null": "true"}
    assert message["attributes"] == {"a": "/g==", "b": "", **forms}


def test_only_committed_records_are_posted(kafka, subscribe):
    receive = subscribe("committed", "raw")
    producer = kafka.producer({"transactional.id": "committed"})
    producer.init_transactions(TIMEOUT)
    for value, end in [("aborted", producer.abort_transaction), ("committed", producer.commit_transaction)]:
        producer.begin_transaction()
        producer.produce("committed", value, key="cup")
        assert producer.flush(TIMEOUT) == 0
        kafka.produce("committed", [{"key": "cup", "value": f"behind {value}"}])
        end(TIMEOUT)
    assert [receive()[1] for _ in range(3)] == [b"behind aborted", b"committed", b"behind committed"]


def test_a_tombstone_is_posted_with_a_content_length(kafka, subscribe):
    receive = subscribe("tombstone", "raw-with-headers")
    kafka.produce("tombstone", [{"key": "cup", "value": None, "headers": [("content-length", b"9")]}])
    headers, body = receive()
    assert (headers["quorate.null"], headers.get_all("content-length"), body) == ("true", ["0"], b"")
