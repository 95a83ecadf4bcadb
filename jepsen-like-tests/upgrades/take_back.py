#!/usr/bin/env python3
"""Upgrades three nodes under load with the feature level held, goes back, upgrades again and finishes.

The load comes from the commands and SDKs of the last release. `cargo xtask upgrade --take-back` runs this script.
"""

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from backlogs import Backlogs
from load import Load
from nodes import PATIENCE_SECONDS, Cluster, Failure, require
from sdk_clients import SdkClients

TUTORIAL = Path(__file__).resolve().parents[2] / "docs/getting-started/tutorial.md"
HOLD = "cluster.hold_upgrade=true"
FINISH = "quorate cluster finish-upgrade"
# This seek needs a command of the newest feature level, because it must keep an older message.
NEW_FEATURE = "subscription seek rewound --to 2999-01-01T00:00:00Z"


class Run:
    def __init__(self, directory: Path, old: Path, new: Path, release: str) -> None:
        self.old, self.new = old, new
        self.cluster = Cluster(directory, 3)
        self.load = Load(self.cluster, old)
        self.backlogs = Backlogs(self.cluster, old, new)
        self.sdks = SdkClients(directory / "sdks", release, self.cluster.env)
        self.began = time.monotonic()

    def report(self, text: str) -> None:
        print(f"{time.monotonic() - self.began:4.0f} s  {text}", flush=True)

    def all_steps(self) -> None:
        self.sdks.install()
        self.report("the old SDKs are installed")
        for node in self.cluster.nodes.values():
            node.start(self.old)
        self.cluster.wait_until_healthy(self.old)
        for line in ["topic create rewound", "subscription create rewound --topic rewound", "pub rewound owed"]:
            self.cluster.run(self.old, line)
        self.load.start()
        self.sdks.start("throughout")
        self.settle("the old version runs")
        self.refuse_exposed_node()
        self.backlogs.create()
        self.backlogs.alternate(HOLD)
        self.report("leaders of both versions agree on the unhandled jobs")
        level = self.upgrade()
        self.cluster.roll(self.old)
        self.settle("all nodes are back at the old version")
        require(self.upgrade() == level, "the level has changed")
        self.finish(level)
        self.backlogs.check()
        self.load.stop()
        self.report(f"nothing is lost of {self.load.check(self.new)}")
        self.report(f"the old SDKs have lost nothing: {self.sdks.stop()}")
        self.sdks.start("afterwards")
        self.sdks.wait_for_progress()
        self.report(f"the old SDKs also start at the new version: {self.sdks.stop()}")
        self.refuse_old_version()
        self.follow_tutorial()
        self.load.check(self.old)
        self.cluster.run(self.new, "cluster verify")
        self.report("passed")

    def settle(self, state: str) -> None:
        self.load.wait_for_cleanup()
        self.sdks.wait_for_progress()
        self.cluster.run(self.new, "cluster verify")
        self.report(f"{state}; the SDKs and the cleanup proceed, and the replicas are equal")

    def refuse_exposed_node(self) -> None:
        node = self.cluster.nodes[1]
        node.stop()
        earlier = node.log.stat().st_size
        # A node takes this spelling of 127.0.0.1 for a host name, which other machines may reach.
        code = node.start(self.new, "listen.metrics=127.1:0").wait(PATIENCE_SECONDS)
        said = node.log.read_bytes()[earlier:].decode()
        require(code == 1 and "cluster.insecure" in said, f"an exposed node ended with {code}: {said}")
        node.start(self.old)
        self.cluster.wait_until_healthy(self.old)
        self.report("the new version refuses to expose the open cluster, and the old one starts again")

    def upgrade(self) -> int:
        """Returns the level that is held."""
        self.cluster.roll(self.new, HOLD)
        (health,) = self.cluster.objects(self.new, "cluster health --wait")
        require(health["upgrade_held"], f"the upgrade isn't held: {health}")
        text = self.cluster.run(self.new, "cluster health")
        require(FINISH in text, f"`cluster health` doesn't say how to finish: {text}")
        refused = self.cluster.attempt(self.new, NEW_FEATURE)
        is_explained = "WOULD_DROP_MESSAGES" in refused.stderr and FINISH in " ".join(refused.stderr.split())
        require(refused.returncode != 0 and is_explained, f"a new feature doesn't say what enables it: {refused}")
        self.settle(f"the upgrade is held at level {health['feature_level']}")
        return int(health["feature_level"])

    def finish(self, held_level: int) -> None:
        self.cluster.run(self.new, "cluster finish-upgrade")
        (health,) = self.cluster.objects(self.new, "cluster health --wait")
        require(health["feature_level"] > held_level and not health["upgrade_held"], f"not finished: {health}")
        self.cluster.run(self.new, NEW_FEATURE)
        (rewound,) = self.cluster.objects(self.new, "subscription get rewound")
        require(rewound["backlog_messages"] == 1, f"the seek has dropped an owed message: {rewound}")
        self.settle(f"the upgrade is finished at level {health['feature_level']}, without a restart")

    def refuse_old_version(self) -> None:
        node = self.cluster.nodes[1]
        node.stop()
        earlier = node.log.stat().st_size
        code = node.start(self.old).wait(PATIENCE_SECONDS)
        said = node.log.read_bytes()[earlier:].decode()
        # It may fail at the saved cluster map before it asks the other nodes.
        is_refused = "NODE_OUTDATED" in said or "cluster map has format version" in said
        require(code != 0 and is_refused, f"the old version ended with {code}: {said}")
        node.start(self.new, HOLD)
        self.cluster.wait_until_healthy(self.new)
        self.report("the old version refuses to start")

    def follow_tutorial(self) -> None:
        """Runs its commands, and requires the printed lines without numbers or `…`, in order."""
        page = TUTORIAL.read_text().replace("\\\n", "")
        commands, printed = ("".join(re.findall(f"```{kind}\n(.*?)```", page, re.DOTALL)) for kind in ["sh", "text"])
        output = rest = "".join(self.tutorial_command(it.removeprefix("quorate ")) for it in commands.splitlines())
        for line in re.sub(r"(?m)^\d+@\d+", "", printed).splitlines():
            if not re.search(r"[\d…]", line):
                require(line in rest, f"the tutorial's commands didn't print {line!r}:\n{output}")
                rest = rest.partition(line)[2]
        self.report("the tutorial works as printed")

    def tutorial_command(self, line: str) -> str:
        """`quorate dev` doesn't know these nodes, so its commands are imitated."""
        match line.split():
            case ["dev", "--detach" | "stop"]:
                pass
            case ["dev", "kill", "leader", "--topic", topic]:
                self.cluster.nodes[self.load.partition(topic)["leader_node_id"]].kill()
            case ["dev", "restart", "all", *_]:
                for node in self.cluster.nodes.values():
                    node.stop()
                for node in self.cluster.nodes.values():
                    node.start(self.new, HOLD)
                self.cluster.wait_until_healthy(self.new)
            case _:
                return self.cluster.run(self.new, line)
        return ""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("old", type=Path, help="the quorate binary of the last release")
    parser.add_argument("new", type=Path, help="a quorate binary of the next feature level")
    parser.add_argument("release", help="the commit of the last release, from which its SDKs are taken")
    arguments = parser.parse_args()
    for binary in [arguments.old, arguments.new]:
        if not shutil.which(binary.resolve()):
            parser.error(f"{binary} is not a program")
    directory = Path(tempfile.mkdtemp(prefix="quorate-take-back-"))
    run = Run(directory, arguments.old.resolve(), arguments.new.resolve(), arguments.release)
    try:
        run.all_steps()
    except (Failure, subprocess.SubprocessError) as failure:
        print(f"failed: {failure}\nThe nodes' logs and data are in {directory}.", file=sys.stderr)
        return 1
    finally:
        run.load.stopping.set()
        run.sdks.kill()
        run.cluster.kill()
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
