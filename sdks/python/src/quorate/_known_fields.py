"""Refuses a request with a setting that its node doesn't know.

The node would ignore the field, and create something else than was asked for. gRPC's reflection tells which fields a
node of any release knows.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import grpc
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto
from google.protobuf.message import DecodeError, Message

from . import _process, v1
from ._connections import serialize
from ._errors import error_for, from_status
from .v1._reflection_pb2 import ReflectionRequest, ReflectionResponse

REQUESTS_WITH_SETTINGS = (
    v1.CreateTopicRequest,
    v1.UpdateTopicRequest,
    v1.CreateSubscriptionRequest,
    v1.UpdateSubscriptionRequest,
    v1.SetQuotaRequest,
    v1.PutSchemaRequest,
    v1.ListMessagesRequest,
    v1.PutScheduleRequest,
)

_METHOD = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"


async def check_fields(
    channel: grpc.aio.Channel, metadata: Sequence[tuple[str, str]], request: Message, timeout: float
) -> None:
    """Fails with `NOT_YET_SUPPORTED` if the node doesn't know a field that the request sets, or names in its mask."""
    known: dict[str, set[int]] = {}
    for type_name, field in _used_fields(_required(request)):
        if type_name not in known:
            for file in await _files_with(channel, metadata, type_name, timeout):
                known.update(_field_numbers(file.package, file.message_type))
        if type_name not in known:
            # Without reflection, as behind some proxies, nothing is known about the node.
            return
        if field.number not in known[type_name]:
            text = f"the node runs an older version, which doesn't know the setting `{field.name}`; nothing was changed"
            raise replace(error_for("NOT_YET_SUPPORTED", text), metadata={"field": field.name})


def _required(request: Message) -> Message:
    """Returns the part of a request that its node must know."""
    if isinstance(request, v1.ListMessagesRequest):
        return v1.ListMessagesRequest(
            subscription=request.subscription, states=request.states, newest_first=request.newest_first
        )
    if isinstance(request, v1.PutScheduleRequest):
        if not request.schedule.HasField("start_time"):
            return v1.PutScheduleRequest()
        return v1.PutScheduleRequest(schedule=v1.Schedule(start_time=request.schedule.start_time))
    if not isinstance(request, v1.PutSchemaRequest):
        return request
    required = v1.PutSchemaRequest(descriptor_set=request.descriptor_set, message_name=request.message_name)
    # A node that doesn't know the field checks both directions.
    if request.compatibility != v1.SchemaCompatibility.SCHEMA_COMPATIBILITY_FULL:
        required.compatibility = request.compatibility
    return required


def _used_fields(message: Message) -> Iterator[tuple[str, FieldDescriptor]]:
    """Yields each field with the name of its message type, and before the fields within it."""
    descriptor = message.DESCRIPTOR
    if descriptor.file.package != "quorate.v1":
        return
    for field, value in message.ListFields():
        yield descriptor.full_name, field
        if field.name == "update_mask":
            # An update's first field is its resource. The mask also names the settings that it removes.
            resource: Any = descriptor.fields_by_number[1].message_type
            yield from ((resource.full_name, it) for it in resource.fields if it.name in value.paths)
        elif field.message_type:
            values = [value] if isinstance(value, Message) else value.values() if isinstance(value, Mapping) else value
            for inner in values:
                if isinstance(inner, Message):
                    yield from _used_fields(inner)


async def _files_with(
    channel: grpc.aio.Channel, metadata: Sequence[tuple[str, str]], type_name: str, timeout: float
) -> list[FileDescriptorProto]:
    """Asks a node for the file that declares a type. Returns none if it doesn't tell."""
    rpc: Any = channel.unary_stream(_METHOD, serialize, ReflectionResponse.FromString)
    call = rpc(ReflectionRequest(file_containing_symbol=type_name), metadata=metadata, timeout=timeout)
    try:
        files = [file async for response in call for file in response.file_descriptor_response.file_descriptor_proto]
        return [FileDescriptorProto.FromString(file) for file in files]
    except DecodeError:
        return []
    except _process.runtime.aio.AioRpcError as status:
        error = from_status(status)
        if error.retryable:
            raise replace(error, maybe_executed=False) from None
        return []
    finally:
        call.cancel()


def _field_numbers(scope: str, messages: Iterable[DescriptorProto]) -> Iterator[tuple[str, set[int]]]:
    for message in messages:
        name = f"{scope}.{message.name}"
        yield name, {field.number for field in message.field}
        yield from _field_numbers(name, message.nested_type)
