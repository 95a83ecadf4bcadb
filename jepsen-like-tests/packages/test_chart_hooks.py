"""The chart's hooks and lookups. Helm renders them against a mock of Kubernetes, and they need no image."""

import json
import os
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import kubernetes_validate
import pytest
import yaml
from containers import CONFIGS, eventually, run
from releases import render

CHART = CONFIGS / "helm/quorate"

# The kinds of the chart's default objects, by API version.
KINDS = {
    "v1": ["ConfigMap", "Secret", "Service", "ServiceAccount", "Pod"],
    "apps/v1": ["StatefulSet", "Deployment"],
    "autoscaling/v2": ["HorizontalPodAutoscaler"],
    "rbac.authorization.k8s.io/v1": ["Role", "RoleBinding"],
    "batch/v1": ["Job"],
    "policy/v1": ["PodDisruptionBudget"],
    "networking.k8s.io/v1": ["NetworkPolicy"],
}


@contextmanager
def serve(answer: Callable[[str], tuple[int, Any]]) -> Iterator[str]:
    """Serves the status, and the bytes or JSON, that `answer` returns for a path. Yields the server's address."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            status, body = answer(self.path)
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(body if isinstance(body, bytes) else json.dumps(body).encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def kubernetes_documents(running: int | None, secrets: list[Any]) -> dict[str, Any]:
    """The documents of a Kubernetes API by path, with a StatefulSet `bus` of `running` pods, and Secrets."""
    grouped = [it for it in KINDS if "/" in it]
    groups = [{"name": it.split("/")[0], "versions": [{"groupVersion": it, "version": it.split("/")[1]}]} for it in grouped]
    documents: dict[str, Any] = {
        "/version": {"major": "1", "minor": "31", "gitVersion": "v1.31.0"},
        "/api": {"kind": "APIVersions", "versions": ["v1"]},
        "/apis": {"kind": "APIGroupList", "groups": groups},
    }
    for version, kinds in KINDS.items():
        resources = [{"name": f"{it.lower()}s", "kind": it, "namespaced": True, "verbs": ["get"]} for it in kinds]
        path = f"/apis/{version}" if "/" in version else "/api/v1"
        documents[path] = {"kind": "APIResourceList", "groupVersion": version, "resources": resources}

    metadata = {
        "name": "bus",
        "labels": {"app.kubernetes.io/managed-by": "Helm"},
        "annotations": {"meta.helm.sh/release-name": "bus", "meta.helm.sh/release-namespace": "shop"},
    }
    for secret in secrets:
        name = secret["metadata"]["name"]
        documents[f"/api/v1/namespaces/shop/secrets/{name}"] = secret | {"metadata": metadata | {"name": name}}
    if running is not None:
        brokers = {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata, "spec": {"replicas": running}}
        documents["/apis/apps/v1/namespaces/shop/statefulsets/bus"] = brokers
    return documents


def render_upgrade(running: int | None, values: str, secrets: list[Any] | None = None) -> dict[tuple[str, str], Any]:
    """Without `secrets`, the release has the Secret that a default installation generates."""
    documents = kubernetes_documents(running, [render()["Secret", "bus-admin"]] if secrets is None else secrets)

    def answer(target: str) -> tuple[int, Any]:
        path = target.split("?")[0]
        return (200, documents[path]) if path in documents else (404, {})

    with serve(answer) as address:
        connection = ["--dry-run=server", f"--kubeconfig={os.devnull}", f"--kube-apiserver=http://{address}"]
        options = ["--namespace=shop", "--is-upgrade", "--disable-openapi-validation", "--kube-version=1.31.0"]
        text = run("helm", "template", "bus", CHART, *connection, *options, f"--set=image=quorate,{values}")
    return {(it["kind"], it["metadata"]["name"]): it for it in yaml.safe_load_all(text) if it}


def test_an_upgrade_keeps_the_generated_secrets() -> None:
    names = [("Secret", "bus-admin"), ("Secret", "bus-gateway")]
    installed, other = (render_upgrade(None, "gateway.enabled=true", secrets=[]) for _ in range(2))
    upgraded = render_upgrade(3, "gateway.enabled=true", secrets=[installed[name] for name in names])
    for name in names:
        assert upgraded[name] == installed[name] != other[name]


def test_insecure_never_takes_the_keys_from_a_secured_release() -> None:
    with pytest.raises(AssertionError, match="Also set secret=bus-admin"):
        render_upgrade(3, "insecure=true")
    assert ("ConfigMap", "bus-ca") in render_upgrade(3, "insecure=true,secret=bus-admin")


def test_an_open_release_upgrades_only_with_insecure() -> None:
    with pytest.raises(AssertionError, match="upgrade with --set insecure=true"):
        render_upgrade(3, "replicas=3", secrets=[])
    assert not [kind for kind, _ in render_upgrade(3, "insecure=true", secrets=[]) if kind in ["Secret", "Role"]]
    assert ("Secret", "bus-admin") not in render_upgrade(3, "secret=keys", secrets=[])


@pytest.mark.parametrize(
    "running, values",
    [(None, "replicas=3"), (3, "replicas=3"), (3, "replicas=5"), (5, "replicas=3,skipScaleDownCheck=true")],
)
def test_other_upgrades_have_no_check(running: int | None, values: str) -> None:
    assert ("Job", "bus-scale-down") not in render_upgrade(running, values)


# Reused values of an older chart have no `skipScaleDownCheck`.
@pytest.mark.parametrize("values", ["replicas=3", "replicas=3,skipScaleDownCheck=null"])
def test_lowering_replicas_checks_the_last_pods_first(values: str) -> None:
    job = render_upgrade(5, values)["Job", "bus-scale-down"]
    kubernetes_validate.validate(job, "1.33", strict=True)
    assert job["metadata"]["annotations"]["helm.sh/hook"] == "pre-upgrade"

    (container,) = job["spec"]["template"]["spec"]["containers"]
    env = {it["name"]: it["value"] for it in container["env"]}
    address = "bus-{}.bus-nodes.shop.svc.cluster.local:9090".format
    assert env["DEPARTING"].split() == [address(4), address(5)]
    assert env["REMAINING"] == address(1)


@pytest.fixture
def quorate(archive: SimpleNamespace, tmp_path: Path) -> Iterator[Callable[..., str]]:
    """Runs the program with a home directory of its own, and stops its development cluster at the end."""

    def call(*arguments: str) -> str:
        return run("env", "-i", f"HOME={tmp_path}", archive.program, *arguments)

    yield call
    call("dev", "stop")


def test_the_check_passes_only_after_a_drain(quorate: Callable[..., str], tmp_path: Path) -> None:
    started = json.loads(quorate("dev", "--nodes=5", f"--data={tmp_path}/data", "--detach", "-o", "json"))
    first, _, _, fourth, fifth = (it["metrics"] for it in started["nodes"])
    quorate("topic", "create", "orders", "--partitions=5")
    quorate("cluster", "health", "--wait")
    (container,) = render_upgrade(5, "replicas=3")["Job", "bus-scale-down"]["spec"]["template"]["spec"]["containers"]

    def check(wait_seconds: int = 0) -> subprocess.CompletedProcess[str]:
        env = {"DEPARTING": f"{fourth} {fifth}", "REMAINING": first, "WAIT_SECONDS": str(wait_seconds)}
        command = [it.replace("$$", "$") for it in container["command"]]
        return subprocess.run(command, env=os.environ | env, capture_output=True, text=True, check=False)

    def is_refused(reason: str) -> None:
        done = check()
        assert done.returncode == 1
        assert reason in done.stderr
        assert "quorate node drain ID" in done.stderr

    def passes() -> None:
        done = check(wait_seconds=30)
        assert done.returncode == 0, done.stderr

    is_refused(f"{fourth}, which still holds replicas")
    quorate("node", "drain", "4")
    is_refused(f"{fifth}, which still holds replicas")

    # A failed node can't say that it has replicas.
    quorate("dev", "kill", "5")
    eventually(lambda: is_refused(f"may still hold replicas: {fifth}"))

    # Now the fourth node answers that it is empty, and the fifth is gone for good.
    quorate("node", "drain", "5")
    quorate("node", "remove", "5")
    eventually(passes)


def test_the_check_refuses_a_broker_that_returns_with_its_replicas_during_the_wait() -> None:
    has_returned = threading.Event()

    def answer(path: str) -> tuple[int, Any]:
        if path.startswith("/readyz/replicas"):
            has_returned.set()
        return (200 if has_returned.is_set() else 503), b'quorate_raft_replicas{role="follower"} 2\n'

    with serve(answer) as address:
        env = os.environ | {"DEPARTING": address, "REMAINING": address, "WAIT_SECONDS": "1"}
        command = ["sh", str(CHART / "files/scale-down.sh")]
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)

    assert done.returncode == 1
    assert f"{address}, which still holds replicas: 2" in done.stderr


def test_the_check_refuses_a_ready_broker_whose_metrics_it_may_not_read() -> None:
    with serve(lambda path: (403 if path == "/metrics" else 200, "")) as address:
        env = os.environ | {"DEPARTING": address, "REMAINING": address, "WAIT_SECONDS": "1"}
        command = ["sh", str(CHART / "files/scale-down.sh")]
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)

    assert done.returncode == 1
    assert "doesn't show its metrics" in done.stderr


SERVICES = ["bus.shop", "bus-nodes.shop", "kubernetes.default"]


def run_stop_hook(directory: Path, address: str, services: list[str], timeout: str = "610") -> str:
    """Runs the hook against a broker at `address`, with a DNS that knows only `services`. Returns its output."""
    (container,) = render()["StatefulSet", "bus"]["spec"]["template"]["spec"]["containers"]
    assert container["livenessProbe"]["terminationGracePeriodSeconds"] == 30
    command = container["lifecycle"]["preStop"]["exec"]["command"]
    command[command.index("610")] = timeout

    (directory / "names").write_text("".join(f"{name}.svc.cluster.local.\n" for name in services))
    (directory / "getent").write_text(f'#!/bin/sh\ngrep -Fx "$2" {directory}/names\n')
    (directory / "getent").chmod(0o755)
    path = f"PATH={directory}:{os.environ['PATH']}"
    return run("timeout", "60", "env", path, *(word.replace("127.0.0.1:9090", address) for word in command))


@pytest.mark.parametrize("services", [SERVICES, SERVICES[1:], []], ids=["installed", "one-service-lost", "no-dns"])
def test_a_pod_waits_for_its_turn_before_it_stops(tmp_path: Path, services: list[str]) -> None:
    def answer(path: str) -> tuple[int, bytes]:
        # A slow answer gives the hook the time to give up wrongly.
        time.sleep(0.5)
        return 200, path.encode()

    with serve(answer) as address:
        assert run_stop_hook(tmp_path, address, services) == "/readyz/replicas?wait=10m&reserve=5m"


@pytest.mark.parametrize("services, timeout", [(SERVICES, "1"), (SERVICES[2:], "610")], ids=["frozen", "uninstalled"])
def test_a_pod_stops_without_its_turn(tmp_path: Path, services: list[str], timeout: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert run_stop_hook(tmp_path, f"127.0.0.1:{silent.getsockname()[1]}", services, timeout) == ""


def test_every_alert_names_its_release() -> None:
    objects = render("monitoring.enabled=true,backup.location=s3://b")
    (endpoint,) = objects["ServiceMonitor", "bus"]["spec"]["endpoints"]
    assert endpoint["relabelings"] == [{"action": "replace", "targetLabel": "quorate_cluster", "replacement": "shop/bus"}]
    groups = objects["PrometheusRule", "bus"]["spec"]["groups"]
    named = {(rule["labels"]["namespace"], rule["labels"]["service"]) for group in groups for rule in group["rules"]}
    assert named == {("shop", "bus-nodes")}
