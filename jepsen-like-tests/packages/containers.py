"""Runs the image without a container engine: as its user, on a read-only root, each host in a network namespace."""

import copy
import json
import os
import shlex
import shutil
import signal
import subprocess
import time
import uuid
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CONFIGS = ROOT / "cluster-configs"


def require(program):
    """Skips the test without this program. In CI it fails instead."""
    if not shutil.which(program):
        (pytest.fail if "QUORATE_REQUIRE_TOOLS" in os.environ else pytest.skip)(f"{program} isn't installed")


def run(*command):
    require(command[0])
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def eventually(attempt):
    deadline = time.monotonic() + 90
    while True:
        try:
            return attempt()
        except AssertionError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)


class Network:
    def __init__(self, image, folder):
        self.image, self.folder, self.switch, self.hosts = image, folder, f"package-{uuid.uuid4().hex[:8]}", {}
        (folder / "hosts").write_text("127.0.0.1 localhost\n")
        run("ip", "netns", "add", self.switch)
        run("ip", "-n", self.switch, "link", "add", "name", "switch", "up", "type", "bridge")

    def host(self, name):
        if name not in self.hosts:
            self.hosts[name] = Host(self, name, len(self.hosts) + 1)
        return self.hosts[name]

    def wait_for_prometheus(self, config, targets):
        """Starts Prometheus on a host of its own, and waits until it has scraped this number of nodes."""
        require("prometheus")
        host = self.host("prometheus")
        host.start_outside("prometheus", f"--config.file={config}", f"--storage.tsdb.path={host.data}")

        def has_scraped():
            answer = host.run_outside("promtool", "query", "instant", "http://127.0.0.1:9090", "count(quorate_build_info)")
            assert f"=> {targets} @" in answer, host.run("curl", "127.0.0.1:9090/api/v1/targets")

        eventually(has_scraped)

    def close(self):
        for host in self.hosts.values():
            host.kill()
            run("ip", "netns", "delete", host.namespace)
        run("ip", "netns", "delete", self.switch)


class Host:
    def __init__(self, network, name, number):
        self.image, self.namespace, self.process = network.image, f"{network.switch}-{number}", None
        self.env = dict(it.split("=", 1) for it in self.image.config["Env"])
        self.data = network.folder / name
        self.address = f"192.0.2.{number}"
        self.sidecars = []
        self.mounts = {"/data": self.data, "/etc/hosts": network.folder / "hosts", "/dev": Path("/dev"), "/proc": Path("/proc")}
        self.replace_volume()
        run("ip", "netns", "add", self.namespace)
        run("ip", "-n", network.switch, *f"link add port{number} up master switch type veth peer eth0 netns {self.namespace}".split())
        for setting in [f"address add {self.address}/24 dev eth0", "link set eth0 up", "link set lo up"]:
            run("ip", "-n", self.namespace, *setting.split())
        self.add_names(name)

    def add_names(self, *names):
        with self.mounts["/etc/hosts"].open("a") as hosts:
            print(self.address, *names, file=hosts)

    def sidecar(self):
        """Another container with this one's network and data, which ends with it."""
        other = copy.copy(self)
        other.env = dict(it.split("=", 1) for it in self.image.config["Env"])
        other.mounts = {path: self.mounts[path] for path in ["/data", "/etc/hosts", "/dev", "/proc"]}
        other.process = None
        other.sidecars = []
        self.sidecars.append(other)
        return other

    def replace_volume(self):
        shutil.rmtree(self.data, ignore_errors=True)
        run("cp", "-a", self.image.root / "data", self.data)

    def inside(self, command):
        root = self.image.root
        steps = [["mount", "--bind", "-o", "ro", root, root]]
        for path, source in self.mounts.items():
            target = root / path[1:]
            (target.mkdir if source.is_dir() else target.touch)(exist_ok=True)
            steps += [["mount", "--bind", source, target], ["mount", "-o", "remount,bind,rw", target]]
        # The small reserve lets the tests run on a nearly full disk.
        variables = map("=".join, (self.env | {"QUORATE_STORAGE_MAX_RESERVE_BYTES": "256MiB"}).items())
        steps.append(["exec", "chroot", "--userspec", self.image.config["User"], root, "env", "-i", *variables, *command])
        # `ip netns exec` gives the command a mount namespace of its own.
        return ["ip", "netns", "exec", self.namespace, "sh", "-ec", "\n".join(shlex.join(map(str, it)) for it in steps)]

    def outside(self, command):
        """The command for a program of this machine, which gets only the host's network and its names."""
        script = 'mount --bind "$0" /etc/hosts && exec "$@"'
        clean = ["env", "-i", f"PATH={os.environ['PATH']}"]
        return ["ip", "netns", "exec", self.namespace, "sh", "-c", script, self.mounts["/etc/hosts"], *clean, *command]

    def run_outside(self, *command):
        require(command[0])
        return run(*self.outside(command))

    def start_outside(self, *command):
        self.process = subprocess.Popen(self.outside(command), process_group=0)

    def run(self, *command):
        return run(*self.inside(command))

    def quorate(self, *arguments):
        return [json.loads(line) for line in self.run("quorate", *arguments, "-o", "json").splitlines()]

    def start(self, *command):
        self.process = subprocess.Popen(self.inside(command), process_group=0)

    def wait_until_healthy(self):
        def check():
            if self.process.poll() is not None:
                pytest.fail(f"{self.data.name} ended with {self.process.returncode}")
            self.run(*self.image.config["Healthcheck"]["Test"][1:])

        eventually(check)

    def kill(self):
        while self.sidecars:
            self.sidecars.pop().kill()
        if self.process and self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
