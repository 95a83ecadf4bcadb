"""What one SDK writes, the others read."""

import hashlib
import random
from pathlib import Path

from programs import LANGUAGES, TIMEOUT, Programs
from quorate import Client, Keyring, Sealer
from quorate.testing import DevCluster


def test_messages_sealed_in_one_language_open_in_the_others(
    programs: Programs, quorate_client: Client, quorate_cluster: DevCluster, tmp_path: Path
) -> None:
    keyring = tmp_path / "keyring.json"
    quorate_cluster.cli("keyring", "create", str(keyring), "--signer", "shop")
    quorate_client.topics.create("orders")
    readers = [programs.start(language, "read", "orders", keyring) for language in LANGUAGES]
    sealer = Sealer(Keyring(keyring))
    for forged in (b"plain", sealer.seal("refunds", "moved"), sealer.seal("orders", "cut")[:-1]):
        quorate_client.publish("orders", forged)
    expected = ["ENVELOPE_REQUIRED", "ENVELOPE_WRONG_TOPIC", "ENVELOPE_INVALID"]
    for reader in readers:
        reader.wait_for_lines(len(expected))

    for language in LANGUAGES:
        # The readers are running, so they must find each new key themselves.
        quorate_cluster.cli("keyring", "rotate", str(keyring), "--activate")
        publisher = programs.start(language, "publish", "orders", keyring)
        # Only the long text gets shorter by compression.
        for data in (f"from-{language}", f"from-{language}" * 200):
            publisher.send(f"key {data}")
            expected.append(data)
        publisher.finish()

    for reader in readers:
        assert reader.wait_for_lines(len(expected)) == expected
    stored = [message.data for message in quorate_client.reader("orders", stop_at_end=True)]
    assert [data for data in stored if b"from-" in data or len(data) > 400] == []


def test_a_blob_from_one_language_is_read_in_the_next_while_all_nodes_are_killed(
    programs: Programs, quorate_client: Client, quorate_cluster: DevCluster, tmp_path: Path
) -> None:
    quorate_client.topics.create("videos")
    downloads = []
    for seed, (writer, reader) in enumerate(zip(LANGUAGES, LANGUAGES[1:] + LANGUAGES[:1], strict=True)):
        # Larger than the largest message, and than what the connections buffer.
        content = random.Random(seed).randbytes(40 << 20)
        (tmp_path / writer).write_bytes(content)
        [message_id] = programs.start(writer, "upload", "videos", tmp_path / writer).finish()
        downloads.append((programs.spawn(reader, "download", message_id), hashlib.sha256(content).hexdigest()))

    digests = [hashlib.sha256(process.stdout.read(1000)) for process, _ in downloads if process.stdout]
    quorate_cluster.cli("dev", "kill", "all")
    quorate_cluster.cli("dev", "restart", "all")
    for (process, expected), digest in zip(downloads, digests, strict=True):
        assert process.stdout
        digest.update(process.stdout.read())
        assert (process.wait(TIMEOUT), digest.hexdigest()) == (0, expected), process.args
