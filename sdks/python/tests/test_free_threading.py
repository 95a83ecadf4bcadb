"""The same wheel runs in Python without the GIL."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from waiting import TIMEOUT, texts

import quorate

PROGRAM = """
import asyncio, sys, threading, quorate

def send(first):
    for number in range(first, 2000, 8):
        publisher.send(number)

def handle(job):
    handled.add(job.json())
    if len(handled) == 2000:
        subscriber.stop()

async def publish_last():
    async with quorate.AsyncClient() as aio:
        await aio.publish("jobs", "last")

with quorate.Client() as client:
    with client.publisher("jobs") as publisher:
        threads = [threading.Thread(target=send, args=[first]) for first in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    handled, subscriber = set(), client.subscriber("workers")
    subscriber.run(handle)
asyncio.run(publish_last())
print(sys._is_gil_enabled())
"""


def test_threads_share_a_client_without_the_gil(client: quorate.Client, jobs: None, tmp_path: Path) -> None:
    if not (python := shutil.which("python3.15t")):
        pytest.skip("needs python3.15t")
    (tmp_path / "quorate").symlink_to(Path(quorate.__file__).parent)
    env = os.environ | {"PYTHONPATH": str(tmp_path)}
    assert subprocess.check_output([python, "-c", PROGRAM], env=env, text=True, timeout=TIMEOUT) == "False\n"
    assert sorted(texts(client, "jobs")) == sorted([*map(str, range(2000)), "last"])
