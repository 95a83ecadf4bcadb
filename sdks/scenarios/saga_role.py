"""The role `saga` of the Python program."""

import os
import sys
import time
from dataclasses import dataclass

import quorate


@dataclass
class Order:
    fail: str
    gate: str


def saga(client: quorate.Client, action: str, previous: str = "") -> None:
    def report(call: quorate.SagaCall, kind: str) -> None:
        sys.stdout.write(f"{call.saga_id} {kind}:{action}\n")
        sys.stdout.flush()

    def act(order: Order, call: quorate.SagaCall) -> str:
        report(call, "do")
        while not os.path.exists(order.gate):
            time.sleep(0.01)
        if order.fail == action:
            raise ValueError("failed")
        return f"{call.result(previous, str) if previous else ''}python "

    bus = client.bus("shop", "scenario")
    bus.register_action_handler(action, act)
    bus.register_compensate_handler(action, lambda _, call: report(call, "undo"))
    bus.run()
