"""The Helm chart: its objects against Kubernetes' schemas, and its pods as processes of the image."""

import json
import re
import secrets
import shlex
import shutil
import sys

import kubernetes_validate
import pytest
import yaml
from containers import CONFIGS, ROOT, Host, eventually, run
from releases import Release, render, without_generated_key
from test_chart_hooks import render_upgrade


@pytest.mark.parametrize("values", ["replicas=1,founders=1", "replicas=3", "replicas=7,founders=5,backup.secret=s3,secret=keys,encryptionSecret=disks,backup.encryptionSecret=backups,storage.className=fast,oneBrokerPerMachine=false"])
def test_objects_follow_the_schemas(values):
    objects = render(values, "gateway.enabled=true,monitoring.enabled=true,backup.location=s3://b,declared=#", "kafka.address=kafka-{n}.example:9092")
    del objects["PrometheusRule", "bus"]
    assert objects["Service", "bus-nodes"]["metadata"]["labels"][objects.pop(("ServiceMonitor", "bus"))["spec"]["jobLabel"]] == "quorate"
    assert json.loads(objects["ConfigMap", "bus-dashboard"]["data"]["quorate.json"])["panels"]
    for it in [*objects.values(), render(values, "backup.restoreFrom=s3://b")["Job", "bus-restore"]]:
        kubernetes_validate.validate(it, "1.33", strict=True)


@pytest.mark.parametrize("value", ["replicas=2", "founders=2", "founders=1", "replica=5", "memoryMiB=100", "holdUpgrade=yes", "image=", "backup.alertAfter=soon", "kafka.address=kafka.example:9092", "kafka.address=kafka:9999{n}"])
def test_a_wrong_value_is_named(value):
    with pytest.raises(AssertionError, match=value.split("=")[0].split(".")[-1]):
        render(value)


def test_a_missing_pod_raises_an_alert_and_another_release_does_not(tmp_path):
    (tmp_path / "rules.yml").write_text(yaml.dump(render("monitoring.enabled=true")["PrometheusRule", "bus"]["spec"]))
    pods = [("bus", 1, "1x20"), ("bus", 2, "1x20"), ("bus", 3, "1x10 stale"), ("other", 1, "0x20")]
    series = [{"series": f'up{{job="quorate",namespace="shop",service="{name}-nodes",pod="{pod}"}}', "values": up} for name, pod, up in pods]
    firing = {"10m": [], "15m": [{"labels": '{alertname="QuoratePodMissing"}', "value": 1}]}
    cases = [{"expr": 'sum by (alertname) (ALERTS{alertstate="firing"})', "eval_time": at, "exp_samples": it} for at, it in firing.items()]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": cases}
    (tmp_path / "test.yml").write_text(yaml.dump({"rule_files": ["rules.yml"], "tests": [test]}))
    run("promtool", "test", "rules", tmp_path / "test.yml")


def test_a_cluster_that_was_never_backed_up_raises_an_alert(tmp_path):
    rules = render("monitoring.enabled=true,backup.location=s3://b,backup.alertAfter=10m")["PrometheusRule", "bus"]["spec"]
    (tmp_path / "rules.yml").write_text(yaml.dump(rules))
    series = [{"series": 'quorate_backup_age_seconds{namespace="shop",service="bus-nodes"}', "values": "0x15 60x5"}]
    firing = {"5m": [], "12m": [{"labels": "{}", "value": 1}], "18m": []}
    expr = 'sum(ALERTS{alertname="QuorateBackupMissing",alertstate="firing"})'
    cases = [{"expr": expr, "eval_time": at, "exp_samples": it} for at, it in firing.items()]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": cases}
    (tmp_path / "test.yml").write_text(yaml.dump({"rule_files": ["rules.yml"], "tests": [test]}))
    run("promtool", "test", "rules", tmp_path / "test.yml")


def test_scaling_restarts_no_broker():
    before, after = (it["StatefulSet", "bus"]["spec"]["template"] for it in [render(), render("replicas=5")])
    assert before == after


@pytest.mark.parametrize("hold", ["true", "false", "null"])
def test_hold_upgrade_reaches_the_broker(tmp_path, hold):
    objects, program = render(f"holdUpgrade={hold}"), tmp_path / "quorate"
    program.write_text('#!/bin/sh\necho "$@"\n')
    program.chmod(0o755)
    (container,) = objects["StatefulSet", "bus"]["spec"]["template"]["spec"]["containers"]
    variables = [f"{it['name']}={it.get('value', 'bus-1')}" for it in container["env"]]
    started = run("env", "-i", f"PATH={tmp_path}:/usr/bin:/bin", *variables, "sh", "-c", objects["ConfigMap", "bus"]["data"]["start.sh"])
    assert ("--set cluster.hold_upgrade=true" in started) == (hold == "true")


