from dataclasses import dataclass

import quorate
from quorate import SagaCall, Step


@dataclass
class Order:
    item: str
    cents: int


def charge(order: Order, call: SagaCall) -> None:
    if order.cents > 10_000:
        raise quorate.PermanentError("the card was declined")
    print("charged, with the idempotency key", call.key)


with quorate.Client() as client, client.bus("shop", "orders") as bus:
    bus.register_action_handler("reserve", lambda order: "shelf 3")
    bus.register_compensate_handler("release", lambda order: print("released", order["item"]))
    bus.register_action_handler("charge", charge, retry=quorate.Exponential(1, 30))
    bus.register_compensate_handler("refund", lambda order: print("refunded, if anything was charged"))
    bus.register_action_handler("ship", lambda order, call: print("shipped from", call.result("reserve")))
    bus.start()

    pay = Step("charge", undo="refund", attempts=8)  # with its retry policy, this outlasts an outage of a minute
    saga = bus.create_saga("order", [Step("reserve", undo="release"), pay, Step("ship")])
    for id, order in [("order-1", Order("tea", 990)), ("order-2", Order("piano", 900_000))]:
        ended = bus.execute_saga(saga, id, order)
        print(id, ended.status, ended.failure.error if ended.failure else "")
