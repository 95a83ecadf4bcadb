"""Renders the Helm chart, and runs its pods as processes of the image, in place of Kubernetes."""

import base64
import secrets
import shutil
import sys
import tempfile
from pathlib import Path

import yaml
from containers import CONFIGS, eventually, run


def render(*values, chart=CONFIGS / "helm/quorate"):
    values = [f"--set={it}" for it in ["image=quorate", *values]]
    text = run("helm", "template", "bus", chart, "--namespace=shop", "--kube-version=1.31.0", *values)
    return {(it["kind"], it["metadata"]["name"]): it for it in yaml.safe_load_all(text) if it}


def without_generated_key(objects):
    """Leaves out the one object that differs each time that the chart is rendered."""
    return {name: found for name, found in objects.items() if name != ("Secret", "bus-admin")}


class Release:
    def __init__(self, network, *values):
        self.network = network
        self.values = []
        self.volumes = {}
        self.upgrade(*values)

    def config_map(self, name):
        return self.directory(f"configmaps/{name}")

    def secret(self, name):
        return self.directory(f"secrets/{name}")

    def directory(self, name):
        path = self.network.folder / "objects" / name
        path.mkdir(parents=True, exist_ok=True)
        return path

    def upgrade(self, *values):
        self.values += values
        self.objects = render(*self.values)
        for (kind, name), found in self.objects.items():
            for entry, text in found.get("data", {}).items():
                if kind == "ConfigMap":
                    (self.config_map(name) / entry).write_text(text)
                elif not (self.secret(name) / entry).exists():
                    (self.secret(name) / entry).write_bytes(base64.b64decode(text))
        if ("Role", "bus-credentials") in self.objects and "kubernetes" not in self.network.hosts:
            self.start_api()

    def start_api(self):
        token = self.secret("bus-credentials-token")
        (token / "token").write_text(secrets.token_hex())
        files = ["-keyout", self.directory("") / "tls.key", "-out", token / "ca.crt"]
        run("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=kubernetes", *files)
        rules = [rule for rule in self.objects["Role", "bus-credentials"]["rules"] if "patch" in rule["verbs"]]
        allowed = [f"{kind}/{name}" for rule in rules for kind in rule["resources"] for name in rule["resourceNames"]]
        mock = [sys.executable, Path(__file__).with_name("mock_kubernetes.py"), *allowed]
        self.network.host("kubernetes").start_outside("env", f"--chdir={self.directory('')}", *mock)

    def empty_volume(self, name):
        self.volumes[name] = self.network.folder / f"volume-{name}"
        self.volumes[name].mkdir()
        self.volumes[name].chmod(0o777)
        return self.volumes[name]

    def wait_for(self, file):
        def check():
            assert file.exists(), f"nobody has published {file}"

        eventually(check)
        return file

    def mount(self, volume):
        """Returns a volume's directory. Like the kubelet, this waits for the entries that the volume names."""
        if volume["name"] in self.volumes:
            return self.volumes[volume["name"]]
        chosen = Path(tempfile.mkdtemp(dir=self.network.folder))
        chosen.chmod(0o777)
        for source in volume.get("projected", {"sources": [] if "emptyDir" in volume else [volume]})["sources"]:
            reference = source.get("configMap") or source["secret"]
            find = self.config_map if "configMap" in source else self.secret
            directory = find(reference.get("secretName") or reference["name"])
            if "items" not in reference and "projected" not in volume:
                return directory
            for item in reference.get("items") or [{"key": it.name, "path": it.name} for it in directory.iterdir()]:
                if (directory / item["key"]).exists() or not reference.get("optional"):
                    shutil.copy(self.wait_for(directory / item["key"]), chosen / item["path"])
        return chosen

    def start_container(self, host, container, pod):
        host.env |= {"KUBERNETES_SERVICE_HOST": "kubernetes", "KUBERNETES_SERVICE_PORT": "443"}
        host.env |= {it["name"]: it.get("value", host.data.name.split(".")[0]) for it in container.get("env", [])}
        volumes = {volume["name"]: volume for volume in pod["spec"].get("volumes", [])}
        for mount in container.get("volumeMounts", []):
            volume = volumes.get(mount["name"])
            host.mounts[mount["mountPath"]] = self.mount(volume) if volume else host.data
        host.start(*(word.replace("$$", "$") for word in container["command"]))

    def start(self, name, pod):
        host = self.network.host(name)
        for container in pod["spec"].get("initContainers", []):
            if container.get("restartPolicy") == "Always":
                self.start_container(host.sidecar(), container, pod)
        (container,) = pod["spec"]["containers"]
        self.start_container(host, container, pod)
        return host

    def start_brokers(self, *numbers):
        brokers = self.objects["StatefulSet", "bus"]["spec"]
        domain = f"{brokers['serviceName']}.shop.svc.cluster.local"
        hosts = [self.start(f"bus-{number}.{domain}", brokers["template"]) for number in numbers]
        for host in hosts:
            host.wait_until_healthy()
            if host.sidecars:
                self.wait_for(host.data / "ca.pem")
        return hosts

    def probe(self, host):
        (container,) = self.objects["StatefulSet", "bus"]["spec"]["template"]["spec"]["containers"]
        pre_stop = container["lifecycle"]["preStop"]["exec"]["command"]
        host.run("curl", "--fail", "-m60", f"127.0.0.1:9090{pre_stop[4]}")
        host.run(*pre_stop)
        for probe in (container[f"{it}Probe"] for it in ["startup", "liveness", "readiness"]):
            url = "{}:{port}{path}".format(host.data.name, **probe["httpGet"])
            self.network.host("kubelet").run("curl", "--fail", "-m60", url)

    def helm_test(self):
        assert self.start("test", self.objects["Pod", "bus-test"]).process.wait() == 0
