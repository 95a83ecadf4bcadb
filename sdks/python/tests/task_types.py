"""Only mypy runs this file. It reports an `ignore` that has become needless, so each one is a mistake that it finds."""

from dataclasses import dataclass
from typing import Any, assert_type, cast

from quorate import AsyncBus, Bus, BusCall, TaskHandle


@dataclass
class Order:
    cents: int


@dataclass
class Receipt:
    number: str


def blocking(bus: Bus) -> None:
    @bus.task(attempts=8)
    def charge(order: Order) -> Receipt:
        return Receipt(str(order.cents))

    @bus.task
    async def refund(order: Order, call: BusCall) -> int:
        return order.cents

    @bus.task
    def clean_up() -> None: ...

    assert_type(charge(order=Order(1)), Receipt)
    assert_type(charge.submit(Order(1), priority=9).result(timeout=30), Receipt)
    assert_type(charge.handle("id").result(), Receipt)
    assert_type(refund.submit(Order(1)).result(), int)
    assert_type(clean_up.submit(delay=60), TaskHandle[None])
    charge.schedule("nightly", Order(1), cron="0 2 * * *")
    clean_up.schedule("hourly", interval=3_600)

    charge("17")  # type: ignore[arg-type]
    charge.submit("17")  # type: ignore[arg-type]
    charge.submit()  # type: ignore[call-arg]
    charge.submit(Order(1), priorty=9)  # type: ignore[call-arg]
    refund.submit(Receipt("1"))  # type: ignore[arg-type]
    clean_up.submit(cast(Any, 17))  # type: ignore[call-arg]
    charge.schedule("nightly", "17", cron="0 2 * * *")  # type: ignore[arg-type]
    _: int = charge.submit(Order(1)).result()  # type: ignore[assignment]


async def with_asyncio(bus: AsyncBus) -> None:
    @bus.task(name="bill")
    async def charge(order: Order) -> Receipt:
        return Receipt(str(order.cents))

    assert_type(await charge(Order(1)), Receipt)
    assert_type(await (await charge.submit(Order(1))).result(), Receipt)
    await charge.submit("17")  # type: ignore[arg-type]
