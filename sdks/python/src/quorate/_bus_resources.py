"""The topics and subscriptions of a bus, which it creates when it needs them."""

import asyncio
import math
import time
from collections.abc import Mapping

from . import v1
from ._admin import DeadLetter, Retry, TopicSettings
from ._bus_handler import BusHandler, HandlerOptions
from ._errors import error_for
lazy from ._client import AsyncClient


class BusResources:
    def __init__(
        self,
        client: AsyncClient,
        name: str,
        service: str,
        handlers: Mapping[tuple[str, str], BusHandler],
        attempts: int,
        retry: Retry,
        partitions: int,
        ordered_tasks: set[str],
    ) -> None:
        self._client, self._cluster = client, client._cluster
        self._name, self._service, self._handlers = name, service, handlers
        self._attempts, self._retry = attempts, retry
        self._partitions, self._ordered_tasks = partitions, ordered_tasks
        # The id of each topic when it was last set up, and when the last check of each task's subscription began.
        self._topic_ids: dict[str, int] = {}
        self._checked_at: dict[str, float] = {}
        self._setup, self._checking = asyncio.Lock(), asyncio.Lock()

    def forget_topics(self) -> None:
        """Makes the next use of each topic check that it exists."""
        self._topic_ids.clear()

    async def ensure_topic(self, kind: str) -> int:
        cluster, name = self._cluster, f"{self._name}.{kind}s"
        async with self._setup:
            if name not in cluster.topics or cluster.topics[name].topic_id != self._topic_ids.get(kind):
                await self._create_topic(f"{self._name}.failed")
                await self._create_topic(name, keyed=kind == "saga", queue=kind == "task")
                await cluster.refresh()
                self._topic_ids[kind] = (await cluster.topic(name)).topic_id
            return self._topic_ids[kind]

    async def _create_topic(self, name: str, *, keyed: bool = False, queue: bool = False) -> None:
        # A task's state can be looked up for seven days. An operator may have made the other topics queues too.
        settings = TopicSettings(queue=True, acknowledged_retention=7 * 24 * 3600) if queue else TopicSettings()
        settings["partitions"] = self._partitions
        await self._client.topics.create(name, keyed=keyed, if_missing=True, **settings)

    async def check_task_subscription(self, name: str) -> None:
        """Asks the broker every time: outside a queue, a task published without a subscription is never delivered."""
        called = time.monotonic()
        # The lock is fair, so submissions keep their order. Those that wait for it share the next check.
        async with self._checking:
            if self._checked_at.get(name, -math.inf) <= called:
                began = time.monotonic()
                await self.ensure_subscription("task", name)
                self._checked_at[name] = began

    async def ensure_subscription(self, kind: str, name: str) -> v1.Subscription:
        await self.ensure_topic(kind)
        own = handler.options if (handler := self._handlers.get((kind, name))) else HandlerOptions()
        ordered = kind == "task" and name in self._ordered_tasks
        found = await self._client.subscriptions.create(
            f"{self._name}.task.{name}" if kind == "task" else f"{self._name}.{self._service}.on.{name}",
            f"{self._name}.{kind}s",
            # A new service gets no earlier events, even if their topic is a queue.
            start="latest" if kind == "event" else None,
            filter=f'attributes.{kind} == "{name}"',
            ordered=ordered,
            retry=own.get("retry", self._retry),
            dead_letter=DeadLetter(f"{self._name}.failed", own.get("attempts", self._attempts)),
            if_missing=True,
        )
        if ordered and not found.ordered:
            raise error_for("SUBSCRIPTION_EXISTS", f"subscription {found.name!r} exists, and isn't ordered")
        return found
