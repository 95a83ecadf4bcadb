import json
from collections.abc import Iterator

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from waiting import fails, on_event_loop, texts

from quorate import AsyncClient, Client, v1
from quorate._schemas import _descriptor_set

BOOK = json.dumps({"type": "object", "properties": {"pages": {"type": "integer"}, "title": {"type": "string"}}})
# The binary encoding of a record whose only field is the number 7.
SEVEN_IN_AVRO = b"\x0e"


@pytest.fixture
def books(client: Client) -> Iterator[None]:
    """The topic `books`, which enforces the schema `book`."""
    client.topics.create("books")
    client.schemas.put("book", "json", BOOK)
    client.schemas.set_for_topic("books", "book")
    yield
    client.schemas.delete("book", force=True)


def pages(client: Client) -> list[int]:
    return [json.loads(text)["pages"] for text in texts(client, "books")]


def avro(type: str) -> str:
    return json.dumps({"type": "record", "name": "Book", "fields": [{"name": "pages", "type": type}]})


def test_a_schema_is_revised_enforced_and_deleted(client: Client) -> None:
    schemas = client.schemas
    assert schemas.check("novel", "avro", avro("int"))
    with fails("RESOURCE_NOT_FOUND"):
        schemas.get("novel")
    first = schemas.put("novel", "avro", avro("int"))
    assert first.changed and not schemas.put("novel", "avro", avro("int")).changed
    with fails("SCHEMA_INCOMPATIBLE") as raised:
        schemas.put("novel", "avro", avro("string"))
    assert "pages" in raised.value.message
    schemas.put("novel", "avro", avro("string"), force=True)
    with pytest.raises(ValueError, match="revision_id is empty"):
        schemas.delete("novel", revision_id="")
    schemas.delete("novel", revision_id=first.revision_id)
    assert [it.definition for it in schemas.get("novel").revisions] == [avro("string")]
    assert "novel" in [it.name for it in schemas.list()]

    client.topics.create("books")
    bound = schemas.set_for_topic("books", "novel", encoding="json")
    assert bound == v1.TopicSchema(name="novel", encoding=v1.SchemaEncoding.SCHEMA_ENCODING_JSON, enforced=True)
    assert client.topics.get("books").schema == bound
    client.publish("books", {"pages": "many"})
    with fails("SCHEMA_VIOLATION"):
        client.publish("books", {"pages": 1})
    with fails("RESOURCE_UNUSABLE"):
        schemas.delete("novel")
    assert schemas.set_for_topic("books", None) is None
    client.publish("books", "anything")
    schemas.delete("novel")


def test_a_protobuf_schema_imports_a_file_and_names_its_message(client: Client) -> None:
    definition = """syntax = "proto3"; package shop; import "customer.proto";
        message Refund { int32 cents = 1; } message Order { Customer customer = 1; }"""
    files = FileDescriptorSet()
    files.file.add(name="customer.proto", package="shop", syntax="proto3").message_type.add(name="Customer")
    imports = files.SerializeToString()
    with fails("INVALID_ARGUMENT"):
        client.schemas.put("sale", "protobuf", definition)
    client.schemas.put("sale", "protobuf", definition, descriptor_set=imports, message_name="shop.Order")
    [revision] = client.schemas.get("sale").revisions
    assert (revision.descriptor_set, revision.message_name) == (imports, "shop.Order")

    client.topics.create("sales")
    client.schemas.set_for_topic("sales", "sale", encoding="json")
    client.publish("sales", {"customer": {}})
    with fails("SCHEMA_VIOLATION"):
        client.publish("sales", {"customer": 1})
    client.schemas.delete("sale", force=True)


def test_a_generated_class_is_a_schema(client: Client) -> None:
    client.schemas.put("revision", "protobuf", "", message_type=v1.SchemaRevision)
    assert not client.schemas.check("revision", "protobuf", "", message_type=v1.SchemaRevision)
    client.topics.create("revisions")
    client.schemas.set_for_topic("revisions", "revision", encoding="json")
    client.publish("revisions", {"createTime": "2020-01-01T00:00:00Z"})
    with fails("SCHEMA_VIOLATION"):
        client.publish("revisions", {"createTime": True})
    client.schemas.delete("revision", force=True)


