"""Today's `quorate apply` at a node of a release.

`resources/VERSION.toml` uses the keys that this release has added, and a node gets the files up to its own version.
A comment `# updated: VALUE` gives a key's value for the update. The release's own command judges the results.
"""

import base64
import os
import re
import shutil
import socket
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster import FIRST_RELEASE, LATER_RELEASES, Cluster, variable_of

from releases import RELEASES, Release

RESOURCES = Path(__file__).with_name("resources")
TESTED_RELEASES = list(RELEASES) if os.environ.get(variable_of(FIRST_RELEASE)) else LATER_RELEASES
APPLY = ("apply", "--file=resources.toml")

# For each release, declarations that the nodes before it can't carry out. Only the topic `existing` exists.
NEW_DECLARATIONS = {
    "0.3.0": {
        "queue": 'topic = [{ name = "new", queue = true }]',
        "compaction": 'topic = [{ name = "existing", partitions = 2, compact = true }]',
        "schema": 'schema = [{ name = "new", type = "json", definition = "{}" }]',
        "rate": 'subscription = [{ name = "new", topic = "existing", max_deliveries_per_second = 5 }]',
    },
    "0.4.0": {
        "schedule": 'topic = [{ name = "new" }]\nschedule = [{ name = "new", topic = "new", every = "1h" }]',
        "unhandled": 'topic = [{ name = "new", queue = true, unhandled = "keep" }]',
        "unhandled_update": 'topic = [{ name = "existing", partitions = 2, queue = true, unhandled = "keep" }]',
        "compatibility": 'schema = [{ name = "new", type = "json", definition = "{}", compatibility = "backward" }]',
    },
}


def versions_up_to(release: Release) -> list[str]:
    return [it.version for it in RELEASES[: RELEASES.index(release) + 1]]


@pytest.fixture
def push_url() -> Iterator[str]:
    """An address that belongs to the test. Nothing is posted to it, because the test publishes no message."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"http://127.0.0.1:{listener.getsockname()[1]}/"


@pytest.fixture
def declared(cluster: Cluster, release: Release, push_url: str) -> str:
    """Declarations with all keys that the release knows. Starts a node and writes the files that they need."""
    cluster.start_one_node()
    shutil.copytree(RESOURCES, cluster.directory, dirs_exist_ok=True)
    (cluster.directory / "push.secret").write_bytes(b"whsec_" + base64.b64encode(os.urandom(32)))
    files = [RESOURCES / f"{version}.toml" for version in versions_up_to(release)]
    return "".join(file.read_text() for file in files).replace("PUSH_URL", push_url)


def apply(cluster: Cluster, declared: str, *options: str) -> set[tuple[str, str, str]]:
    """Applies declarations as a dry run, in earnest, and again. Returns each change's action, kind and name."""
    (cluster.directory / "resources.toml").write_text(declared)
    dry_run = (*APPLY, *options, "--dry-run")
    differences = cluster.released(*dry_run)

    planned = cluster.current(*dry_run)
    assert cluster.released(*dry_run) == differences, "the dry run has changed something"

    made = cluster.current(*APPLY, *options)
    assert made == planned
    assert cluster.released(*dry_run) == [], "the node doesn't match the file"
    assert cluster.current(*APPLY, *options) == [], "the repetition has changed something"
    return {(change["action"], change["kind"], change["name"]) for change in made}


def tables(declared: str) -> dict[tuple[str, str], Any]:
    """The table of each declared resource, by its kind and name."""
    return {(kind, table["name"]): table for kind, listed in tomllib.loads(declared).items() for table in listed}


@pytest.mark.parametrize("release", TESTED_RELEASES)
def test_apply_creates_updates_and_prunes_all_that_a_node_knows(cluster: Cluster, declared: str) -> None:
    resources = tables(declared)
    # Attaching a schema to a new topic is reported as a further change.
    assert apply(cluster, declared) >= {("create", kind, name) for kind, name in resources}

    updated = re.sub(r"= .* # updated: ", "= ", declared)
    changed = {resource for resource, table in tables(updated).items() if table != resources[resource]}
    assert {kind for kind, _ in changed} == {kind for kind, _ in resources}
    assert apply(cluster, updated) == {("update", kind, name) for kind, name in changed}

    deletions = {("delete", kind, name) for kind, name in resources if kind != "schema" and name != "orders"}
    assert apply(cluster, '[[topic]]\nname = "orders"\n', "--prune=*") == deletions


def state(cluster: Cluster) -> list[Any]:
    """The node's resources with their settings, as the release's own command lists them."""
    kinds = ["topic", "subscription"] if cluster.release == FIRST_RELEASE else ["topic", "subscription", "schema"]
    return [it for kind in kinds for it in cluster.released(kind, "ls") if not it["name"].startswith("_")]


@pytest.mark.parametrize(
    ("release", "unknown"),
    [
        pytest.param(release, declaration, id=f"{release.version}-{name}")
        for release in TESTED_RELEASES
        for version, declarations in NEW_DECLARATIONS.items()
        if version not in versions_up_to(release)
        for name, declaration in declarations.items()
    ],
)
def test_apply_refuses_what_a_node_does_not_know_and_changes_nothing(cluster: Cluster, unknown: str) -> None:
    cluster.start_one_node()
    # This also shows that the command doesn't simply refuse every file.
    assert apply(cluster, '[[topic]]\nname = "existing"\n') == {("create", "topic", "existing")}
    before = state(cluster)

    (cluster.directory / "resources.toml").write_text(unknown)
    refusal = cluster.run(cluster.current_program, *APPLY)
    assert refusal.returncode != 0, refusal.stdout
    assert "NOT_YET_SUPPORTED" in refusal.stderr and "upgrade" in refusal.stderr.lower(), refusal.stderr
    assert state(cluster) == before
