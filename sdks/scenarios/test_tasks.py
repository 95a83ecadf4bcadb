"""An application with typed tasks and results in all languages, on a secured cluster whose leaders fail."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count, product
from pathlib import Path

from billing_role import PRICE_CENTS
from case import CALL_SECONDS
from programs import LANGUAGES, Program, Programs
from quorate.testing import DevCluster

# Another language repeats the submissions of each language, and reads their results.
PARTNER = dict(zip(LANGUAGES, LANGUAGES[1:] + LANGUAGES[:1], strict=True))


@dataclass
class Order:
    """Each task is named after the language of its worker."""

    sender: str
    task: str
    items: int
    gate: Path
    id: str = ""

    @property
    def submission(self) -> str:
        return f"buy {self.task} {self.items} {self.gate}"


class Shop:
    """A worker, a sender and a reader of results in each language."""

    def __init__(self, programs: Programs, env: dict[str, str]) -> None:
        def start_callers() -> dict[str, Program]:
            return {language: programs.start(language, "call", CALL_SECONDS, env=env) for language in LANGUAGES}

        self.workers = {language: programs.start(language, "bill", language, env=env) for language in LANGUAGES}
        self.senders, self.readers = start_callers(), start_callers()
        self.orders: list[Order] = []

    def submit_between_all_languages(self, items: Iterator[int], gate: Path) -> list[Order]:
        """Also makes the readers wait for the results."""
        orders = list[Order]()
        for sender, number in zip(LANGUAGES, items, strict=False):
            # Tasks with different names share a deduplication id.
            orders += [Order(sender, task, number, gate) for task in LANGUAGES]
        for order in orders:
            answer = self.senders[order.sender].ask(order.submission)
            assert answer.startswith("ok"), (order, answer)
            order.id = answer.split()[1]
            self.readers[PARTNER[order.sender]].send(f"invoice {order.task} {order.id}")
        self.orders += orders
        return orders

    def wait_until_running(self, orders: list[Order]) -> None:
        for order in orders:
            worker = self.workers[order.task]
            worker.until(lambda: str(order.items) in worker.lines)  # noqa: B023 - it is called at once

    def check_results(self) -> None:
        for sender in LANGUAGES:
            orders = [order for order in self.orders if order.sender == sender]
            expected = [f"ok {order.items * PRICE_CENTS} {order.task}" for order in orders]
            assert self.readers[PARTNER[sender]].wait_for_lines(len(orders)) == expected

    def check_repeats(self, orders: list[Order]) -> None:
        for order in orders:
            assert self.senders[PARTNER[order.sender]].ask(order.submission) == f"ok {order.id} true"

    def check_failures(self, gate: Path) -> None:
        for (position, caller), task in product(enumerate(self.senders.values()), LANGUAGES):
            _, id, duplicate = caller.ask(f"buy {task} 0 {gate}").split()
            assert duplicate == ("true" if position else "false")
            assert caller.ask(f"invoice {task} {id}") == "error TASK_FAILED"


def declare_bus(cluster: DevCluster, directory: Path) -> dict[str, str]:
    """Returns the environment of a member."""
    file, key = directory / "shop.toml", str(directory / "member.key")
    file.write_text('[[bus]]\nname = "shop"\n')
    cluster.cli("apply", "-f", str(file))
    cluster.cli("access", "key", "create", "shop.scenario", "--role", "member", "--on", "shop.*", "--file", key)
    return cluster.env | {"QUORATE_KEY_FILE": key}


def test_every_result_is_right_although_leaders_are_killed_and_frozen(tmp_path: Path) -> None:
    with DevCluster(3, secure=True) as cluster, Programs() as programs:
        shop, items = Shop(programs, declare_bus(cluster, tmp_path)), count(1)
        shop.check_failures(tmp_path)

        faults = product((cluster.kill_leader, cluster.freeze_leader), ("shop.tasks", "shop.results"))
        for fault, topic in faults:
            gate = tmp_path / f"{fault.__name__}-{topic}"
            running = shop.submit_between_all_languages(items, gate)
            shop.wait_until_running(running)

            fault(topic)
            gate.touch()
            later = shop.submit_between_all_languages(items, gate)
            shop.check_results()
            shop.check_repeats(running + later)
            cluster.heal()

        for language, worker in shop.workers.items():
            assert set(worker.stop()) == {"0", *(str(order.items) for order in shop.orders if order.task == language)}