def test_a_descriptor_set_has_each_file_once_and_after_its_imports() -> None:
    names: list[str] = []
    for file in FileDescriptorSet.FromString(_descriptor_set(v1.Topic.DESCRIPTOR.file)).file:
        assert file.name not in names and not file.name.startswith("google/protobuf/")
        assert all(it in names or it.startswith("google/protobuf/") for it in file.dependency)
        names.append(file.name)
    assert len(names) > 1 and names[-1] == "quorate/v1/topic.proto"


def test_wrong_arguments_of_a_put_are_refused(client: Client) -> None:
    with pytest.raises(ValueError, match="must be empty"):
        client.schemas.put("wrong", "protobuf", "message A {}", message_type=v1.Schema)
    with pytest.raises(ValueError, match="compatibility is 'none'"):
        client.schemas.put("wrong", "json", "{}", compatibility="none")  # type: ignore[arg-type]


@on_event_loop
async def test_backward_compatibility_lets_an_enum_grow(client: Client) -> None:
    def enum(letters: str) -> str:
        return json.dumps({"enum": list(letters)})

    async with AsyncClient() as aio:
        await aio.schemas.put("grade", "json", enum("ab"))
        with fails("SCHEMA_INCOMPATIBLE"):
            await aio.schemas.put("grade", "json", enum("abc"))
        await aio.schemas.put("grade", "json", enum("abc"), compatibility="backward")
        await aio.schemas.put("grade", "json", enum("abcd"))
        assert (await aio.schemas.get("grade")).compatibility == v1.SchemaCompatibility.SCHEMA_COMPATIBILITY_BACKWARD
        with fails("SCHEMA_INCOMPATIBLE"):
            await aio.schemas.put("grade", "json", enum("a"))
        await aio.schemas.delete("grade")


@pytest.mark.parametrize("batch_messages", [1, 7, 1_000])
@pytest.mark.parametrize("has_ids", [False, True])
@pytest.mark.parametrize("pauses", [False, True])
@on_event_loop
async def test_a_violation_fails_alone(
    client: Client, books: None, batch_messages: int, has_ids: bool, pauses: bool
) -> None:
    # A refusal lists the messages with one fault, so the second fault is found in a batch that is already shorter.
    wrong_fields = {8: "pages", 9: "pages", 14: "title", 27: "pages"}
    async with AsyncClient() as aio:
        publisher = aio.publisher("books", batch_messages=batch_messages, pause_keys_on_failure=pauses)
        receipts = [
            await publisher.send(
                {wrong_fields[n]: True} if n in wrong_fields else {"pages": n},
                ordering_key=f"k{n % 4}",
                deduplication_id=str(n) if has_ids else None,
            )
            for n in range(28)
        ]
        with fails("SCHEMA_VIOLATION"):
            await publisher.flush()
        stored: list[int] = []
        for n, receipt in enumerate(receipts):
            if n in wrong_fields:
                with fails("SCHEMA_VIOLATION") as raised:
                    receipt.result()
                assert wrong_fields[n] in raised.value.message
            elif (pauses or not has_ids) and any(wrong < n and wrong % 4 == n % 4 for wrong in wrong_fields):
                with fails("KEY_PAUSED"):
                    receipt.result()
            else:
                assert (receipt.result().offset, receipt.result().duplicate) == (len(stored), False)
                stored.append(n)
        # A refused message hasn't used up its id.
        await publisher.publish({"pages": 8}, deduplication_id="8" if has_ids else None)
    assert pages(client) == [*stored, 8]


@on_event_loop
async def test_more_violations_than_one_refusal_lists(client: Client, books: None) -> None:
    async with AsyncClient() as aio:
        publisher = aio.publisher("books", batch_messages=10_000)
        for n in range(2_000):
            await publisher.send({"pages": "odd" if n % 2 else n})
        with fails("SCHEMA_VIOLATION"):
            await publisher.flush()
    assert pages(client) == list(range(0, 2_000, 2))


