"""Runs Google's Java system tests and samples, unchanged, with the current client. They are downloaded for each run."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from conftest import eventually, running
from google.cloud import pubsub_v1

pytestmark = [pytest.mark.all_clients, pytest.mark.timeout(1800)]

JARS = [
    "com.google.cloud:google-cloud-pubsub:1.153.0:jar:tests",
    "com.google.cloud:google-cloud-examples:0.47.0-alpha:jar",
    "com.google.cloud:google-cloud-examples:0.47.0-alpha:jar:tests",
]
SAMPLES = "com.google.cloud.examples.pubsub.snippets"

ROLE = "UNIMPLEMENTED: the role roles/viewer"
# The samples push to the internet, and a development cluster allows only loopback.
PUSH = "INVALID_ARGUMENT: push.url"

# For each class: the number of its tests, and a pattern for the outcome of each that isn't sure to pass.
SUITES = {
    "com.google.cloud.pubsub.it.ITPubSubTest": (6, {"testTopicPolicy": ROLE, "testVPCPushSubscriber": "^skipped$"}),
    f"{SAMPLES}.ITTopicAdminClientSnippets": (6, {"replaceTopicPolicyAndTestPermissionsIsSuccessful": ROLE}),
    f"{SAMPLES}.ITSubscriptionAdminClientSnippets": (
        6,
        {
            "createSubscriptionWithPushIsSuccessful": PUSH,
            "replacePushConfigIsSuccessful": PUSH,
            "replaceSubscriptionPolicyAndTestPermissionsIsSuccessful": ROLE,
        },
    ),
    # Both tests have races of their own, which they reach only after all their messages have arrived.
    f"{SAMPLES}.ITPubSubSnippets": (
        2,
        {
            # Shuts down its listener's executor, and only then stops the subscriber.
            "testPublisherAsyncSubscriber": r"^passed$|^java.util.concurrent.RejectedExecutionException: Task \S+ListenerCallQueue",
            # Expects an order of messages that have no ordering key, and that the client may send in concurrent calls.
            "testPublisherSyncSubscriber": r"^passed$|expected:<my-message-\[\d]> but was:<my-message-\[\d]>",
        },
    ),
}


@pytest.fixture(scope="module")
def java(cluster, tmp_path_factory):
    """The command and the environment with which Google's code reaches the cluster and nothing else."""
    folder = shutil.copytree(Path(__file__).parent / "java-upstream", tmp_path_factory.mktemp("java") / "upstream")
    subprocess.run(["mvn", "-q", "compile", "dependency:copy-dependencies"], cwd=folder, check=True)
    for jar in JARS:
        subprocess.run(["mvn", "-q", "dependency:copy", f"-Dartifact={jar}", "-DoutputDirectory=target/dependency"], cwd=folder, check=True)
    # The client doesn't start without credentials. ToCluster drops them before they are used.
    key = {"type": "authorized_user", "client_id": "none", "client_secret": "none", "refresh_token": "none"}
    (folder / "key.json").write_text(json.dumps(key))
    env = {**os.environ, "GOOGLE_CLOUD_PROJECT": "upstream", "GOOGLE_APPLICATION_CREDENTIALS": str(folder / "key.json")}
    # With an empty hosts file, Java resolves no name.
    command = ["java", f"-Djdk.net.hosts.file={os.devnull}", "-cp", f"{folder}:{folder}/target/classes:{folder}/target/dependency/*"]
    return command, env


@pytest.mark.parametrize("suite", SUITES, ids=lambda it: it.rpartition(".")[2])
def test_suite(java, suite):
    (command, env), (count, exceptions) = java, SUITES[suite]
    output = subprocess.check_output([*command, "Outcomes", suite], env=env, text=True)
    print(output)
    outcomes = dict(re.findall(r"^outcome (\S+) (.*)", output, re.MULTILINE))
    assert len(outcomes) == count and exceptions.keys() <= outcomes.keys()
    assert {test: it for test, it in outcomes.items() if not re.search(exceptions.get(test, "^passed$"), it)} == {}


def test_sample_programs(java, tmp_path):
    command, env = java
    publisher, topic = pubsub_v1.PublisherClient(), "projects/my-project-id/topics/my-topic-id"
    output = subprocess.check_output([*command, f"{SAMPLES}.CreateTopicAndPublishMessages"], env=env, text=True)
    assert len(set(re.findall(r"published with message ID: (\S+)", output))) == 2
    with running([*command, f"{SAMPLES}.CreateSubscriptionAndConsumeMessages"], tmp_path, env) as printed:
        eventually(lambda: printed() or list(publisher.list_topic_subscriptions(topic=topic)))
        publisher.publish(topic, b"third message").result()
        eventually(lambda: "Received message: third message" in printed(), printed)