def test_the_hold_has_one_source():
    with pytest.raises(AssertionError, match="remove cluster.hold_upgrade from settings"):
        render("holdUpgrade=true", r"settings.cluster\.hold_upgrade=false")


def test_a_broker_takes_the_hold(network):
    (broker,) = Release(network, "replicas=1,founders=1,holdUpgrade=true,insecure=true").start_brokers(1)
    settings = json.loads(broker.run("curl", "--fail", "127.0.0.1:50051/v1/nodes/1:metrics"))["settings"]
    assert settings["cluster.hold_upgrade"] == "true"
    assert not broker.quorate("cluster", "health", "--wait")[0]["upgrade_held"], "a new cluster has no level to hold"


def test_each_broker_has_a_service_for_kafka_clients(network):
    release = Release(network, "replicas=1,founders=1,insecure=true,kafka.address=kafka.example:3100{n},kafka.serviceType=NodePort")
    service = release.objects["Service", "bus-kafka-1"]["spec"]
    assert service["selector"] == {"statefulset.kubernetes.io/pod-name": "bus-1"}
    assert [service["ports"][0][it] for it in ["nodePort", "targetPort"]] == [31001, 9092]
    (broker,) = release.start_brokers(1)
    # A Metadata request of version 0.
    request = r"\0\0\0\016\0\003\0\0\0\0\0\001\0\0\0\0\0\0"
    answer = broker.run("bash", "-c", f"exec 3<>/dev/tcp/127.0.0.1/9092; printf '{request}' >&3; head -c 35 <&3 | od -An -tx1")
    assert bytes.fromhex(answer).endswith(b"kafka.example" + (31001).to_bytes(4, "big"))


def test_a_single_broker_can_be_stopped(network):
    release = Release(network, "replicas=1,founders=1")
    (broker,) = release.start_brokers(1)
    release.helm_test()
    release.probe(broker)


@pytest.mark.parametrize("is_open", [True, False], ids=["open", "secured"])
def test_the_apply_job_waits_for_the_brokers_and_creates_the_declared_resources(network, is_open):
    release = Release(network, f"replicas=1,founders=1,insecure={str(is_open).lower()}", "declared=[[topic]]\nname='books'")
    pod = release.objects["Job", "bus-apply"]["spec"]["template"]
    if is_open:
        job = release.start("apply", pod)
    (broker,) = release.start_brokers(1)
    if not is_open:
        job = release.start("apply", pod)
    assert job.process.wait() == 0
    assert "books" in [it["name"] for it in broker.quorate("topic", "ls")]


def has_the_turn_to_stop(node: int, asked: Host) -> None:
    answer = asked.run("curl", "--silent", "127.0.0.1:9090/readyz/replicas?reserve=1")
    assert answer == f"node {node} has the turn to stop\n"


