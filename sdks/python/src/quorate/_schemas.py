"""Schemas, and the topics that enforce them. Results are the messages of `quorate.v1`."""

from collections.abc import Sequence
from typing import Literal

from . import v1
from ._cluster import Cluster

SchemaType = Literal["avro", "protobuf", "json"]
"""The language of a definition: Avro, Protocol Buffers or JSON Schema."""

_TYPES = {
    "avro": v1.SchemaType.SCHEMA_TYPE_AVRO,
    "protobuf": v1.SchemaType.SCHEMA_TYPE_PROTOCOL_BUFFER,
    "json": v1.SchemaType.SCHEMA_TYPE_JSON_SCHEMA,
}
_ENCODINGS = {
    None: v1.SchemaEncoding.SCHEMA_ENCODING_UNSPECIFIED,
    "json": v1.SchemaEncoding.SCHEMA_ENCODING_JSON,
    "binary": v1.SchemaEncoding.SCHEMA_ENCODING_BINARY,
}


class AsyncSchemas:
    """Administers schemas. This is `client.schemas`."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    async def put(self, name: str, type: SchemaType, definition: str, *, force: bool = False) -> v1.PutSchemaResponse:
        """Creates a schema, or adds a revision unless the newest has this definition.

        `SCHEMA_INCOMPATIBLE`: the readers or the messages of an earlier revision wouldn't fit. `force` allows that.
        """
        return await self._cluster.call(_put_request(name, type, definition, force), v1.PutSchemaResponse)

    async def check(self, name: str, type: SchemaType, definition: str, *, force: bool = False) -> bool:
        """Raises what `put` would, and returns whether it would add a revision. Changes nothing."""
        request = _put_request(name, type, definition, force)
        request.validate_only = True
        return (await self._cluster.call(request, v1.PutSchemaResponse)).changed

    async def get(self, name: str) -> v1.Schema:
        """Returns a schema with its revisions, the oldest first. `RESOURCE_NOT_FOUND`: there is no such schema."""
        return (await self._cluster.call(v1.GetSchemaRequest(name=name), v1.GetSchemaResponse)).schema

    async def list(self) -> Sequence[v1.Schema]:
        """Returns the schemas that the caller may see, without their definitions."""
        schemas: list[v1.Schema] = []
        request = v1.ListSchemasRequest(page_size=1_000)
        while True:
            page = await self._cluster.call(request, v1.ListSchemasResponse)
            schemas += page.schemas
            if not page.next_page_token:
                return schemas
            request.page_token = page.next_page_token

    async def delete(self, name: str, *, revision_id: str | None = None, force: bool = False) -> None:
        """Deletes a schema, or one of its revisions. `RESOURCE_UNUSABLE`: a topic enforces the schema.

        `force` deletes it all the same. Such a topic then refuses all messages until it gets another schema, or none.
        """
        if revision_id == "":
            raise ValueError("revision_id is empty; leave it out to delete the whole schema")
        request = v1.DeleteSchemaRequest(name=name, revision_id=revision_id or "", force=force)
        await self._cluster.call(request, v1.DeleteSchemaResponse, idempotent=False)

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
        if encoding not in _ENCODINGS:
            raise ValueError(f"encoding is {encoding!r}; it must be 'json', 'binary' or None")
        wire = None
        if schema is not None:
            wire = v1.TopicSchema(name=schema, encoding=_ENCODINGS[encoding], registry_header=registry_header)
        reply = await self._cluster.call(v1.SetTopicSchemaRequest(topic=topic, schema=wire), v1.SetTopicSchemaResponse)
        return reply.schema if reply.HasField("schema") else None


def _put_request(name: str, type: SchemaType, definition: str, force: bool) -> v1.PutSchemaRequest:
    if type not in _TYPES:
        raise ValueError(f"type is {type!r}; it must be 'avro', 'protobuf' or 'json'")
    return v1.PutSchemaRequest(name=name, type=_TYPES[type], definition=definition, force=force)
