"""Runs the examples that Google publishes in its Python, Node and Go packages. Java's are in test_upstream_java.py."""

import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import textwrap
from importlib.metadata import metadata
from pathlib import Path

import pytest
from conftest import DEAD_PROXY, eventually, running
from google.cloud import pubsub_v1

pytestmark = [pytest.mark.all_clients, pytest.mark.timeout(1800)]

# The README of 6.5.4 has no quickstart.
NODE_README = "@google-cloud/pubsub@5.3.0"

# Go's examples that call the server, with the subscription that each one reads.
GO_PUBLISHER = "ExamplePublisher_Publish"
GO_SUBSCRIBERS = {
    "ExampleSubscriber_Receive": "sub-id",
    "ExampleSubscriber_Receive_maxExtension": "subNameOrID",
    "ExampleSubscriber_Receive_maxOutstanding": "subNameOrID",
}


@pytest.fixture
def env(cluster):
    proxy = {"https_proxy": DEAD_PROXY, "http_proxy": DEAD_PROXY, "no_proxy": "127.0.0.1"}
    return {**os.environ, **proxy, **{name.upper(): value for name, value in proxy.items()}}


def test_python_readme(env, tmp_path):
    readme = metadata("google-cloud-pubsub").get_payload()
    blocks = re.findall(r"code-block:: python\n((?:\n|    .*\n)+)", readme)
    publish, subscribe, wait = map(textwrap.dedent, blocks[:3])
    # The wait belongs in the `with` block that the second example ends in: leaving that block closes the client.
    (tmp_path / "readme.py").write_text(publish + subscribe + textwrap.indent(wait, "    "))
    publisher, topic = pubsub_v1.PublisherClient(), "projects/readme/topics/MY_TOPIC_NAME"
    with running([sys.executable, "-u", "readme.py"], tmp_path, {**env, "GOOGLE_CLOUD_PROJECT": "readme"}) as printed:
        eventually(lambda: printed() or list(pubsub_v1.SubscriberClient().list_subscriptions(project="projects/readme")))
        publisher.publish(topic, b"My second message!").result()
        eventually(lambda: "My second message!" in printed(), printed)


def test_node_readme(env, tmp_path):
    folder = shutil.copytree(Path(__file__).parent / "node", tmp_path / "node")
    for command in [["install"], ["pack", NODE_README]]:
        subprocess.run(["npm", *command, "--silent"], cwd=folder, check=True)
    with tarfile.open(next(folder.glob("*.tgz"))) as archive:
        readme = archive.extractfile("package/README.md").read().decode()
    (folder / "quickstart.js").write_text(re.search(r"```javascript\n(.*?)```", readme, re.DOTALL)[1] + "quickstart();\n")
    output = subprocess.check_output(["node", "quickstart.js"], cwd=folder, env=env, text=True, timeout=120)
    assert "Received message: Test message!" in output


def test_go_examples(cluster, env, tmp_path):
    folder = shutil.copytree(Path(__file__).parent / "go", tmp_path / "go")
    download = ["go", "mod", "download", "-json", "cloud.google.com/go/pubsub/v2"]
    source = Path(json.loads(subprocess.check_output(download, cwd=folder))["Dir"]) / "example_test.go"
    # `go test` only compiles these examples, because they state no output. This program runs the one that is named.
    (folder / "examples.go").write_text(source.read_text().replace("package pubsub_test", "package main"))
    table = ", ".join(f'"{name}": {name}' for name in [GO_PUBLISHER, *GO_SUBSCRIBERS])
    (folder / "main.go").write_text(f'package main\nimport "os"\nfunc main() {{ map[string]func(){{{table}}}[os.Args[1]]() }}\n')
    subprocess.run(["go", "build", "-o", "examples", "."], cwd=folder, check=True)

    topic, subscriber = "projects/project-id/topics/topicName", pubsub_v1.SubscriberClient()
    pubsub_v1.PublisherClient().create_topic(name=topic)

    def backlog(name):
        return cluster.json("subscription", "get", f"project-id.{name}")[0]["backlog_messages"]

    # The examples ignore errors, so the backlog has to show what they did.
    for example, name in GO_SUBSCRIBERS.items():
        subscription = subscriber.create_subscription(name=f"projects/project-id/subscriptions/{name}", topic=topic)
        assert re.search(r"message ID: \S", subprocess.check_output(["./examples", GO_PUBLISHER], cwd=folder, env=env, text=True))
        eventually(lambda name=name: backlog(name) == 1)
        with running(["./examples", example], folder, env) as printed:
            eventually(lambda name=name: backlog(name) == 0, printed)
        subscriber.delete_subscription(subscription=subscription.name)
