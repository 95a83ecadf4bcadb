"""Schemas, and the topics that enforce them. Results are the messages of `quorate.v1`."""

from collections.abc import Sequence
from typing import Any, Literal, cast
lazy import json

lazy from google.protobuf.descriptor import FileDescriptor
lazy from google.protobuf.descriptor_pb2 import FileDescriptorSet
lazy from google.protobuf.message import Message

from . import _core
from ._call import all_pages, call
from ._errors import chosen
from ._sync import _blocking, _Wrapper
lazy from . import v1

SchemaType = Literal["avro", "protobuf", "json"]
"""The language of a definition: Avro, Protocol Buffers or JSON Schema."""

SchemaCompatibility = Literal["full", "backward", "forward"]
"""Backward: new readers can read old messages. Forward: old readers can read new messages. Full: both."""

type _MessageType = type[Message]
# An Avro union is a list.
_Definition = str | dict[str, Any] | list[Any]

_TYPES = {"avro": "SCHEMA_TYPE_AVRO", "protobuf": "SCHEMA_TYPE_PROTOCOL_BUFFER", "json": "SCHEMA_TYPE_JSON_SCHEMA"}
_COMPATIBILITIES = {
    "full": "SCHEMA_COMPATIBILITY_FULL",
    "backward": "SCHEMA_COMPATIBILITY_BACKWARD",
    "forward": "SCHEMA_COMPATIBILITY_FORWARD",
    None: None,
}
_ENCODINGS = {"json": "SCHEMA_ENCODING_JSON", "binary": "SCHEMA_ENCODING_BINARY", None: None}


class AsyncSchemas:
    """Administers schemas. This is `client.schemas`."""

    def __init__(self, core: _core.Client) -> None:
        self._core = core

    async def put(
        self,
        name: str,
        type: SchemaType,
        definition: _Definition,
        *,
        force: bool = False,
        compatibility: SchemaCompatibility | None = None,
        descriptor_set: bytes = b"",
        message_name: str = "",
        message_type: _MessageType | None = None,
    ) -> v1.PutSchemaResponse:
        """Creates a schema, or adds a revision. A revision that has this definition already becomes the newest instead.

        `SCHEMA_INCOMPATIBLE`: the readers or the messages of an earlier revision wouldn't fit. `force` allows that.

        Args:
            definition: The schema's text. An Avro schema or a JSON Schema may also be a `dict`, which is sent as JSON.
            compatibility: Applies to this revision and to later ones. By default the schema keeps its setting, and a
                new schema gets "full".
            descriptor_set: An encoded `FileDescriptorSet` with the files that a Protobuf definition imports. If the
                definition is empty, the set's last file takes its place.
            message_name: The Protobuf message that is checked, with or without its package. By default the first.
            message_type: A generated Protobuf class, which supplies `descriptor_set` and `message_name`. The definition
                must be empty.
        """
        request = _put_request(name, type, definition, force, compatibility, descriptor_set, message_name, message_type)
        return await call(self._core, request, v1.PutSchemaResponse)

    async def check(
        self,
        name: str,
        type: SchemaType,
        definition: _Definition,
        *,
        force: bool = False,
        compatibility: SchemaCompatibility | None = None,
        descriptor_set: bytes = b"",
        message_name: str = "",
        message_type: _MessageType | None = None,
    ) -> bool:
        """Raises what `put` would, and returns whether it would change the schema. Changes nothing."""
        request = _put_request(name, type, definition, force, compatibility, descriptor_set, message_name, message_type)
        request.validate_only = True
        return (await call(self._core, request, v1.PutSchemaResponse)).changed

    async def get(self, name: str) -> v1.Schema:
        """Returns a schema with its revisions, the oldest first. `RESOURCE_NOT_FOUND`: there is no such schema."""
        return (await call(self._core, v1.GetSchemaRequest(name=name), v1.GetSchemaResponse)).schema

    async def list(self) -> Sequence[v1.Schema]:
        """Returns the schemas that the caller may see, without their definitions."""
        pages = await all_pages(self._core, v1.ListSchemasRequest(), v1.ListSchemasResponse)
        return [item for page in pages for item in page.schemas]

    async def delete(self, name: str, *, revision_id: str | None = None, force: bool = False) -> None:
        """Deletes a schema, or one of its revisions. `RESOURCE_UNUSABLE`: a topic enforces the schema.

        `force` deletes it all the same. Such a topic then refuses all messages until it gets another schema, or none.
        """
        if revision_id == "":
            raise ValueError("revision_id is empty; leave it out to delete the whole schema")
        request = v1.DeleteSchemaRequest(name=name, revision_id=revision_id or "", force=force)
        await call(self._core, request, v1.DeleteSchemaResponse, idempotent=False)

    async def set_for_topic(
        self,
        topic: str,
        schema: str | None,
        *,
        encoding: Literal["json", "binary"] | None = None,
        registry_header: bool = False,
    ) -> v1.TopicSchema | None:
        """Makes a topic enforce a schema from now on, or none. Other messages then fail with `SCHEMA_VIOLATION`.

        Args:
            encoding: By default the topic's present encoding of this schema. Without one, it is JSON for a JSON Schema,
                and otherwise binary.
            registry_header: Each message begins with the header of Kafka's schema registries.
        """
        wire_encoding = chosen("encoding", encoding, _ENCODINGS)
        wire = None
        if schema is not None:
            wire = v1.TopicSchema(name=schema, encoding=wire_encoding, registry_header=registry_header)
        reply = await call(self._core, v1.SetTopicSchemaRequest(topic=topic, schema=wire), v1.SetTopicSchemaResponse)
        return reply.schema if reply.HasField("schema") else None