def test_a_violation_fails_its_whole_transaction(client: Client, books: None) -> None:
    with fails("SCHEMA_VIOLATION") as raised, client.transaction() as transaction:
        transaction.publish("books", {"pages": 1})
        transaction.publish("books", {"pages": "wrong"})
    assert "pages" in raised.value.message
    with client.transaction() as transaction:
        transaction.publish("books", {"pages": 2})
    assert pages(client) == [2]


def test_forward_compatibility_lets_an_enum_shrink(client: Client) -> None:
    def enum(letters: str) -> str:
        return json.dumps({"enum": list(letters)})

    client.schemas.put("size", "json", enum("sml"))
    with fails("SCHEMA_INCOMPATIBLE"):
        client.schemas.put("size", "json", enum("sm"))
    client.schemas.put("size", "json", enum("sm"), compatibility="forward")
    assert client.schemas.get("size").compatibility == v1.SchemaCompatibility.SCHEMA_COMPATIBILITY_FORWARD
    with fails("SCHEMA_INCOMPATIBLE"):
        client.schemas.put("size", "json", enum("smx"))
    client.schemas.delete("size")


def test_the_binary_encoding_replaces_json(client: Client) -> None:
    client.topics.create("books")
    client.schemas.put("volume", "avro", avro("int"))
    client.schemas.set_for_topic("books", "volume", encoding="json")
    with fails("SCHEMA_VIOLATION"):
        client.publish("books", SEVEN_IN_AVRO)

    client.schemas.set_for_topic("books", "volume", encoding="binary")
    client.publish("books", SEVEN_IN_AVRO)
    with fails("SCHEMA_VIOLATION"):
        client.publish("books", {"pages": 7})
    client.schemas.delete("volume", force=True)


def test_a_message_is_decoded_by_its_own_revision_or_else_by_the_newest(client: Client) -> None:
    client.topics.create("books")
    old = client.schemas.put("edition", "avro", avro("int")).revision_id
    new = client.schemas.put("edition", "avro", avro("int").replace("pages", "year"), force=True).revision_id
    client.schemas.set_for_topic("books", "edition")

    messages = [v1.EncodedMessage(data=SEVEN_IN_AVRO, revision_id=id) for id in (old, "", "unknown")]
    response = client.call(v1.DecodeMessagesRequest(topic="books", messages=messages), v1.DecodeMessagesResponse)
    decoded = [(it.revision_id, json.loads(it.json)) for it in response.messages]
    assert decoded == [(old, {"pages": 7}), (new, {"year": 7}), (new, {"year": 7})]
    client.schemas.delete("edition", force=True)


def test_schemas_are_listed_in_pages(client: Client) -> None:
    for name in ("atlas", "bible", "comic"):
        client.schemas.put(name, "json", BOOK)
    # Other tests may have left schemas on the shared node.
    names = [it.name for it in client.schemas.list()]
    first = client.call(v1.ListSchemasRequest(page_size=2), v1.ListSchemasResponse)
    rest = client.call(v1.ListSchemasRequest(page_token=first.next_page_token), v1.ListSchemasResponse)
    pages = [[it.name for it in page.schemas] for page in (first, rest)]
    assert (pages, rest.next_page_token) == ([names[:2], names[2:]], "")
    for name in ("atlas", "bible", "comic"):
        client.schemas.delete(name)


def test_a_quota_limits_the_schemas_of_its_scope_but_not_their_revisions(client: Client) -> None:
    def set_quota(schemas: int) -> None:
        client.call(v1.SetQuotaRequest(quota=v1.Quota(scope="library.*", schemas=schemas)), v1.SetQuotaResponse)

    set_quota(1)
    client.schemas.put("library.book", "avro", avro("int"))
    client.schemas.put("library.book", "avro", avro("string"), force=True)
    client.schemas.put("shop.book", "json", BOOK)
    with fails("QUOTA_EXCEEDED"):
        client.schemas.put("library.map", "json", BOOK)
    set_quota(0)
    client.schemas.put("library.map", "json", BOOK)
    for name in ("library.book", "library.map", "shop.book"):
        client.schemas.delete(name)
