"""Encryption and signatures."""

import json
import pickle
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import pytest
from waiting import fails, until

from quorate import (
    Client,
    DeadLetter,
    Delivery,
    Envelope,
    Keyring,
    KeyService,
    Opener,
    QuorateError,
    ReceivedMessage,
    Sealer,
    SealingKey,
    Signer,
)

VECTORS = json.loads((Path(__file__).parents[2] / "envelope-vectors.json").read_text())
KEY, SIGNER = VECTORS["keyring"]["keys"][0], VECTORS["keyring"]["signers"][0]


def write(file: Path, **changes: object) -> Path:
    file.with_suffix(".new").write_text(json.dumps(VECTORS["keyring"] | changes))
    return file.with_suffix(".new").replace(file)


@pytest.fixture
def keyring(tmp_path: Path) -> Keyring:
    return Keyring(write(tmp_path / "keyring.json"))


@pytest.mark.parametrize("case", VECTORS["open"], ids=lambda case: case["name"])
def test_opening_gives_the_shared_vectors(keyring: Keyring, case: Any) -> None:
    opener, envelope = Opener(keyring, **case["policy"]), bytes.fromhex(case["envelope"])
    if "error" in case:
        with fails(case["error"]):
            opener.open(case["topic"], envelope)
    else:
        assert opener.open(case["topic"], envelope).hex() == case["data"]


def test_no_prefix_and_no_changed_byte_of_an_envelope_opens(keyring: Keyring) -> None:
    envelope = Sealer(keyring, compress=True).seal("orders", "tea " * 50)
    for at in range(len(envelope)):
        for damaged in (envelope[:at], envelope[:at] + bytes([envelope[at] ^ 0x84]) + envelope[at + 1 :]):
            with pytest.raises(QuorateError, match=r"^ENVELOPE_"):
                Opener(keyring).open("orders", damaged)


@pytest.mark.parametrize(
    ("changes", "fault"),
    [
        ({"version": 2}, "version is 2"),
        ({"curent_signer": "billing-1"}, "unknown field `curent_signer`"),
        ({"current_key": "key-9"}, "current_key isn't the id"),
        ({"current_signer": "shipping-1"}, "a signer with a private_key"),
        ({"keys": [KEY, KEY]}, "the id key-1 twice"),
        ({"keys": [KEY | {"secret": KEY["secret"] + "!"}]}, "keys[0]: secret must be 32 bytes in base64"),
        ({"keys": KEY["secret"]}, "no keyring in JSON"),
        ({"signers": [SIGNER | {"private_key": KEY["secret"]}]}, "doesn't match public_key"),
    ],
)
def test_an_invalid_keyring_names_its_fault_and_no_secret(tmp_path: Path, changes: Any, fault: str) -> None:
    with fails("KEYRING_UNAVAILABLE") as raised:
        Keyring(write(tmp_path / "keyring.json", **changes))
    assert fault in str(raised.value)
    assert KEY["secret"][8:20] not in str(raised.value)


def test_a_keyring_follows_its_file_and_keeps_its_keys_while_that_is_broken(tmp_path: Path) -> None:
    file = tmp_path / "keyring.json"
    file.write_text(json.dumps({"version": 1}, indent=2), encoding="utf-8-sig", newline="\r\n")
    keyring = Keyring(file)
    with fails("KEYRING_UNAVAILABLE"):
        Sealer(keyring).seal("orders", "tea")
    write(file)
    assert keyring.key("key-1")
    write(file, current_key="key-1")
    until(lambda: keyring.current_key() == keyring.key("key-1"))
    file.write_text("{")
    assert (keyring.key("key-9"), bool(keyring.key("key-2"))) == (None, True)
    file.unlink()
    assert (keyring.key("key-9"), bool(keyring.key("key-2"))) == (None, True)


def test_a_sealer_can_be_passed_to_another_process(keyring: Keyring) -> None:
    sealer = pickle.loads(pickle.dumps(Sealer(keyring)))
    assert Opener(keyring).open("orders", sealer.seal("orders", "tea")) == b"tea"


