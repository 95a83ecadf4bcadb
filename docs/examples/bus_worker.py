"""A worker of the bus `shop` that needs only Python's standard library; see ../clients/bus-protocol.md.

    python3 bus_worker.py task      does the task `send_mail`
    python3 bus_worker.py action    does the saga action `charge`

QUORATE_SERVER names nodes, separated by commas; by default 127.0.0.1:50051.
"""

import json
import os
import signal
import sys
import time
import urllib.request
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError

Json = dict[str, Any]
SERVERS = os.environ.get("QUORATE_SERVER", "127.0.0.1:50051").split(",")


def send_mail(mail: Json) -> None:
    print(f"mail to {mail['address']}", flush=True)


def charge(order: Json, idempotency_key: str) -> str:
    if order["cents"] > 10_000:
        raise ValueError(f"{order['cents']} cents are too much")
    print(f"charged, idempotency key {idempotency_key}", flush=True)
    return "paid"


def call(path: str, **body: Any) -> tuple[Json, float]:
    """Repeats a request until a node answers it. Returns the response, and when its request was sent."""
    while True:
        sent = time.monotonic()
        try:
            with urllib.request.urlopen(f"http://{SERVERS[0]}/v1/{path}", json.dumps(body).encode(), 4) as response:
                return json.load(response), sent
        except (OSError, HTTPException) as error:
            if isinstance(error, HTTPError) and error.code not in (429, 502, 503, 504):
                raise
            SERVERS.append(SERVERS.pop(0))
            time.sleep(0.2)


def do_task() -> None:
    subscription = "subscriptions/shop.task.send_mail"
    for delivery in call(f"{subscription}:pull", max_messages=1, wait="2s")[0]["deliveries"]:
        try:
            send_mail(json.loads(delivery["data"]))
        except Exception as error:
            call(f"{subscription}:nack", ack_ids=[delivery["ack_id"]], error=repr(error)[:128])
        else:
            call(f"{subscription}:acknowledge", ack_ids=[delivery["ack_id"]])


def outcome_of(attempt: Json, sent: float) -> Json:
    """Calls the action, and interrupts it when its time is over."""

    def expire(*_: object) -> None:
        raise TimeoutError("not done in time")

    timeout, lease = (float(attempt[name].removesuffix("s")) for name in ("timeout", "lease"))
    seconds = min(timeout, sent + lease - time.monotonic())
    if seconds < timeout / 2:
        return {"untouched": True}
    signal.signal(signal.SIGALRM, expire)
    try:
        try:
            signal.setitimer(signal.ITIMER_REAL, seconds)
            result = charge(json.loads(attempt["input"]), attempt["key"])
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
        return {"result": json.dumps(result, allow_nan=False)}
    except Exception as error:
        return {"error": str(error)[:512]}


def do_action() -> None:
    for token in call("buses/shop/steps:poll", step="do:charge", wait="2s")[0]["tokens"]:
        taken, sent = call("buses/shop/steps:take", token=token)
        if taken.get("attempt"):
            call("buses/shop/steps:report", token=token, **outcome_of(taken["attempt"], sent))


def work(role: str) -> None:
    """Joins the bus, which creates the handler's subscription, and works until a request is refused."""
    use, name, do_next = {
        "task": ("BUS_USE_HANDLE_TASK", "send_mail", do_task),
        "action": ("BUS_USE_HANDLE_ACTION", "charge", do_action),
    }[role]
    call("buses/shop:join", use=use, name=name)
    while True:
        do_next()


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1] not in ("task", "action"):
        sys.exit(__doc__)
    while True:
        try:
            work(sys.argv[1])
        except HTTPError as refusal:  # for example, somebody has deleted the subscription
            print(refusal.read().decode(), file=sys.stderr)
            time.sleep(1)
