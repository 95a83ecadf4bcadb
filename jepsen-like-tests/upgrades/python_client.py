"""Uses a queue, a topic and a store with the Python SDK, as sdk_clients.py describes. No call may fail."""

import select
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import quorate

BATCH = 10
PAUSE_SECONDS = 0.2


def send(client: quorate.Client, name: str, handled: set[str]) -> list[str]:
    """Publishes each message to the queue and the topic until the input ends. Returns the messages."""
    sent: list[str] = []
    store = client.store(f"{name}.store")
    with client.publisher(f"{name}.jobs") as jobs, client.publisher(f"{name}.events") as events:
        while not select.select([sys.stdin], [], [], PAUSE_SECONDS)[0]:
            for number in range(len(sent), len(sent) + BATCH):
                jobs.send(str(number))
                events.send(str(number))
                sent.append(str(number))
            jobs.flush()
            events.flush()

            store.put("last", sent[-1])
            entry = store.get("last")
            assert entry and entry.text == sent[-1], f"the store has {entry} instead of {sent[-1]}"
            print(len(handled), flush=True)
    return sent


def main(name: str) -> None:
    with quorate.Client() as client, ThreadPoolExecutor(1) as pool:
        client.topics.create(f"{name}.jobs", queue=True, partitions=3)
        client.topics.create(f"{name}.events")
        client.topics.create_store(f"{name}.store")
        client.subscriptions.create(f"{name}.workers", f"{name}.jobs")

        handled: set[str] = set()
        subscriber = client.subscriber(f"{name}.workers")
        worker = pool.submit(subscriber.run, lambda job: handled.add(job.text))
        try:
            sent = send(client, name, handled)
            # The caller ends this wait if a job is lost.
            while len(handled) < len(sent) and not worker.done():
                time.sleep(PAUSE_SECONDS)
        finally:
            subscriber.stop()
        worker.result()

        assert handled == set(sent), f"lost or unknown jobs: {handled ^ set(sent)}"
        events = [message.text for message in client.reader(f"{name}.events", stop_at_end=True)]
        assert events == sent, f"the topic's {len(events)} messages differ from the {len(sent)} that were sent"
        print(len(handled))


if __name__ == "__main__":
    main(sys.argv[1])
