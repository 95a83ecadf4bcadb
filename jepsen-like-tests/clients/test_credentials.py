"""Tokens, signing keys and client CAs that change while a closed cluster runs."""

import base64
import datetime
import http.server
import ipaddress
import json
import queue
import ssl
import threading
import time
from pathlib import Path

import grpc
import pytest
from conftest import eventually
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from google import pubsub_v1 as api
from google.api_core import exceptions as errors
from google.cloud import pubsub_v1
from google.pubsub_v1.services.subscriber.transports import SubscriberGrpcTransport

OPTIONS = ["--secure", "--nodes", "1"]
SUBSCRIPTION = "projects/default/subscriptions/billing"
PEM = serialization.Encoding.PEM

# A node accepts a token for this many seconds after `exp`.
CLOCK_SKEW = 60


def encoded(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


class SigningKey:
    def __init__(self, name):
        self.key = rsa.generate_private_key(65537, 2048)
        modulus = encoded(self.key.public_key().public_numbers().n.to_bytes(256, "big"))
        self.jwk = {"kty": "RSA", "kid": name, "use": "sig", "alg": "RS256", "n": modulus, "e": "AQAB"}

    def token(self, seconds=3600):
        expires = int(time.time()) + seconds - CLOCK_SKEW
        claims = {"iss": "corp", "aud": "quorate", "sub": "worker", "exp": expires, "realm": {"roles": ["payments"]}}
        signed = ".".join(encoded(json.dumps(it).encode()) for it in [{"alg": "RS256", "kid": self.jwk["kid"]}, claims])
        return f"{signed}.{encoded(self.key.sign(signed.encode(), padding.PKCS1v15(), hashes.SHA256()))}"


class Certificate:
    """A CA, or with an issuer a certificate for billing.corp and 127.0.0.1."""

    def __init__(self, name, issuer=None):
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name.from_rfc4514_string(f"CN={name}")
        signer, now, day = issuer or self, datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
        hosts = [x509.DNSName("billing.corp"), x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]
        builder = x509.CertificateBuilder(signer.name, self.name, self.key.public_key(), 1, now - day, now + day)
        builder = builder.add_extension(x509.BasicConstraints(issuer is None, None), critical=True)
        builder = builder.add_extension(x509.SubjectAlternativeName(hosts), critical=False)
        self.pem = builder.sign(signer.key, hashes.SHA256()).public_bytes(PEM)
        self.key_pem = self.key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


class Keys(http.server.BaseHTTPRequestHandler):
    """Serves the provider's keys, or 503 while it has none."""

    def do_GET(self):
        body = json.dumps({"keys": [it.jwk for it in self.server.keys]}).encode()
        self.send_response(200 if self.server.keys else 503)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture(scope="module")
def provider(cluster):
    """An identity provider with a private CA, and a node that uses it."""
    authority, home = Certificate("authority"), cluster.home
    own = Certificate("provider", authority)
    (home / "provider.pem").write_bytes(own.pem + own.key_pem)
    for name in ["provider-ca.pem", "client-ca.pem"]:
        (home / name).write_bytes(authority.pem)
    server, tls = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Keys), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(home / "provider.pem")
    server.socket, server.keys = tls.wrap_socket(server.socket, server_side=True), []
    threading.Thread(target=server.serve_forever, daemon=True).start()

    with Path(cluster.json("dev", "status")[0]["config"]).open("a") as config:
        config.write(f"\n[tls]\nclient_ca_file = '{home}/client-ca.pem'\n")
        config.write(f"[jwt]\nkeys_url = 'https://127.0.0.1:{server.server_port}/keys'\n")
        config.write("issuer = 'corp'\naudience = 'quorate'\ngroups_claim = 'realm.roles'\n")
    cluster.env["SSL_CERT_FILE"] = str(home / "provider-ca.pem")
    cluster.run("topic", "create", "orders", "--partitions", "1")
    cluster.run("subscription", "create", "billing", "--topic", "orders")
    for caller in ["group:payments", "cert:billing.corp"]:
        cluster.run("access", "grant", caller, "subscriber", "--on", "billing")
    yield server
    server.shutdown()


