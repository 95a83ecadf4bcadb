"""The chart's backup and restore jobs against MinIO, as plain processes on loopback."""

import os
import re
import shlex
import socket
import subprocess
import time

import pytest
from containers import ROOT, eventually, require, run
from releases import render

USER, PASSWORD = "quorate", "not-a-secret"


class Minio:
    def __init__(self, directory):
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.address = f"127.0.0.1:{free.getsockname()[1]}"
        self.directory = directory
        self.start()
        self.curl("-X", "PUT", "-H", "x-amz-bucket-object-lock-enabled: true", path="backups")
        rule = "<Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>"
        lock = f"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>{rule}</ObjectLockConfiguration>"
        self.curl("-X", "PUT", "--data-binary", lock, path="backups?object-lock=")

    def start(self):
        env = {"PATH": os.environ["PATH"], "HOME": str(self.directory), "MINIO_ROOT_USER": USER, "MINIO_ROOT_PASSWORD": PASSWORD}
        command = ["minio", "server", "--quiet", "--address", self.address, self.directory / "objects"]
        self.process = subprocess.Popen(command, env=env | {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off"})
        eventually(lambda: self.curl(path=""))

    def stop(self):
        self.process.kill()
        self.process.wait()

    def curl(self, *options, path):
        signing = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{USER}:{PASSWORD}", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
        return run("curl", "-s", "--fail-with-body", *signing, *options, f"http://{self.address}/{path}")


class Cluster:
    """A development cluster in place of the chart's brokers."""

    def __init__(self, home, programs, minio, nodes):
        home.mkdir()
        self.env = {"PATH": f"{programs}:{os.environ['PATH']}", "HOME": str(home), "TMPDIR": str(home), "AWS_REGION": "us-east-1"}
        self.env |= {"AWS_ACCESS_KEY_ID": USER, "AWS_SECRET_ACCESS_KEY": PASSWORD}
        self.env |= {"AWS_ENDPOINT_URL": f"http://{minio.address}", "AWS_ALLOW_HTTP": "true"}
        self.run(f"quorate dev --ephemeral --detach --nodes {nodes}")

    def run(self, commands):
        return subprocess.run(["sh", "-ec", commands], env=self.env, stdout=subprocess.PIPE, text=True, check=True).stdout

    def start(self, job):
        (container,) = job["spec"]["template"]["spec"]["containers"]
        env = self.env | {it["name"]: it["value"] for it in container["env"] if it["name"] != "QUORATE_SERVER"}
        return subprocess.Popen(container["command"], env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def finish(self, job, code=0):
        process = self.start(job)
        output = process.communicate()[0]
        assert process.returncode == code, output
        return output


@pytest.fixture
def minio(tmp_path):
    require("minio")
    server = Minio(tmp_path)
    yield server
    server.stop()


@pytest.fixture
def start_cluster(tmp_path, minio):
    run("dpkg-deb", "--extract", os.environ["QUORATE_DEB"], tmp_path / "package")
    clusters = []

    def start(nodes):
        clusters.append(Cluster(tmp_path / f"home-{len(clusters)}", tmp_path / "package/usr/bin", minio, nodes))
        return clusters[-1]

    yield start
    for cluster in clusters:
        cluster.run("quorate dev stop")


def backup_job(*values):
    return render("insecure=true,backup.location=s3://backups/eu,backup.keep=0s", *values)["CronJob", "bus-backup"]["spec"]["jobTemplate"]


def test_the_backup_job_prunes_after_a_partial_run_but_not_after_a_failed_one(start_cluster):
    cluster, job = start_cluster(3), backup_job()
    cluster.run("quorate topic create books; quorate topic create scratch --replication-factor 1; quorate pub scratch a")
    cluster.finish(job)
    assert "deleted" not in start_cluster(1).finish(job, code=1), "the location belongs to another cluster"
    leader = re.search(r'"leader_node_id":(\d+)', cluster.run("quorate topic get scratch -o json"))[1]
    cluster.run(f"quorate dev kill {leader}")
    output = cluster.finish(job, code=3)
    assert "scratch/0 is only as of" in output and "deleted 1 run" in output
    cluster.run("quorate backup verify s3://backups/eu")


def test_a_backup_outlasts_an_outage_of_a_minute_and_is_restored_as_the_manual_says(start_cluster, minio):
    first, second = start_cluster(1), start_cluster(1)
    first.run("quorate topic create books; quorate pub books one two")
    minio.stop()
    backup = first.start(backup_job())
    time.sleep(60)  # the outage
    minio.start()
    output = backup.communicate()[0]
    assert backup.returncode == 0 and "doesn't answer yet" in output, output

    (commands,) = re.findall("```bash\n(.*?)```", (ROOT / "docs/operating/backup.md").read_text(), re.DOTALL)
    chart, *lines = commands.replace("\\\n", "").splitlines()
    assert (ROOT / chart.removeprefix("chart=") / "Chart.yaml").exists()
    values = ["insecure=true", "declared=[[topic]]\nname='books'"]
    for words in map(shlex.split, lines):
        match words:
            case ["helm", "install", "bus", "$chart", *options] | ["helm", "upgrade", "bus", "$chart", "--reuse-values", *options]:
                values += [options[index + 1] for index, option in enumerate(options) if option == "--set"]
                objects = render(*values)
                if ("Job", "bus-apply") in objects:
                    second.run(f"echo {shlex.quote(objects['ConfigMap', 'bus-declared']['data']['resources.toml'])} | quorate apply -f -")
                assert (("Job", "bus-restore") in objects) == ("--wait-for-jobs" in options)
                if "--wait-for-jobs" in options:
                    log = second.finish(objects["Job", "bus-restore"])
            case _:
                assert words == ["kubectl", "logs", "job/bus-restore"] and "restored 1 topic" in log
    assert second.run("quorate read books --exit -o json") == first.run("quorate read books --exit -o json")
    assert ("Job", "bus-restore") not in objects and ("Job", "bus-apply") in objects
    assert "backed up" in second.finish(objects["CronJob", "bus-backup"]["spec"]["jobTemplate"])
