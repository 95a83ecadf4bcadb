"""The scenarios' program for the Python SDK. README.md describes its roles."""

import sys
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial

import quorate
from billing_role import bill
from call_role import call
from output import report
from saga_role import saga
from worker_roles import serve, work


def publish(client: quorate.Client, topic: str, keyring: str = "") -> None:
    def confirm(data: str, receipt: Future[quorate.Published]) -> None:
        report(data, receipt.result().message_id)

    sealer = quorate.Sealer(quorate.Keyring(keyring), compress=True) if keyring else None
    with client.publisher(topic, keyring=sealer) as publisher:
        for line in sys.stdin:
            key, data = line.split()
            publisher.send(data, ordering_key=key).add_done_callback(partial(confirm, data))


def read(client: quorate.Client, topic: str, keyring: str = "") -> None:
    opener = quorate.Opener(quorate.Keyring(keyring), signed=True) if keyring else None
    for message in client.reader(topic, keyring=opener):
        report(message.envelope_error.reason if message.envelope_error else message.text)


def upload(client: quorate.Client, topic: str, file: str) -> None:
    report(client.blobs.publish(topic, file).message_id)


def download(client: quorate.Client, message_id: str) -> None:
    client.blobs.read(message_id, sys.stdout.buffer)


ROLES: list[Callable[..., None]] = [publish, read, work, upload, download, saga, serve, bill, call]

if __name__ == "__main__":
    with quorate.Client(timeout=int(sys.argv[2]) if sys.argv[1] == "call" else None) as client:
        {role.__name__: role for role in ROLES}[sys.argv[1]](client, *sys.argv[2:])
