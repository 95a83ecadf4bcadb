"""Most tests share the plugin's single node. It has no elections, so attempts and offsets are predictable."""

import gc
from collections.abc import Iterator

import pytest

from quorate import Client


@pytest.fixture
def client(quorate_client: Client) -> Client:
    return quorate_client


@pytest.fixture
def jobs(client: Client) -> None:
    """The topic `jobs`, with the subscription `workers`, which retries at once."""
    client.topics.create("jobs")
    client.subscriptions.create("workers", "jobs", retry=0)


@pytest.fixture(autouse=True)
def no_task_fails_unnoticed(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    yield
    gc.collect(1)
    logged = [record.getMessage() for record in caplog.get_records("call") + caplog.records if record.name == "asyncio"]
    assert logged == []