@pytest.mark.parametrize("is_open", [True, False], ids=["open", "secured"])
def test_pods_form_a_cluster_replace_a_lost_volume_and_grow(network, is_open):
    release = Release(network, f"insecure={str(is_open).lower()},gateway.enabled=true")
    first, second, _ = release.start_brokers(1, 2, 3)
    release.helm_test()
    release.probe(first)
    eventually(lambda: has_the_turn_to_stop(1, asked=second))

    first.quorate("topic", "create", "books", "--partitions=4")
    release.start("bus-gateway", release.objects["Deployment", "bus-gateway"]["spec"]["template"])
    eventually(lambda: first.run("curl", "bus-gateway:8080"))
    send = ["curl", "--fail", "bus-gateway:8080/v1/topics/books:send", "-d", "hello"]
    if not is_open:
        key = ["--oauth2-bearer", first.run("cat", "/secret/admin.key")]
        with pytest.raises(AssertionError, match="403"):
            first.run(*send, *key)
        first.mounts["/gateway"] = release.secret("bus-gateway")
        send += ["--proto-default", "https", "--cacert", "/gateway/ca.crt"]
        with pytest.raises(AssertionError, match="401"):
            first.run(*send)
        send += key
    first.run(*send)

    def has_nodes(*numbers):
        assert tuple(it["node_id"] for it in first.quorate("node", "ls")) == numbers

    def has_replicas(broker):
        """Runs the check before scaling down, which reads the broker's metrics."""
        job = render_upgrade(4, f"replicas=3,insecure={str(is_open).lower()},secret=bus-admin")["Job", "bus-scale-down"]
        pod = job["spec"]["template"]
        check = release.start("scale-down", pod)
        check.kill()
        # `eventually` doesn't retry the failure of `pytest.raises`, and a new node has no replicas at first.
        refusal = ""
        try:
            check.run(*(word.replace("$$", "$") for word in pod["spec"]["containers"][0]["command"]))
        except AssertionError as error:
            refusal = str(error)
        assert f"{broker.data.name}:9090, which still holds replicas" in refusal

    second.kill()
    second.replace_volume()
    release.start_brokers(2)
    eventually(lambda: has_nodes(1, 3, 4))
    release.upgrade("replicas=4")
    (fourth,) = release.start_brokers(4)
    first.quorate("cluster", "health", "--wait")
    eventually(lambda: has_replicas(fourth))
    fourth.kill()
    fourth.replace_volume()
    release.start_brokers(4)
    eventually(lambda: has_nodes(1, 3, 4, 6))
    first.quorate("cluster", "health", "--wait")
    first.kill()
    assert eventually(lambda: second.run("quorate", "read", "books", "--exit", "-o", "raw")) == "hello\n"


@pytest.mark.parametrize("secret", ["", "keys"], ids=["plain", "encrypted"])
def test_the_backup_job_writes_to_s3_and_an_empty_cluster_is_restored_from_there(network, secret):
    release, store = Release(network, "replicas=1,founders=1,backup.location=s3://backups/eu,backup.keep=0s"), network.host("s3")
    release.upgrade(f"encryptionSecret={secret},backup.encryptionSecret={secret}")
    (release.secret("keys") / "master.key").write_text(secrets.token_hex(32))
    store.start_outside(sys.executable, "-m", "moto.server", "-H", "0.0.0.0")
    (broker,), job = release.start_brokers(1), network.host("backup")
    job.env |= {"AWS_ENDPOINT_URL": "http://s3:5000", "AWS_ALLOW_HTTP": "true", "AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test"}
    eventually(lambda: job.run("curl", "--fail", "-X", "PUT", "s3:5000/backups"))
    broker.quorate("topic", "create", "books")
    for text in ["one", "two"]:
        broker.quorate("pub", "books", text)
        assert release.start("backup", release.objects["CronJob", "bus-backup"]["spec"]["jobTemplate"]["spec"]["template"]).process.wait() == 0
    key = ["--master-key-file=/encryption/master.key"] if secret else []
    (verified,) = job.quorate("backup", "verify", "s3://backups/eu", *key)
    assert (verified["runs"], verified["files"], verified["damaged"]) == (1, 5 if secret else 3, {})
    assert [it["encrypted"] for it in broker.quorate("node", "keys")] == [bool(secret)]
    published = broker.quorate("read", "books", "--exit")

    broker.kill()
    broker.replace_volume()
    (release.config_map("bus-ca") / "ca.pem").unlink()
    release.start_brokers(1)
    release.upgrade("backup.location=,backup.restoreFrom=s3://backups/eu")
    assert release.start("backup", release.objects["Job", "bus-restore"]["spec"]["template"]).process.wait() == 0
    assert broker.quorate("read", "books", "--exit") == published and len(published) == 2


@pytest.mark.parametrize("has_own_secret", [False, True], ids=["generated", "own-secret"])
def test_the_commands_of_the_kubernetes_page(network, has_own_secret):
    page = (ROOT / "docs/operating/kubernetes.md").read_text()
    blocks = re.findall("test_the_commands_of_the_kubernetes_page runs it -->\n```sh\n(.*?)```", page, re.DOTALL)
    install, connect, create_secret = (it.splitlines() for it in blocks)
    release = Release(network)
    for line in [*create_secret, *install] if has_own_secret else [*install, *connect]:
        match shlex.split(line, comments=True):
            case ["helm", "install", "bus", "cluster-configs/helm/quorate", "--set", value, "--wait"]:
                release.upgrade(value)
                first, *_ = release.start_brokers(1, 2, 3)
            case ["helm", "test", "bus"]:
                release.helm_test()
            case ["kubectl", "exec", "bus-1", "--", *command, ">", file]:
                (network.folder / file).write_text(first.run(*command))
                assert (network.folder / file).read_text().startswith("qk_")
            case ["kubectl", "exec", "bus-1", "--", *command]:
                assert "bus-3" in first.run(*command)
            case ["kubectl", "create", "secret", "generic", name, "--from-file", file]:
                (release.secret(name) / file).write_text((network.folder / file).read_text())
                if has_own_secret:
                    release.upgrade(f"secret={name}")
            case [program, *_]:
                assert program not in ["helm", "kubectl"], f"no stand-in for {line}"
                run("env", f"--chdir={network.folder}", "sh", "-ec", line)


