"""Where a reader starts and ends."""

import asyncio
import os

from proxy import proxies
from waiting import on_event_loop, texts, until

from quorate import AsyncClient, Client, Compaction, v1


def test_a_reader_reads_on_to_the_messages_that_replace_those_before_its_end(client: Client) -> None:
    def hide_the_last_message(_node: int, method: str, request: bytes, response: bytes) -> bytes:
        """Makes it seem that the last message was published, and the topic compacted, after the reader's start."""
        if method == "Read" and v1.ReadRequest.FromString(request).partitions[0].start.HasField("latest"):
            return v1.ReadResponse(end=v1.ReadResponse.EndOfPartition(end_offset=2)).SerializeToString()
        return response

    client.topics.create("prices", compaction=Compaction())
    for text in ("tea 1", "milk 1", "tea 2"):
        client.publish("prices", text, ordering_key=text.split()[0])
    with proxies([os.environ["QUORATE_SERVER"]], hide_the_last_message) as servers, Client(servers) as proxied:
        assert texts(proxied, "prices") == ["tea 1", "milk 1"]
        client.topics.compact("prices")
        until(lambda: texts(client, "prices") == ["milk 1", "tea 2"])
        assert texts(proxied, "prices") == ["milk 1", "tea 2"]


def test_positions_count_only_the_messages_that_were_returned(client: Client) -> None:
    client.topics.create("log", partitions=2)
    for number in range(6):
        client.publish("log", number, partition=number % 2)
    with client.reader("log", partitions=[0]) as reader:
        assert (next(reader).json(), reader.positions) == (0, {0: 1})
    assert list(reader) == list(client.reader("log", partitions=[])) == []
    resumed = client.reader("log", start=2, positions=reader.positions, stop_at_end=True)
    assert sorted(it.json() for it in resumed) == [2, 4, 5]


@on_event_loop
async def test_a_cancelled_read_loses_nothing_and_closing_ends_a_waiting_one(client: Client) -> None:
    client.topics.create("log")
    async with AsyncClient() as aio, aio.reader("log", start="latest") as reader:
        cancelled = asyncio.ensure_future(anext(reader))
        await aio.topics.get("log")
        cancelled.cancel()
        await aio.publish("log", "new")
        assert (await anext(reader)).text == "new"

        waiting = asyncio.ensure_future(anext(reader, None))
        await aio.topics.get("log")
        await reader.close()
        assert await waiting is None
