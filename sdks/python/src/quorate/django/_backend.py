"""Enqueues Django's tasks on a bus, and reads their results."""

import bisect
from collections.abc import Mapping, Sequence
from typing import Any, cast

from django.core.exceptions import ImproperlyConfigured
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TaskError
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_enqueued
from django.utils import timezone
from django.utils.json import normalize_json

from .. import v1
from .._errors import QuorateError
from .._message_status import MessageStatus
from .._payload import from_json
from .._shared_bus import CLIENT_OPTIONS, FUNCTION_ATTRIBUTE, SharedBus, shared_bus
from ._record import Record, attempts_key, bus_task_name, declared_task

_OPTIONS = ("bus", "attempts", "retry", "partitions", "result_retention", "shutdown_timeout", *CLIENT_OPTIONS)
# Django's lowest priority for each of Quorate's from 1 to 9. The steps are finest around the default, which is 0.
_PRIORITY_STEPS = (-50, -10, -1, 0, 1, 2, 10, 50, 100)
_NOT_FOUND = ("INVALID_ARGUMENT", "MESSAGE_NOT_FOUND", "TOPIC_NOT_FOUND", "SUBSCRIPTION_NOT_FOUND")


class Backend(BaseTaskBackend):
    """Runs Django's tasks on a bus. `manage.py quorate_worker` is its worker.

    `OPTIONS` needs `bus`, the bus's name. It may have the arguments of `quorate.Client`, which by default reads the
    environment, and these of `client.bus`: `attempts`, `retry`, `partitions`, `result_retention`, `shutdown_timeout`.

    Django's priorities fall into ten classes, which begin at -100, -50, -10, -1, 0, 1, 2, 10, 50 and 100. A result has
    the last 20 errors, each with the last 10,000 characters of its traceback.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        setting = f"TASKS[{alias!r}]['OPTIONS']"
        if unknown := self.options.keys() - _OPTIONS:
            known = ", ".join(_OPTIONS)
            raise ImproperlyConfigured(f"{setting} has the unknown option {min(unknown)!r}; the options are {known}")
        if "bus" not in self.options:
            raise ImproperlyConfigured(f"{setting} needs the name of a bus, such as {{'bus': 'shop'}}")

    @property
    def _shared(self) -> SharedBus:
        """Declaring a task creates its backend, and commands such as `collectstatic` must work without a key."""
        options = dict(self.options)
        return shared_bus(options.pop("bus"), "django", options)

    def enqueue[**P, R](self, task: Task[P, R], args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult[P, R]:
        """Returns once the task is stored on a majority of the replicas."""
        self.validate_task(task)
        # A task that no worker could find is refused before it is stored.
        declared_task(task.module_path)
        record = Record(
            task.module_path,
            [normalize_json(value) for value in args],
            {name: normalize_json(value) for name, value in kwargs.items()},
            task.queue_name,
            int(task.priority),
            task.run_after,
            enqueued_at=timezone.now(),
        )

        priority = bisect.bisect(_PRIORITY_STEPS, task.priority)
        id = self._shared.bus.submit_task(
            bus_task_name(task.queue_name),
            record,
            priority=priority,
            delay=task.run_after,
            attributes={FUNCTION_ATTRIBUTE: task.module_path},
        )
        result = record.as_result(self.alias, str(id), TaskResultStatus.READY)
        task_enqueued.send(type(self), task_result=result)
        return cast("TaskResult[P, R]", result)

    def get_result(self, result_id: str) -> TaskResult[..., Any]:
        """The broker knows the task's state, and the records say the rest."""
        status = self._status(result_id)
        # The queue may forget a finished task before its result expires.
        if status.state in ("done", "unknown") and (record := self._stored(result_id)):
            return record.as_result(self.alias, result_id, TaskResultStatus.SUCCESSFUL)

        record = None if status.state == "done" else self._stored(attempts_key(result_id)) or self._sent(result_id)
        if not record:
            raise TaskResultDoesNotExist(result_id)
        if not status.has_ended:
            state = TaskResultStatus.RUNNING if status.state == "running" else TaskResultStatus.READY
            return record.as_result(self.alias, result_id, state)

        if not record.finished_at:
            # No worker has seen this end, as after a crash or a cancellation.
            cause = f"the task is {status.state}: {status.last_error}".removesuffix(": ")
            record.errors.append(TaskError(exception_class_path="quorate.TaskError", traceback=cause))
        return record.as_result(self.alias, result_id, TaskResultStatus.FAILED)

    def _status(self, id: str) -> MessageStatus:
        """An id often comes from a URL, so it may be malformed."""
        if not (isinstance(id, str) and id.isascii() and id.isalnum() and len(id) <= 64):
            raise TaskResultDoesNotExist(id)
        try:
            return self._shared.bus.task_status(id)
        except QuorateError as error:
            # A secured cluster refuses an id of another topic. A key without access to the bus fails at the store too.
            is_foreign = error.reason == "PERMISSION_DENIED" and not self._stored(attempts_key(id))
            if is_foreign or error.reason in _NOT_FOUND:
                raise TaskResultDoesNotExist(id) from error
            raise

    def _stored(self, key: str) -> Record | None:
        try:
            entry = self._shared.results.get(key)
        except QuorateError as error:
            # The first worker creates the store.
            if error.reason == "TOPIC_NOT_FOUND":
                return None
            raise
        return _parsed(entry.data) if entry else None

    def _sent(self, id: str) -> Record | None:
        try:
            message = self._shared.client.call(v1.GetMessageRequest(message_id=id), v1.GetMessageResponse).message
        except QuorateError as error:
            if error.reason in _NOT_FOUND:
                return None
            raise
        return _parsed(message.message.data) if message.topic == f"{self._shared.name}.tasks" else None


def _parsed(data: bytes) -> Record | None:
    """Returns `None` for the bus's other tasks and their results."""
    try:
        record: Record = from_json(data, Record)
    except ValueError:
        return None
    return record
