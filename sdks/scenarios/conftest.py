"""All scenarios share one cluster. A scenario that kills nodes restarts them."""

from collections.abc import Iterator

import pytest
from programs import Programs
from quorate import Client
from quorate.testing import DevCluster


@pytest.fixture(scope="session")
def quorate_cluster() -> Iterator[DevCluster]:
    with DevCluster(3) as cluster:
        yield cluster


@pytest.fixture
def programs(quorate_client: Client) -> Iterator[Programs]:
    with Programs() as programs:
        yield programs
