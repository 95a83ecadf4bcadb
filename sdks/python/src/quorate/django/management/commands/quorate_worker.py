"""The command `manage.py quorate_worker`."""

from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.tasks import DEFAULT_TASK_BACKEND_ALIAS, task_backends
from django.tasks.exceptions import InvalidTaskBackend

from quorate import BusCall, QuorateError
from quorate.django._backend import Backend
from quorate.django._record import Record, bus_task_name
from quorate.django._worker import run_attempt


class Command(BaseCommand):
    help = "Runs the tasks of a Quorate backend until Ctrl-C or SIGTERM, and then lets the running ones finish."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--backend", default=DEFAULT_TASK_BACKEND_ALIAS, help="an alias in the setting TASKS")
        parser.add_argument("--queue", action="append", help="may be repeated; default: all of the backend's QUEUES")
        parser.add_argument("--concurrency", type=int, default=8, help="tasks at once for each queue; default: 8")

    def handle(self, *args: Any, **options: Any) -> None:
        backend = _backend(options["backend"])
        queues = sorted(set(options["queue"] or backend.queues))
        if not queues:
            raise CommandError("the backend's QUEUES is empty, so name the queues with --queue")
        if backend.queues and (unknown := set(queues) - backend.queues):
            raise CommandError(f"--queue is {min(unknown)!r}; it must be one of {', '.join(sorted(backend.queues))}")

        def run(sent: Record, call: BusCall) -> Record:
            return run_attempt(backend, sent, call)

        # As a handler's options, these also change a subscription that exists.
        retries = {name: backend.options[name] for name in ("attempts", "retry") if name in backend.options}
        try:
            bus = backend._shared.bus
            for queue in queues:
                name = bus_task_name(queue)
                bus.register_task_handler(name, run, result=True, concurrency=options["concurrency"], **retries)
            bus.start()
            self.stdout.write(f"Running the tasks of these queues: {', '.join(queues)}")
            self.stdout.flush()
            bus.run()
        except (QuorateError, ValueError) as error:
            raise CommandError(error) from error


def _backend(alias: str) -> Backend:
    try:
        backend = task_backends[alias]
    except InvalidTaskBackend as error:
        raise CommandError(error) from error
    if not isinstance(backend, Backend):
        raise CommandError(f"TASKS[{alias!r}] is a {type(backend).__name__}; it must be a quorate.django.Backend")
    return backend