class Schemas(_Wrapper[AsyncSchemas]):
    __doc__ = AsyncSchemas.__doc__
    put = _blocking(AsyncSchemas.put)
    check = _blocking(AsyncSchemas.check)
    get = _blocking(AsyncSchemas.get)
    list = _blocking(AsyncSchemas.list)
    delete = _blocking(AsyncSchemas.delete)
    set_for_topic = _blocking(AsyncSchemas.set_for_topic)


def _put_request(
    name: str,
    type: SchemaType,
    definition: _Definition,
    force: bool,
    compatibility: SchemaCompatibility | None,
    descriptor_set: bytes,
    message_name: str,
    message_type: _MessageType | None,
) -> v1.PutSchemaRequest:
    if message_type is not None:
        if definition or descriptor_set or message_name:
            raise ValueError("with message_type, definition, descriptor_set and message_name must be empty")
        descriptor = message_type.DESCRIPTOR
        # The stubs declare the native and the pure descriptor as unrelated classes, which have the same members.
        file = cast(FileDescriptor, descriptor.file)
        descriptor_set, message_name = _descriptor_set(file), descriptor.full_name
    return v1.PutSchemaRequest(
        name=name,
        type=chosen("type", type, _TYPES),
        definition=_text_of(definition, type),
        force=force,
        compatibility=chosen("compatibility", compatibility, _COMPATIBILITIES),
        descriptor_set=descriptor_set,
        message_name=message_name,
    )


def _text_of(definition: _Definition, type: SchemaType) -> str:
    if isinstance(definition, dict | list) and type != "protobuf":
        return json.dumps(definition, ensure_ascii=False)
    if definition is not None and not isinstance(definition, str | bytes):
        wanted = "the text of a .proto file" if type == "protobuf" else "the schema's text, or a dict"
        raise TypeError(f"definition is {definition!r:.80}; it must be {wanted}")
    return definition


def _descriptor_set(last: FileDescriptor) -> bytes:
    """Encodes a file after all that it imports, directly or not."""
    files, seen = FileDescriptorSet(), set[str]()

    def add(file: FileDescriptor) -> None:
        seen.add(file.name)
        for imported in file.dependencies:
            # Nodes have the well-known types. A copy would make a new revision out of an upgrade of `protobuf`.
            if imported.name not in seen and not imported.name.startswith("google/protobuf/"):
                add(imported)
        files.file.add().ParseFromString(file.serialized_pb)

    add(last)
    return files.SerializeToString(deterministic=True)
