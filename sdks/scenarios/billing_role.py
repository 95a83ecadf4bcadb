"""The role `bill` of the Python program, and its task."""

import os
import time
from dataclasses import dataclass

import quorate
from output import report

PRICE_CENTS = 990


@dataclass
class Purchase:
    items: int
    gate: str


@dataclass
class Invoice:
    cents: int
    issuer: str


def issue(purchase: Purchase) -> Invoice:
    report(purchase.items)
    while not os.path.exists(purchase.gate):
        time.sleep(0.01)
    if purchase.items == 0:
        raise quorate.PermanentError("rejected")
    return Invoice(purchase.items * PRICE_CENTS, "python")


def bill(client: quorate.Client, task: str) -> None:
    bus = client.bus("shop", "scenario")
    bus.task(name=task)(issue)
    bus.run()