def test_a_subclass_of_keyring_chooses_the_keys(tmp_path: Path, keyring: Keyring) -> None:
    class Conservative(Keyring):
        def current_key(self) -> SealingKey | None:
            return self.key("key-1")

    conservative = Conservative(tmp_path / "keyring.json")
    envelope = Sealer(conservative).seal("orders", "tea")
    assert b"key-1" in envelope
    assert Opener(conservative, signed_by={"billing"}).open("orders", envelope) == b"tea"
    with pytest.raises(ValueError, match="doesn't belong to public_key"):
        Signer("shop-1", "shop", bytes(32), bytes(32))


def test_a_name_instead_of_a_list_and_a_path_instead_of_a_keyring_are_refused(keyring: Keyring) -> None:
    with pytest.raises(TypeError, match="lists of names"):
        Opener(keyring, signed_by="billing")
    with pytest.raises(TypeError, match="must be a Keyring"):
        Sealer("keyring.json")  # type: ignore[arg-type]


def test_unverified_data_reaches_no_reader_and_no_handler(client: Client, jobs: None, keyring: Keyring) -> None:
    client.topics.create("failed")
    client.subscriptions.update("workers", dead_letter=DeadLetter("failed", max_attempts=1))
    client.publish("jobs", "forged")
    client.publisher("jobs", keyring=keyring).publish({"to": "ann"})

    forged, genuine = client.reader("jobs", stop_at_end=True, keyring=keyring)
    assert (genuine.json(), genuine.envelope) == ({"to": "ann"}, Envelope("key-2", "billing", "jobs"))
    with fails("ENVELOPE_REQUIRED") as raised:
        forged.json()
    assert raised.value.metadata["message_id"] == forged.message_id

    with client.subscriber("workers", keyring=keyring) as deliveries:
        both = [next(deliveries), next(deliveries)]
        assert [it.envelope_error is None for it in both] == [False, True]
        for delivery in both:
            delivery.release()

    subscriber, handled = client.subscriber("workers", keyring=Opener(keyring, signed_by=["billing"])), []

    def handle(job: Delivery) -> None:
        handled.append(job.json())
        subscriber.stop()

    subscriber.run(handle, concurrency=1)
    assert handled == [{"to": "ann"}]
    assert "ENVELOPE_REQUIRED" in next(client.reader("failed")).attributes["quorate.last_error"]


class Vault(KeyService):
    is_down = False

    def current_key(self) -> SealingKey:
        return self.key("vault-1")

    def key(self, id: str) -> SealingKey:
        assert threading.current_thread() is not threading.main_thread(), "a key service must not block an event loop"
        if self.is_down:
            raise ConnectionError("the vault is down")
        return SealingKey(id, bytes(32))


def test_a_key_service_runs_in_threads_and_keeps_the_order(client: Client, jobs: None) -> None:
    vault = Vault()
    with client.publisher("jobs", keyring=vault) as publisher:
        for number in range(50):
            publisher.send(number)
        assert publisher.publish(50).offset == 50
        assert [it.json() for it in client.reader("jobs", stop_at_end=True, keyring=vault)] == list(range(51))
        vault.is_down = True
        with fails("KEYRING_UNAVAILABLE") as raised:
            publisher.send("never")
        assert "ConnectionError: the vault is down" in raised.value.message


def test_the_size_limit_applies_to_the_envelope(client: Client, keyring: Keyring) -> None:
    client.topics.create("small", max_message_bytes=200)
    with fails("MESSAGE_TOO_LARGE"):
        client.publisher("small", keyring=keyring).publish(b"x" * 100)


@dataclass
class Notes:
    SCHEMA: ClassVar[str] = "notes/1"
    text: str = ""

    def apply(self, event: ReceivedMessage) -> None:
        self.text += event.text


def test_the_events_and_snapshots_of_a_stream_are_sealed(client: Client, keyring: Keyring) -> None:
    client.topics.create("notes", keyed=True)
    notes = client.streams("notes", keyring=keyring)
    notes.snapshot("n", notes.append("n", "secret", expected="none"), Notes("snapshot of secret"))
    assert notes.load("n", Notes)[0] == Notes("snapshot of secret")
    stored = [it.data for topic in ("notes", "notes.snapshots") for it in client.reader(topic, stop_at_end=True)]
    assert [b"secret" in data for data in stored] == [False, False]
    client.streams("notes").append("n", "forged", expected="any")
    with fails("ENVELOPE_REQUIRED"):
        notes.read("n")
