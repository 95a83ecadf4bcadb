"""The worker of test_failover.py with Google's Python client."""

import os
import sys

from google.cloud import pubsub_v1


def say(event, message_id):
    os.write(1, f"{event} {message_id}\n".encode())


def receive(message):
    say("received", message.message_id)
    message.ack_with_response().add_done_callback(lambda done: done.exception() or say("acked", message.message_id))


topic, subscription = sys.argv[1:]
publisher = pubsub_v1.PublisherClient()
stream = pubsub_v1.SubscriberClient().subscribe(subscription, receive)
for line in sys.stdin:
    publisher.publish(topic, line.encode()).add_done_callback(lambda done: done.exception() or say("published", done.result()))