@pytest.fixture
def key(cluster, provider):
    """The provider's only key, which the node has fetched at its start."""
    provider.keys = [SigningKey("first")]
    cluster.run("dev", "restart", "1")
    return provider.keys[0]


def subscriber(cluster, token=None, certificate=None, client=api.SubscriberClient):
    """A client with a connection of its own. It calls `token` for each request."""
    own = (certificate.key_pem, certificate.pem) if certificate else ()
    credentials = grpc.ssl_channel_credentials(cluster.run("access", "ca").encode(), *own)
    if token:
        header = grpc.metadata_call_credentials(lambda _, done: done([("authorization", f"Bearer {token()}")], None))
        credentials = grpc.composite_channel_credentials(credentials, header)
    channel = grpc.secure_channel(cluster.servers[0], credentials, [("grpc.use_local_subchannel_pool", 1)])
    return client(transport=SubscriberGrpcTransport(channel=channel))


def is_served(client):
    """False if the call fails with a status that clients retry."""
    try:
        return client.get_subscription(subscription=SUBSCRIPTION, retry=None).name == SUBSCRIPTION
    except errors.ServiceUnavailable:
        return False


def test_a_subscriber_outlives_its_first_token(cluster, key):
    received = queue.Queue()
    client = subscriber(cluster, lambda: key.token(seconds=5), client=pubsub_v1.SubscriberClient)
    stream = client.subscribe(SUBSCRIPTION, lambda message: (message.ack(), received.put(message.data)))
    cluster.run("pub", "orders", "before")
    assert received.get(timeout=60) == b"before"
    # A token that is newer than the stream's has expired when the node refuses it.
    token = key.token(seconds=7)
    later = subscriber(cluster, lambda: token)
    with pytest.raises(errors.Unauthenticated, match="expired"):
        eventually(lambda: not is_served(later))
    cluster.run("pub", "orders", "after")
    eventually(lambda: stream.done() or b"after" in list(received.queue))
    assert not stream.done(), stream.exception()
    stream.cancel()
    stream.result(60)


def test_a_subscriber_stops_if_its_token_is_not_renewed(cluster, key):
    token = key.token(seconds=5)
    client = subscriber(cluster, lambda: token, client=pubsub_v1.SubscriberClient)
    with pytest.raises(errors.Unauthenticated, match="expired"):
        client.subscribe(SUBSCRIPTION, lambda message: message.ack()).result(60)


def test_a_new_key_works_at_once_and_only_withdrawing_a_key_ends_its_streams(cluster, provider, key):
    requests, second = queue.Queue(), SigningKey("second")
    requests.put({"subscription": SUBSCRIPTION, "stream_ack_deadline_seconds": 10, "protocol_version": 1})
    pull = subscriber(cluster, key.token).transport.streaming_pull
    responses = pull(map(api.StreamingPullRequest, iter(requests.get, None)), timeout=120)
    requests.put({})
    next(responses)

    provider.keys = [second, key]
    assert is_served(subscriber(cluster, second.token))
    cluster.run("pub", "orders", "still open")
    assert any(it.message.data == b"still open" for response in responses for it in response.received_messages)

    provider.keys = [second]
    with pytest.raises(errors.Unauthenticated, match="no signing key with the id"):
        is_served(subscriber(cluster, SigningKey("forged").token))
    with pytest.raises(grpc.RpcError, match="UNAVAILABLE"):
        list(responses)


def test_a_token_can_be_retried_while_the_provider_is_down(cluster, provider, key):
    provider.keys = []
    cluster.run("dev", "restart", "1")
    client = subscriber(cluster, key.token)
    with pytest.raises(errors.ServiceUnavailable, match="can't be verified yet.*jwt.keys_url"):
        client.get_subscription(subscription=SUBSCRIPTION, retry=None)
    provider.keys = [key]
    eventually(lambda: is_served(client))


def test_client_authorities_are_reloaded(cluster, key):
    for name in ["second", "third"]:
        authority = Certificate(name)
        certificate = Certificate("billing", authority)
        assert not is_served(subscriber(cluster, certificate=certificate))
        (cluster.home / "client-ca.pem").write_bytes(authority.pem)
        eventually(lambda own=certificate: is_served(subscriber(cluster, certificate=own)), seconds=60)
