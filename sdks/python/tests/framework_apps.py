"""The sources of a small Celery application and of a Django project, which share the bus `shop`."""

CELERY = {
    "tasks.py": """
import os, pathlib, time
from celery import Celery
from kombu import Exchange, Queue

app = Celery("tasks", broker="quorate://shop")
app.conf.task_queues = [Queue("celery"), Queue("other", Exchange("bank", "topic"), "pay.#")]
app.conf.task_routes = {"tasks.flaky": {"exchange": "bank", "routing_key": "pay.card"}}
app.conf.broker_transport = "quorate.celery:Transport"
app.conf.result_backend = "quorate.celery:Backend"
app.conf.task_acks_late = True
app.conf.result_expires = 7200

@app.task
def square(number):
    time.sleep(0.05)
    return number * number

@app.task
def total(numbers):
    return sum(numbers)

@app.task(bind=True, autoretry_for=[OSError], default_retry_delay=0.1, max_retries=2)
def flaky(self, failures):
    if self.request.retries < failures:
        raise OSError("the bank is closed")
    return self.request.retries

@app.task
def held(name):
    pathlib.Path(name + ".started").touch()
    while not os.path.exists("go"):
        time.sleep(0.05)
    return name
""",
}

DJANGO = {
    "manage.py": """
import os
from django.core.management import execute_from_command_line

os.environ["DJANGO_SETTINGS_MODULE"] = "shop.settings"
execute_from_command_line()
""",
    "shop/__init__.py": "",
    "shop/settings.py": """
INSTALLED_APPS = ["billing", "quorate.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
LOGGING = {
    "version": 1,
    "handlers": {"file": {"class": "logging.FileHandler", "filename": "log"}},
    "loggers": {"quorate": {"handlers": ["file"]}},
}
OPTIONS = {"bus": "shop", "attempts": 3, "retry": 0.1}
TASKS = {"default": {"BACKEND": "quorate.django.Backend", "QUEUES": ["default", "reports"], "OPTIONS": OPTIONS}}
""",
    "billing/__init__.py": "",
    "billing/models.py": """
from django.db import models

class Entry(models.Model):
    text = models.TextField()
""",
    "billing/tasks.py": """
import os, pathlib, time
import quorate
from django.db import connection
from django.dispatch import receiver
from django.tasks import signals, task
from .models import Entry

@receiver([signals.task_enqueued, signals.task_started, signals.task_finished])
def log(task_result, **_):
    with open(task_result.id + ".signals", "a") as file:
        print(task_result.status, file=file)

@task
def square(number):
    time.sleep(0.05)
    return number * number

@task(takes_context=True)
def flaky(context, *, failures):
    if context.attempt <= failures:
        raise OSError("the bank is closed")
    return [context.attempt, context.task_result.id]

@task
def refuse():
    raise quorate.PermanentError("no card")

@task
def unwritable():
    return object()

@task(queue_name="reports")
async def write(text):
    return (await Entry.objects.acreate(text=text)).pk

@task(queue_name="reports")
def finds_a_connection():
    found = connection.connection is not None
    connection.ensure_connection()
    return found

@task
def held():
    while not os.path.exists("go"):
        time.sleep(0.05)

def undeclared():
    pathlib.Path("ran").touch()
""",
    "stranger.py": "open('ran', 'w')",
    "prelude.py": """
import os, time, django

os.environ["DJANGO_SETTINGS_MODULE"] = "shop.settings"
django.setup()
from billing.tasks import *

def reached(result, *states):
    while result.status not in (states or ("SUCCESSFUL", "FAILED")):
        time.sleep(0.05)
        result.refresh()
    return result
""",
}

# For the project's settings. It writes the name of each span to a file.
DJANGO_TRACING = """
import quorate
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider, export

provider = TracerProvider()
exporter = export.ConsoleSpanExporter(out=open("spans", "a"), formatter=lambda span: span.name + "\\n")
provider.add_span_processor(export.SimpleSpanProcessor(exporter))
trace.set_tracer_provider(provider)
quorate.configure_tracing(spans=True)
"""

# For each line of input, it submits a task through each framework.
SENDER = """
import sys, tasks
from prelude import *

for line in sys.stdin:
    print(tasks.square.delay(int(line)).id, square.enqueue(int(line)).id)
"""
