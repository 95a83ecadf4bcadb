"""The client for the Quorate message broker.

Start with `Client`, which blocks, or with `AsyncClient` for asyncio. Both have the same methods. Failed requests raise
`QuorateError`. `quorate.v1` has the messages of the gRPC API, and `quorate.testing` starts throwaway clusters.
"""

from . import v1
from ._admin import (
    AsyncSubscriptions,
    AsyncTopics,
    CircuitBreaker,
    Compaction,
    DeadLetter,
    Exponential,
    LocalRetention,
    Push,
    Redriven,
    Retention,
    Retry,
    SubscriptionSettings,
    TopicSettings,
)
from ._blobs import AsyncBlobs
from ._blocking import (
    Blobs,
    Bus,
    Client,
    Delivery,
    Messages,
    Publisher,
    Reader,
    Replier,
    Schedules,
    Schemas,
    Store,
    Streams,
    Subscriber,
    Subscriptions,
    Topics,
    Transaction,
    Watch,
)
from ._bus import AsyncBus
from ._bus_handler import BusCall, HandlerOptions
from ._client import AsyncClient
from ._credentials import Tls
from ._delivery import AsyncDelivery
from ._envelope import Envelope, Opener, Sealer
from ._errors import PermanentError, QuorateError
from ._keyring import Keyring, KeyService, SealingKey, Signer
from ._message import Blob, Message, MessageOptions, Payload, ReceivedMessage, Start
from ._message_status import AsyncMessages, Cancellation, MessageState, MessageStatus
from ._publisher import AsyncPublisher, Published
from ._reader import AsyncReader
from ._requests import AsyncReplier, Gathered, Request
from ._saga import Saga, SagaCall, SagaFailure, SagaState, SagaStatus, Step
from ._schedules import AsyncSchedules, ScheduleSettings, ScheduleTiming
from ._schemas import AsyncSchemas, SchemaCompatibility, SchemaType
from ._store import AsyncStore
from ._streams import Aggregate, AsyncStreams
from ._subscribe_stream import Settled
from ._subscriber import AsyncSubscriber
from ._tracing import configure_tracing
from ._transaction import AsyncTransaction, Committed
from ._watch import AsyncWatch, CaughtUp, Change, Deleted, Entry, Reset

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
    "Settled",
    "Signer",
    "Start",
    "Step",
    "Store",
    "Streams",
    "Subscriber",
    "SubscriptionSettings",
    "Subscriptions",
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