@pytest.mark.parametrize("values, store", [("blobs.store=s3://b/eu,blobs.secret=s3", "s3://b/eu"), ("blobs.claim=shared", "/blobs")])
def test_brokers_get_the_blob_store(values, store):
    brokers = render(values)["StatefulSet", "bus"]
    kubernetes_validate.validate(brokers, "1.33", strict=True)
    (container,) = brokers["spec"]["template"]["spec"]["containers"]
    assert {"name": "QUORATE_BLOBS_STORE", "value": store} in container["env"]
    assert {"secretRef": {"name": "s3"}} in container.get("envFrom", []) or {"name": "blobs", "mountPath": store} in container["volumeMounts"]


@pytest.mark.parametrize("values, store", [("tier.store=gs://b/eu", "gs://b/eu"), ("tier.claim=shared", "/tier")])
def test_brokers_get_the_tier_and_its_key(values, store):
    brokers = render(values, "blobs.secret=s3,tier.secret=gs,encryptionSecret=disks,tier.encryptionSecret=history")["StatefulSet", "bus"]
    kubernetes_validate.validate(brokers, "1.33", strict=True)
    pod = brokers["spec"]["template"]["spec"]
    (container,), volumes = pod["containers"], {it["name"]: it for it in pod["volumes"]}
    env = {it["name"]: it.get("value") for it in container["env"]}
    mounts = {it["mountPath"]: volumes.get(it["name"]) for it in container["volumeMounts"]}
    assert env["QUORATE_TIER_STORE"] == store
    assert "://" in store or mounts[store]["persistentVolumeClaim"] == {"claimName": "shared"}
    assert mounts[env["QUORATE_TIER_KEY_FILE"].removesuffix("/master.key")]["secret"]["secretName"] == "history"
    assert [it["secretRef"]["name"] for it in container["envFrom"]] == ["s3", "gs"]


@pytest.mark.parametrize(
    "values, error",
    [
        ("tier.store=/history", "tier.store"),
        ("tier.store=s3://b,tier.claim=c", "either store or claim"),
        ("tier.claim=c,blobs.claim=c", "another prefix or claim"),
        ("tier.store=s3://b,encryptionSecret=disks", "tier.encryptionSecret"),
        ("encryptionSecret=disks,backup.location=s3://b", "backup.encryptionSecret"),
        (r"settings.cluster\.insecure=true", "insecure: use this value"),
        ("zone.from=rack", "zone.from"),
        ("zone.from=node", "needs serviceAccount"),
        (r"zone.from=pod,settings.node\.zone=a", "remove node.zone"),
        ("serviceAccount.name=own,serviceAccount.annotations.a=b", "serviceAccount.create"),
        ("mirror.from=eu", "mirror.from"),
        ("mirror.from=eu:1,backup.restoreFrom=s3://b", "until the restore has ended"),
        ("mirror.from=eu:1,mirror.applyDeclared=true", "limit mirror.topics"),
        ("mirror.from=eu:1,mirror.serverName=eu", "mirror.secret"),
    ],
)
def test_values_that_cannot_work_are_refused(values, error):
    with pytest.raises(AssertionError, match=error):
        render(values)


