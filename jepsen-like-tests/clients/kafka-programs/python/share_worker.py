"""The worker of test_kafka_share.py with confluent-kafka."""

import os
import sys
import time

from confluent_kafka import AcknowledgeType, ShareConsumer

servers, group, topic = sys.argv[1:]


def handle(value, delivery_count):
    kind, name = value.split(" ", 1)
    while kind == "hold" and not os.path.exists(name):
        time.sleep(0.02)
    if kind == "release" and delivery_count == 1:
        return AcknowledgeType.RELEASE
    return AcknowledgeType.REJECT if kind == "reject" else AcknowledgeType.ACCEPT


def work_until_poisoned(consumer):
    while True:
        messages = consumer.poll(1)
        for message in messages:
            assert not message.error(), message.error()
            if message.value().startswith(b"poison"):
                print(message.delivery_count(), message.value().decode(), flush=True)
                return
        for message in messages:
            print(message.delivery_count(), message.value().decode(), flush=True)
            consumer.acknowledge(message, handle(message.value().decode(), message.delivery_count()))
        # A record whose acknowledgement fails is delivered again.
        for error in filter(None, consumer.commit_sync().values()):
            print(error, file=sys.stderr)


while True:
    with ShareConsumer({"bootstrap.servers": servers, "group.id": group, "share.acknowledgement.mode": "explicit"}) as opened:
        opened.subscribe([topic])
        work_until_poisoned(opened)
