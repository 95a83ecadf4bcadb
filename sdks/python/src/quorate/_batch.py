"""The encodings that all SDKs share: record batches, message ids, and the partition of a key.

`batch`, `opaque` and `partitioner` in crates/types define them.
"""

import functools
import struct
from collections.abc import Sequence

import google_crc32c
import xxhash

from ._message import Message

_HEADER = struct.Struct("<IBBHIIQQQIQI")
_FORMAT_VERSION = 1
_UNCOMPRESSED = 0
_MURMUR2_FLAG = 1 << 51
_ALPHABET = "0123456789abcdefghjkmnpqrstvwxyz"


def partition_for_key(topic_id: int, key: str, partitions: int) -> int:
    """Places a key with the topic's partitioner, which is a bit of its id."""
    if topic_id & _MURMUR2_FLAG:
        return (_murmur2(key.encode()) & 0x7FFFFFFF) % partitions
    return xxhash.xxh3_64_intdigest(key.encode()) % partitions


def _murmur2(key: bytes) -> int:
    """The 32-bit MurmurHash2, with Kafka's seed."""
    factor, mask, whole = 0x5BD1E995, 0xFFFFFFFF, len(key) & ~3
    value = 0x9747B28C ^ len(key)
    for (word,) in struct.iter_unpack("<I", key[:whole]):
        mixed = word * factor & mask
        value = (value * factor ^ (mixed ^ mixed >> 24) * factor) & mask
    if whole < len(key):
        value = (value ^ int.from_bytes(key[whole:], "little")) * factor & mask
    value = (value ^ value >> 13) * factor & mask
    return value ^ value >> 15


def message_id(topic_id: int, partition: int, offset: int) -> str:
    """Encodes three varints and a checksum byte in Crockford's base32."""
    data = _varint(topic_id) + _varint(partition) + _varint(offset)
    bits = 8 * (len(data) + 1)
    number = (int.from_bytes(data) << 8 | _crc(data) & 0xFF) << -bits % 5
    return "".join([_ALPHABET[number >> shift & 31] for shift in range((bits - 1) // 5 * 5, -1, -5)])


def encode_batch(
    messages: Sequence[Message], topic_id: int, partition: int, time_ms: int, stamp: tuple[int, int, int]
) -> bytes:
    """Encodes a record batch. `stamp` is the producer id, its epoch, and the sequence of the first message."""
    lanes = any(message.priority or message.deliver_at_ms for message in messages)
    options = lanes or any(message.expire_at_ms for message in messages)
    parts = []
    for index, message in enumerate(messages):
        key = _text(message.ordering_key) if message.ordering_key else b"\0"
        parts += [_varint(index), b"\0", key, _varint(len(message.attributes))]
        if message.attributes:
            # Sorting by code point gives the required order of the UTF-8 bytes.
            for name, value in sorted(message.attributes.items()):
                parts += [_text(name), _text(value)]
        if options:
            parts += [_varint(message.priority), _varint(message.deliver_at_ms), _varint(message.expire_at_ms)]
        parts += [_varint(len(message.data)), message.data]
    payload = b"".join(parts)
    length, flags = _HEADER.size + len(payload), options | lanes << 1
    header = _HEADER.pack(
        length, _FORMAT_VERSION, _UNCOMPRESSED, flags, 0, len(messages), time_ms, time_ms, *stamp, len(payload)
    )
    crc = google_crc32c.extend(_crc(struct.pack("<QI", topic_id, partition) + header[:8] + header[12:]), payload)
    return header[:8] + struct.pack("<I", crc) + header[12:] + payload


def _crc(data: bytes) -> int:
    return int(google_crc32c.value(data))


def _text(text: str) -> bytes:
    data = text.encode()
    return _varint(len(data)) + data


@functools.lru_cache(16_384)
def _varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + _varint(number >> 7)