@pytest.mark.parametrize("value, name", [("create=true", "bus"), ("name=own", "own")])
def test_pods_get_the_service_account_and_no_immutable_field_changes(value, name):
    values = f"serviceAccount.{value},serviceAccount.podLabels.identity=cloud,zone.from=node,tier.claim=shared"
    objects = render(values, "backup.location=az://b,mirror.from=eu:1,mirror.secret=eu,secret=keys") | render(values, "backup.restoreFrom=gs://b")
    for it in objects.values():
        kubernetes_validate.validate(it, "1.33", strict=True)
    assert (("ServiceAccount", name) in objects) == (value == "create=true")
    assert objects["ClusterRoleBinding", "quorate:shop:bus:zone"]["subjects"] == [{"kind": "ServiceAccount", "name": name, "namespace": "shop"}]
    brokers, backup = objects["StatefulSet", "bus"], objects["CronJob", "bus-backup"]["spec"]["jobTemplate"]
    for it in [brokers, backup, objects["Job", "bus-restore"], objects["Deployment", "bus-mirror"]]:
        pod = it["spec"]["template"]
        assert (pod["spec"]["serviceAccountName"], pod["metadata"]["labels"]["identity"]) == (name, "cloud")
    assert brokers["spec"] | {"template": None} == render()["StatefulSet", "bus"]["spec"] | {"template": None}


def test_backups_can_have_an_account_of_their_own():
    objects = render("serviceAccount.create=true,serviceAccount.annotations.role=bus,backup.serviceAccountName=vault,backup.restoreFrom=s3://b")
    assert objects["ServiceAccount", "bus"]["metadata"]["annotations"] == {"role": "bus"}
    assert objects["Job", "bus-restore"]["spec"]["template"]["spec"]["serviceAccountName"] == "vault"


@pytest.mark.parametrize("values", ["backup.restoreFrom=s3://b", "zone.from=node,serviceAccount.create=true,tier.store=s3://b,mirror.from=eu:1"])
def test_reused_values_of_an_older_chart_give_the_same_objects(tmp_path, values):
    """`helm upgrade --reuse-values` ignores the defaults of the new chart."""
    chart = shutil.copytree(CONFIGS / "helm/quorate", tmp_path / "chart")
    old = yaml.safe_load((chart / "values.yaml").read_text())
    del old["zone"], old["serviceAccount"], old["tier"], old["mirror"], old["backup"]["restoreLater"], old["backup"]["serviceAccountName"]
    del old["insecure"], old["gateway"]["tlsSecret"], old["backup"]["acceptExposure"]
    (chart / "values.yaml").write_text(yaml.dump(old))
    assert without_generated_key(render(values, chart=chart)) == without_generated_key(render(values))


@pytest.mark.parametrize(
    "values, is_applied",
    [
        ("backup.restoreFrom=s3://b", False),
        ("backup.restoreFrom=s3://b,backup.restoreLater=true", False),
        ("mirror.from=eu:1", False),
        ("mirror.from=eu:1,mirror.topics={eu.*},mirror.applyDeclared=true", True),
    ],
)
def test_a_restore_or_a_mirror_postpones_declared_resources_and_restarts_no_broker(values, is_applied):
    objects = render("declared=#", values)
    assert (("Job", "bus-apply") in objects) == is_applied
    assert objects["StatefulSet", "bus"] == render()["StatefulSet", "bus"]


@pytest.mark.parametrize("source_secret, is_open", [("", True), ("", False), ("eu", False)], ids=["open", "secured-target", "secured"])
def test_the_mirror_copies_its_topics_and_leaves_them_alone_after_a_promotion(network, source_secret, is_open):
    release = Release(network, f"replicas=1,founders=1,insecure={str(is_open).lower()}", r"mirror.from=eu:50051\,eu:50061,mirror.topics={b*},mirror.syncEvery=1s")
    source, files = network.host("eu"), release.secret("eu")
    source.env["QUORATE_SERVER"] = "eu:50051"
    source.start("quorate", "server", "--host=eu", *(["--found"] if source_secret else ["--set=node.id=1", "--set=cluster.voters=1=eu:50052", "--set=cluster.insecure=true"]))
    source.wait_until_healthy()
    if source_secret:
        release.upgrade("mirror.secret=eu,mirror.serverName=nodes.quorate.internal")
        (files / "ca.pem").write_text(eventually(lambda: source.run("cat", "/data/node/ca.pem")))
        (files / "mirror.key").write_text(source.run("cat", "/data/node/admin.key"))
        source.env |= {"QUORATE_CA_FILE": "/data/node/ca.pem", "QUORATE_KEY_FILE": "/data/node/admin.key"}
    (broker,) = release.start_brokers(1)
    source.run("sh", "-ec", "quorate topic create books; quorate topic create other; quorate pub books one")
    pod = release.objects["Deployment", "bus-mirror"]["spec"]["template"]
    mirror = release.start("mirror", pod)

    def has_synced(topic):
        assert [it["topic"] for it in mirror.quorate("mirror", "status", "--from=source") if it["synced_ms"]] == [topic]

    eventually(lambda: has_synced("books"))
    broker.quorate("mirror", "promote", "b*")
    broker.quorate("pub", "books", "two")
    mirror.process.terminate()
    assert mirror.process.wait() == 0
    source.run("sh", "-ec", "quorate pub books late; quorate topic create bills")
    release.start("mirror", pod)
    eventually(lambda: has_synced("bills"))
    assert broker.run("quorate", "read", "books", "--exit", "-o", "raw") == "one\ntwo\n"


