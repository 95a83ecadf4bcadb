"""The promises of docs/clients/grpc.md that the page's own run doesn't show."""

import os
import re
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

import grpc
import pytest
from waiting import TIMEOUT

from quorate import v1
from quorate.testing import DevCluster

REPOSITORY = Path(__file__).parents[3]
PAGE = (REPOSITORY / "docs/clients/grpc.md").read_text()

# Compares its hash with the broker's, has one message of a batch refused, and fails one handler once.
NODE_PROGRAM = """
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { setTimeout as pause } from "node:timers/promises";
import { Cluster } from "./cluster.mjs";
import { partitionOf, publish } from "./publish.mjs";
import { subscribe } from "./subscribe.mjs";

const { QUORATE_SERVER, QUORATE_CA_FILE, QUORATE_KEY_FILE } = process.env;
const access = { ca: readFileSync(QUORATE_CA_FILE), key: readFileSync(QUORATE_KEY_FILE, "utf8").trim() };
const cluster = new Cluster([QUORATE_SERVER], access);
while (!cluster.leaderOf("parcels", 2)) await pause(10);
assert.equal(cluster.leaderOf("parcels", 2), QUORATE_SERVER);

const keys = Array.from({ length: 20 }, (_, index) => `zoë-${index}`);
for (const field of ["orderingKey", "deduplicationId"]) {
  const request = { topic: "parcels", messages: keys.map((key) => ({ [field]: key })) };
  const { results } = await cluster.call("PublisherService", "publish", request);
  assert.deepEqual(results.map((it) => it.published.partition), keys.map((key) => partitionOf(key, 3)));
}

await assert.rejects(publish(cluster, "parcels", [{}, { priority: 10 }]), { reason: "INVALID_ARGUMENT" });

let calls = 0;
await subscribe(cluster, "couriers", () => {
  if (++calls === 1) throw new Error("ü".repeat(600));
  // The 41 messages, and the failed one again.
  if (calls === 42) setImmediate(() => cluster.close());
});
"""


def test_the_node_client_places_keys_checks_results_and_nacks_in_a_closed_cluster(tmp_path: Path) -> None:
    if not (shutil.which("node") and "NODE_MODULES" in os.environ):
        assert "QUORATE_REQUIRE_TOOLS" not in os.environ, "check.sh found no node or no npm"
        pytest.skip("needs node, and the packages that check.sh installs")
    for name, code in re.findall(r"<!-- test: file (\S+) -->\n```js\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE):
        (tmp_path / name).write_text(code)
    (tmp_path / "program.mjs").write_text(NODE_PROGRAM)
    (tmp_path / "proto").symlink_to(REPOSITORY / "proto")
    (tmp_path / "node_modules").symlink_to(os.environ["NODE_MODULES"])

    with DevCluster(secure=True) as cluster, cluster.client() as client:
        client.topics.create("parcels", partitions=3)
        # Only a nack can bring the failed message back within the test's time.
        client.subscriptions.create("couriers", "parcels", retry=0, ack_deadline=3_600)
        subprocess.run(["node", "program.mjs"], cwd=tmp_path, env=os.environ | cluster.env, timeout=TIMEOUT, check=True)


def test_a_channel_with_several_nodes_leaves_one_that_hangs() -> None:
    code = PAGE.split("## Several nodes in one channel")[1].split("```python\n")[1].split("```")[0]
    with DevCluster(3) as cluster:
        scope: dict[str, Any] = {"grpc": grpc}
        exec(re.sub(r"ipv4:[0-9.:,]+", "ipv4:" + ",".join(cluster.servers), code), scope)  # noqa: S102
        with scope["channel"] as channel:
            frozen = answering_node(channel, TIMEOUT)
            assert frozen is not None
            cluster.cli("dev", "pause", str(frozen))

            deadline = time.monotonic() + TIMEOUT
            while (node := answering_node(channel, 3)) is None:
                assert time.monotonic() < deadline, f"the channel stays with node {frozen}"
            assert node != frozen


def answering_node(channel: grpc.Channel, timeout: float) -> int | None:
    """Returns the node to which the channel is connected, or `None` if it doesn't answer."""
    watch: Any = channel.unary_stream("/quorate.v1.ClusterService/WatchCluster")
    try:
        first = next(watch(b"", timeout=timeout, wait_for_ready=True))
    except grpc.RpcError:
        return None
    return v1.WatchClusterResponse.FromString(first).cluster.node_id
