"""Consumers' names and figures, the rate limit, and routes that skip unhealthy destinations."""

import os
import socket

import pytest
from waiting import until

from quorate import Client, v1


@pytest.mark.parametrize("name", [None, "loader"])
def test_a_consumer_is_listed_with_its_name_and_figures(client: Client, jobs: None, name: str | None) -> None:
    def consumers() -> list[tuple[str, int]]:
        [partition] = client.subscriptions.get("workers").partition_status
        return [(it.name, it.acknowledged_total) for it in partition.consumers]

    client.publish("jobs", "a")
    with Client(consumer_name=name) as named, named.subscriber("workers") as deliveries:
        next(deliveries).ack()
        until(lambda: consumers() == [(name or f"{socket.gethostname()}:{os.getpid()}", 1)])


def test_a_consumer_name_has_limits() -> None:
    Client(consumer_name="a" * 128).close()
    for name in ("a" * 129, "a\n"):
        with pytest.raises(ValueError, match="consumer_name"):
            Client(consumer_name=name)


def test_a_rate_limit_is_set_and_removed(client: Client, jobs: None) -> None:
    assert client.subscriptions.create("slow", "jobs", max_deliveries_per_second=5).max_deliveries_per_second == 5
    assert client.subscriptions.update("slow", max_deliveries_per_second=None).max_deliveries_per_second == 0


def test_a_route_can_skip_unhealthy_destinations(client: Client, jobs: None) -> None:
    client.topics.create("orders")
    route = v1.Route(strategy=v1.RouteStrategy.ROUTE_STRATEGY_FIRST, to=[v1.RouteDestination(topic="jobs")])
    route.skip_unhealthy.max_backlog_age.FromSeconds(60)
    assert client.subscriptions.create("failover", "orders", route=route).route.skip_unhealthy == route.skip_unhealthy
