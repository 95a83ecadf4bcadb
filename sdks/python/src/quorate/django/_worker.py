"""Runs one attempt of a Django task."""

import os
import socket
from traceback import format_exception
from typing import Any

from django import db
from django.tasks import TaskContext, TaskResult, TaskResultStatus
from django.tasks.base import TaskError
from django.tasks.signals import task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json

from .._bus_handler import BusCall
from .._errors import PermanentError, QuorateError, logger
from .._payload import to_json
from ._backend import Backend
from ._record import Record, attempts_key

# These keep a record well within the size of a store's value.
_ERRORS_MAX = 20
_TRACEBACK_CHARACTERS_MAX = 10_000


def run_attempt(backend: Backend, sent: Record, call: BusCall) -> Record:
    """Returns the task's result, which the bus stores. Database connections are treated as in a request."""
    record = _with_history(backend, sent, call.message_id)
    record.last_attempted_at, record.finished_at = timezone.now(), None
    record.started_at = record.started_at or record.last_attempted_at
    # Django counts attempts by their workers, and an earlier one may have left no note.
    record.worker_ids += [""] * (call.attempt - 1 - len(record.worker_ids))
    record.worker_ids.append(backend.options.get("consumer_name") or f"{socket.gethostname()}:{os.getpid()}")
    running = record.as_result(backend.alias, call.message_id, TaskResultStatus.RUNNING)
    _note(backend, record, call.message_id)

    db.reset_queries()
    db.close_old_connections()
    try:
        task_started.send_robust(type(backend), task_result=running)
        record.return_value = _call(running)
    except BaseException as error:
        record.errors = [*record.errors, _described(error)][-_ERRORS_MAX:]
        if call.attempts_left == 0 or isinstance(error, PermanentError):
            _finish(backend, record, call.message_id, TaskResultStatus.FAILED)
        _note(backend, record, call.message_id)
        raise
    else:
        _finish(backend, record, call.message_id, TaskResultStatus.SUCCESSFUL)
        return record
    finally:
        db.close_old_connections()


def _call(running: TaskResult[..., Any]) -> Any:
    context = [TaskContext(task_result=running)] if running.task.takes_context else []
    returned = running.task.call(*context, *running.args, **running.kwargs)
    try:
        value = normalize_json(returned)
        to_json(value)
    except (TypeError, ValueError) as error:
        raise PermanentError(f"the result of {running.task.module_path} can't be written as JSON: {error}") from error
    return value


def _finish(backend: Backend, record: Record, id: str, status: TaskResultStatus) -> None:
    record.finished_at = timezone.now()
    task_finished.send_robust(type(backend), task_result=record.as_result(backend.alias, id, status))


def _described(error: BaseException) -> TaskError:
    traceback = "".join(format_exception(error))[-_TRACEBACK_CHARACTERS_MAX:].encode(errors="replace").decode()
    return TaskError(exception_class_path=f"{type(error).__module__}.{type(error).__qualname__}", traceback=traceback)


def _with_history(backend: Backend, sent: Record, id: str) -> Record:
    try:
        noted = backend._stored(attempts_key(id))
    except QuorateError as error:
        logger().warning("can't read the earlier attempts of task %s: %s", id, error)
        return sent
    # After a restore, an id can be given out again. Only the message says what to run.
    if noted and noted.enqueued_at == sent.enqueued_at:
        sent.started_at, sent.worker_ids, sent.errors = noted.started_at, noted.worker_ids, noted.errors
    return sent


def _note(backend: Backend, record: Record, id: str) -> None:
    """The notes only inform `get_result`, so their failure must not cost an attempt."""
    try:
        backend._shared.results.put(attempts_key(id), record)
    except QuorateError as error:
        logger().warning("can't record an attempt of task %s: %s", id, error)
