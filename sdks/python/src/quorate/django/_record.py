"""The stored form of a Django task, and the way back to Django's objects."""

import sys
from dataclasses import dataclass, field, replace
from datetime import datetime
from importlib import import_module
from typing import Any

from django.apps import apps
from django.conf import settings
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.base import TaskError
from django.tasks.exceptions import InvalidTask


@dataclass
class Record:
    """A task with its history. It is the message, the worker's note of each attempt, and finally the result."""

    path: str
    args: list[Any]
    kwargs: dict[str, Any]
    queue_name: str
    priority: int
    run_after: datetime | None
    enqueued_at: datetime
    started_at: datetime | None = None
    last_attempted_at: datetime | None = None
    finished_at: datetime | None = None
    worker_ids: list[str] = field(default_factory=list)
    errors: list[TaskError] = field(default_factory=list)
    return_value: Any = None

    def as_result(self, backend: str, id: str, status: TaskResultStatus) -> TaskResult[..., Any]:
        options: dict[str, Any] = {"queue_name": self.queue_name, "priority": self.priority}
        result: TaskResult[..., Any] = TaskResult(
            task=replace(declared_task(self.path), backend=backend, run_after=self.run_after, **options),
            id=id,
            status=status,
            enqueued_at=self.enqueued_at,
            started_at=self.started_at,
            last_attempted_at=self.last_attempted_at,
            finished_at=self.finished_at if status in (TaskResultStatus.SUCCESSFUL, TaskResultStatus.FAILED) else None,
            args=self.args,
            kwargs=self.kwargs,
            backend=backend,
            errors=list(self.errors),
            worker_ids=list(self.worker_ids),
        )
        # Django's own backends set the value this way too.
        object.__setattr__(result, "_return_value", self.return_value)
        return result


def bus_task_name(queue: str) -> str:
    """All tasks of a queue share one subscription, so that priorities apply among them."""
    return f"django-{queue}"


def attempts_key(id: str) -> str:
    """The key of the worker's notes in the store of results. The bus keeps the result itself under the bare id."""
    return f"{id}/attempts"


def declared_task(path: str) -> Task[..., Any]:
    """Finds a function with `@task`. Importing runs code, so a message can make it import only the project's own."""
    module, _, name = path.rpartition(".")
    if module in sys.modules or _is_of_project(module):
        try:
            found = vars(import_module(module)).get(name)
        except ImportError as error:
            raise InvalidTask(f"the task {path!r:.200} can't be imported: {error}") from error
        if isinstance(found, Task):
            return found
    raise InvalidTask(f"{path!r:.200} isn't a function with @task in this project or its installed apps")


def _is_of_project(module: str) -> bool:
    project = (getattr(settings, "SETTINGS_MODULE", None) or "").partition(".")[0]
    parts = module.split(".")
    if not all(parts) or "__main__" in parts:
        return False
    return parts[0] == project or apps.get_containing_app_config(module) is not None
