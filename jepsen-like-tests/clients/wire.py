"""Encodes messages as a plain gRPC client does, so that none of the SDK's checks comes before the broker's."""

import struct
import time

import google_crc32c
import xxhash
from quorate import Message, v1

HEADER = struct.Struct("<IBBHIIQQQIQI")


def partition_for_key(key: str, partitions: int) -> int:
    return xxhash.xxh3_64_intdigest(key.encode()) % partitions


def to_wire(message: Message) -> v1.Message:
    wire = v1.Message(
        data=message.data, attributes=message.attributes, ordering_key=message.ordering_key, priority=message.priority
    )
    if message.deliver_at_ms:
        wire.deliver_at.FromMilliseconds(message.deliver_at_ms)
    if message.expire_at_ms:
        wire.expire_at.FromMilliseconds(message.expire_at_ms)
    return wire


def encode_batch(messages: list[Message], topic_id: int, partition: int) -> bytes:
    """Returns an uncompressed batch without a producer, in the format of `batch` in crates/types."""
    has_lanes = any(message.priority or message.deliver_at_ms for message in messages)
    has_options = has_lanes or any(message.expire_at_ms for message in messages)
    payload = b""
    for index, message in enumerate(messages):
        payload += varint(index) + b"\0" + sized(message.ordering_key.encode()) + varint(len(message.attributes))
        for name, value in sorted(message.attributes.items()):
            payload += sized(name.encode()) + sized(value.encode())
        if has_options:
            payload += varint(message.priority) + varint(message.deliver_at_ms) + varint(message.expire_at_ms)
        payload += sized(message.data)

    length, flags, now = HEADER.size + len(payload), has_options | has_lanes << 1, int(time.time() * 1000)
    header = HEADER.pack(length, 1, 0, flags, 0, len(messages), now, now, 0, 0, 0, len(payload))
    checksum = google_crc32c.value(struct.pack("<QI", topic_id, partition) + header[:8] + header[12:] + payload)
    return header[:8] + struct.pack("<I", checksum) + header[12:] + payload


def sized(data: bytes) -> bytes:
    return varint(len(data)) + data


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)
