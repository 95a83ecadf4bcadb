"""The roles `work` and `serve` of the Python program."""

import os
import signal
import sys
import threading
import time

import quorate
from output import report

STALL_SECONDS = 40


def work(client: quorate.Client, subscription: str, concurrency: str, limit: str = "") -> None:
    running_keys: list[str] = []

    def handle(job: quorate.Delivery) -> None:
        report(job.text, job.attempt)
        running_keys.append(job.ordering_key)
        if job.ordering_key and running_keys.count(job.ordering_key) > 1:
            report("overlap")
        try:
            perform(client, job)
        finally:
            running_keys.remove(job.ordering_key)

    subscriber = client.subscriber(subscription)
    subscriber.run(handle, int(concurrency), timeout=int(limit) if limit else None, spare_slots=1 if limit else 0)


def perform(client: quorate.Client, job: quorate.Delivery) -> None:
    match job.text.split(":", 1):
        case ["fail"]:
            raise ValueError("failed")
        case ["reject"]:
            job.dead_letter("rejected")
        case ["hang"] if job.attempt == 1:
            threading.Event().wait()
        case ["crash"]:
            os.kill(os.getpid(), signal.SIGKILL)
        case ["sleep", milliseconds]:
            time.sleep(int(milliseconds) / 1000)
        case ["wait", file]:
            while not os.path.exists(file):
                time.sleep(0.01)
        case ["stall", topic]:
            with client.reader(topic) as reader:
                next(reader)
                time.sleep(STALL_SECONDS)
                next(reader)


def serve(client: quorate.Client, name: str) -> None:
    def job(data: str, call: quorate.BusCall) -> None:
        report(data, call.attempt, call.message_id)
        if data == "reject":
            raise quorate.PermanentError("rejected")

    def step(data: str) -> str:
        if data == "fail":
            raise ValueError("failed")
        if data == "reject":
            raise quorate.PermanentError("rejected")
        return data

    def undo(_: str, call: quorate.SagaCall) -> None:
        if call.attempt == 1:
            raise quorate.PermanentError("rejected")

    bus = client.bus(name, "scenario")
    bus.register_request_handler("echo", lambda data: data)
    bus.register_action_handler("step", step)
    bus.register_compensate_handler("step", undo)
    bus.register_task_handler("job", job)
    # `run` would handle the signal too, but only some time after `ready`.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with bus:
        report("ready")
        while True:
            time.sleep(0.1)