ZONE = "topology.kubernetes.io/zone"

# A mock of the Kubernetes API, which serves the files of its directory as nodes.
KUBERNETES_API = """
import http.server, ssl

class Nodes(http.server.SimpleHTTPRequestHandler):
    def do_GET(self):
        if self.headers["Authorization"] != "Bearer valid":
            return self.send_error(403)
        self.path = self.path.split("/api/v1/nodes")[1]
        super().do_GET()

server, tls = http.server.HTTPServer(("", 6443), Nodes), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("ca.crt", "tls.key")
server.socket = tls.wrap_socket(server.socket, server_side=True)
server.serve_forever()
"""


def find_zone(release, pod_label=""):
    """Runs the init container on the Kubernetes node `worker`."""
    container, _ = release.objects["StatefulSet", "bus"]["spec"]["template"]["spec"]["initContainers"]
    host, fields = release.network.host("init"), {"spec.nodeName": "worker", f"metadata.labels['{ZONE}']": pod_label}
    host.env |= {"KUBERNETES_SERVICE_HOST": "api", "KUBERNETES_SERVICE_PORT": "6443"}
    host.env |= {it["name"]: it.get("value") or fields[it["valueFrom"]["fieldRef"]["fieldPath"]] for it in container["env"]}
    host.mounts |= {it["mountPath"]: release.volumes[it["name"]] for it in container["volumeMounts"]}
    host.run(*(it.replace("$$", "$") for it in container["command"]))
    return (release.volumes["zone"] / "name").read_text().strip()


def test_the_zone_comes_from_the_label_of_the_kubernetes_node(network):
    release, api = Release(network, "zone.from=node,zone.createRole=false"), network.host("api")
    assert not [kind for kind, _ in release.objects if "ClusterRole" in kind]
    release.empty_volume("zone")
    files = release.empty_volume("kubernetes")
    run("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=api", "-keyout", files / "tls.key", "-out", files / "ca.crt")
    api.start_outside("env", f"--chdir={files}", sys.executable, "-c", KUBERNETES_API)

    def zone_of(labels, indent=None, token="valid"):
        similar = {"annotations": {ZONE: "wrong", "applied": json.dumps({"labels": {ZONE: "wrong"}})}, "managedFields": [{"f:labels": {f"f:{ZONE}": {}}}]}
        metadata = similar | {"labels": {f"old.{ZONE}": "wrong", **labels, f"{ZONE}-id": "wrong"}}
        (files / "worker").write_text(json.dumps({"metadata": metadata}, indent=indent))
        (files / "token").write_text(token)
        return find_zone(release)

    assert eventually(lambda: zone_of({ZONE: "eu-1a"})) == "eu-1a"
    assert zone_of({ZONE: "eu-1b"}, indent=2) == "eu-1b"
    for labels in [{}, {ZONE: ""}]:
        with pytest.raises(AssertionError, match=f"error: the Kubernetes node worker has no label {ZONE}"):
            zone_of(labels)
    with pytest.raises(AssertionError, match=r"403\s+error: cannot read the Kubernetes node worker"):
        zone_of({ZONE: "eu-1a"}, token="other")
    release.upgrade("zone.label=rack")
    assert zone_of({ZONE: "eu-1a", "rack": "r7"}) == "r7"


def test_an_existing_broker_gets_its_zone_from_the_label_of_its_pod(network):
    release = Release(network, "replicas=1,founders=1")
    (broker,) = release.start_brokers(1)
    broker.kill()
    release.upgrade("zone.from=pod")
    release.empty_volume("zone")
    with pytest.raises(AssertionError, match=f"error: this pod has no label {ZONE}"):
        find_zone(release)
    find_zone(release, pod_label="2")
    release.start_brokers(1)

    def has_zone():
        assert [it["zone"] for it in broker.quorate("node", "ls")] == ["2"]

    eventually(has_zone)
