"""The client for the Quorate message broker.

Start with `Client`, which blocks, or with `AsyncClient` for asyncio. Both have the same methods. Failed requests raise
`QuorateError`. `quorate.v1` has the messages of the gRPC API, and `quorate.testing` starts throwaway clusters.
"""

from ._blocking import Client
from ._client import AsyncClient
from ._credentials import Tls
from ._envelope import Envelope, Opener, Sealer
from ._errors import PermanentError, QuorateError, RetryAfter
from ._keyring import Keyring, KeyService, SealingKey, Signer
from ._message import Blob, Message, MessageOptions, Payload, ReceivedMessage, Start
from ._publisher import AsyncPublisher, Published, Publisher
from ._retry import Exponential, Retry
from ._tracing import configure_tracing
lazy from . import v1
lazy from ._admin import (
    AsyncSubscriptions,
    AsyncTopics,
    CircuitBreaker,
    Compaction,
    DeadLetter,
    LocalRetention,
    Push,
    Redriven,
    Retention,
    Subscriptions,
    SubscriptionSettings,
    Topics,
    TopicSettings,
)
lazy from ._blobs import AsyncBlobs, Blobs
lazy from ._bus import AsyncBus, Bus
lazy from ._bus_handler import BusCall, HandlerOptions
lazy from ._delivery import AsyncDelivery, Delivery, Settled
lazy from ._message_status import AsyncMessages, Cancellation, Messages, MessageState, MessageStatus
lazy from ._middleware import Middleware
lazy from ._reader import AsyncReader, Reader
lazy from ._requests import AsyncReplier, Gathered, Replier, Request
lazy from ._saga import Saga, SagaCall, SagaFailure, SagaState, SagaStatus, Step
lazy from ._schedules import AsyncSchedules, Schedules, ScheduleSettings, ScheduleTiming
lazy from ._schemas import AsyncSchemas, SchemaCompatibility, Schemas, SchemaType
lazy from ._store import AsyncStore, Store
lazy from ._streams import Aggregate, AsyncStreams, Streams
lazy from ._subscriber import AsyncSubscriber, Subscriber
lazy from ._task import AsyncTask, AsyncTaskHandle, SentId, SubmitOptions, Task, TaskError, TaskHandle
lazy from ._transaction import AsyncTransaction, Committed, Transaction
lazy from ._watch import AsyncWatch, CaughtUp, Change, Deleted, Entry, Reset, Watch

__all__ = [
    "Aggregate",
    "AsyncBlobs",
    "AsyncBus",
    "AsyncClient",
    "AsyncDelivery",
    "AsyncMessages",
    "AsyncPublisher",
    "AsyncReader",
    "AsyncReplier",
    "AsyncSchedules",
    "AsyncSchemas",
    "AsyncStore",
    "AsyncStreams",
    "AsyncSubscriber",
    "AsyncSubscriptions",
    "AsyncTask",
    "AsyncTaskHandle",
    "AsyncTopics",
    "AsyncTransaction",
    "AsyncWatch",
    "Blob",
    "Blobs",
    "Bus",
    "BusCall",
    "Cancellation",
    "CaughtUp",
    "Change",
    "CircuitBreaker",
    "Client",
    "Committed",
    "Compaction",
    "DeadLetter",
    "Deleted",
    "Delivery",
    "Entry",
    "Envelope",
    "Exponential",
    "Gathered",
    "HandlerOptions",
    "KeyService",
    "Keyring",
    "LocalRetention",
    "Message",
    "MessageOptions",
    "MessageState",
    "MessageStatus",
    "Messages",
    "Middleware",
    "Opener",
    "Payload",
    "PermanentError",
    "Published",
    "Publisher",
    "Push",
    "QuorateError",
    "Reader",
    "ReceivedMessage",
    "Redriven",
    "Replier",
    "Request",
    "Reset",
    "Retention",
    "Retry",
    "RetryAfter",
    "Saga",
    "SagaCall",
    "SagaFailure",
    "SagaState",
    "SagaStatus",
    "ScheduleSettings",
    "ScheduleTiming",
    "Schedules",
    "SchemaCompatibility",
    "SchemaType",
    "Schemas",
    "Sealer",
    "SealingKey",
    "SentId",
    "Settled",
    "Signer",
    "Start",
    "Step",
    "Store",
    "Streams",
    "SubmitOptions",
    "Subscriber",
    "SubscriptionSettings",
    "Subscriptions",
    "Task",
    "TaskError",
    "TaskHandle",
    "Tls",
    "TopicSettings",
    "Topics",
    "Transaction",
    "Watch",
    "configure_tracing",
    "v1",
]


def _installed_version(name: str) -> str:
    if name != "__version__":
        raise AttributeError(f"module 'quorate' has no attribute {name!r}")
    # This import would slow down the start of every program.
    from importlib import metadata

    try:
        return metadata.version("quorate")
    except metadata.PackageNotFoundError:
        return "0+unknown"


__version__: str
# A type checker that sees `__getattr__` accepts any misspelled name.
globals()["__getattr__"] = _installed_version
