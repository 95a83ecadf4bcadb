"""The tests in this directory run today's command and SDKs against real nodes of the releases."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from cluster import Cluster

from releases import Release


def pytest_make_parametrize_id(val: object) -> str | None:
    return val.version if isinstance(val, Release) else None


@pytest.fixture
def cluster(release: Release, tmp_path: Path) -> Iterator[Cluster]:
    """A cluster of the test's parameter `release`, which the test has yet to start."""
    with closing(Cluster(release, tmp_path)) as cluster:
        [version] = cluster.lines_of(cluster.released_program, "--version")
        assert release.version in version.split(), f"{cluster.released_program} isn't the program of {release}"
        yield cluster
