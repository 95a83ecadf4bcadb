"""Seals and opens envelopes. docs/reference/envelope.md defines their bytes and the order of the checks."""

import asyncio
import re
import secrets
import zlib
from collections.abc import Callable, Collection
from dataclasses import KW_ONLY, dataclass

from . import _crypto
from ._errors import QuorateError, describe
from ._keyring import ID, Keyring, KeyService
from ._payload import to_bytes
from ._threads import to_thread

_MAGIC, _VERSION = b"QSE", 1
_SEALED, _COMPRESSED, _SIGNED = 1, 2, 4
_SALT_BYTES, _COMMITMENT_BYTES, _TAG_BYTES, _SIGNATURE_BYTES = 32, 32, 16, 64
_COMPRESSED_BYTES_MAX = 16 << 20
_RAW_DEFLATE = -15
_TOPIC = re.compile(r"[!-~]{1,255}")
_SERVICE_SECONDS = 30


@dataclass(frozen=True)
class Envelope:
    """What an opened message was sealed with: the key's id, the signer's name, and the topic of origin."""

    key_id: str | None
    signer: str | None
    topic: str


@dataclass(frozen=True)
class Sealer:
    """Encrypts data with the keyring's current key, and signs it if the keyring has a current signer.

    Attributes:
        sign_only: Doesn't encrypt. Readers need `allow_unsealed`.
        compress: Compresses before encrypting. The length then depends on the content: don't use this if untrusted
            text and a secret share a message.
    """

    keyring: KeyService
    _: KW_ONLY
    sign_only: bool = False
    compress: bool = False

    def __post_init__(self) -> None:
        _check_keyring(self.keyring)

    def seal(self, topic: str, data: object) -> bytes:
        """Returns an envelope for readers of `topic`, for a transaction or request. A publisher calls this itself."""
        return self._seal(topic, to_bytes(data), secrets.token_bytes(_SALT_BYTES))

    def _seal(self, topic: str, body: bytes, salt: bytes) -> bytes:
        if not _TOPIC.fullmatch(topic):
            raise ValueError(f"the topic is {topic!r:.80}; it must be 1 to 255 printable ASCII characters")
        key, signer = None if self.sign_only else _ask(self.keyring.current_key), _ask(self.keyring.current_signer)
        if not (signer if self.sign_only else key):
            kind = "signing" if self.sign_only else "encryption"
            raise _unavailable(f"the keyring has no current {kind} key; see `quorate keyring activate`")
        flags = (_SEALED if key else 0) | (_SIGNED if signer else 0)
        if self.compress and len(body) <= _COMPRESSED_BYTES_MAX:
            compressed = len(body).to_bytes(4) + zlib.compress(body, wbits=_RAW_DEFLATE)
            if len(compressed) < len(body):
                body, flags = compressed, flags | _COMPRESSED
        start = _MAGIC + bytes([_VERSION, flags])
        for text in (key.id if key else "", signer.id if signer else "", topic):
            start += bytes([len(text)]) + text.encode()
        envelope = _crypto.encrypt(key.secret, salt, start, body) if key else start + body
        if not signer:
            return envelope
        if not signer.private_key:
            raise _unavailable(f"the current signer {signer.id} has no private key")
        return envelope + _crypto.sign(signer.private_key, envelope)


@dataclass(frozen=True)
class Opener:
    """Verifies and decrypts envelopes. By default a message must be encrypted for the topic that it is read from.

    Attributes:
        signed: Requires a signature by any signer of the keyring. A signature is always verified if there is one.
        signed_by: Requires a signature by a signer with one of these names.
        allow_unsealed: Accepts messages that are signed but not encrypted.
        allow_plain: Passes on messages without an envelope. Every caller that may publish can then avoid all checks.
        from_topics: The accepted topics of origin. Dead letters, routed messages and renamed copies need this.
        any_topic: Accepts every topic of origin.
    """

    keyring: KeyService
    _: KW_ONLY
    signed: bool = False
    signed_by: Collection[str] | None = None
    allow_unsealed: bool = False
    allow_plain: bool = False
    from_topics: Collection[str] | None = None
    any_topic: bool = False

    def __post_init__(self) -> None:
        _check_keyring(self.keyring)
        # `in` would match any part of a string.
        if isinstance(self.signed_by, str) or isinstance(self.from_topics, str):
            raise TypeError("signed_by and from_topics must be lists of names, not strings")

    def open(self, topic: str, data: bytes) -> bytes:
        """Returns the original data of an envelope that was read from `topic`. Readers call this themselves."""
        return self._open(topic, data)[0]

    def _open(self, topic: str, data: bytes) -> tuple[bytes, Envelope | None]:
        if not data.startswith(_MAGIC):
            if self.allow_plain:
                return data, None
            raise QuorateError("ENVELOPE_REQUIRED", "the message is neither encrypted nor signed")
        parts = _parse(data)
        if not parts.key_id and not self.allow_unsealed:
            raise QuorateError("ENVELOPE_REQUIRED", "the message isn't encrypted")
        if not parts.signer_id and (self.signed or self.signed_by is not None):
            raise QuorateError("ENVELOPE_REQUIRED", "the message isn't signed")
        accepted = [topic] if self.from_topics is None else self.from_topics
        if not self.any_topic and parts.topic not in accepted:
            text = f"the message was sealed for topic {parts.topic}, not {' or '.join(accepted)}"
            raise QuorateError("ENVELOPE_WRONG_TOPIC", text, metadata={"topic": parts.topic})
        signer = self._verify(parts.signer_id, data) if parts.signer_id else None
        body = self._decrypt(parts) if parts.key_id else parts.body
        return _inflate(body) if parts.is_compressed else body, Envelope(parts.key_id or None, signer, parts.topic)

    def _verify(self, id: str, data: bytes) -> str:
        signer = _ask(self.keyring.signer, id)
        if not signer or (self.signed_by is not None and signer.name not in self.signed_by):
            text = f"the signer {signer.name} isn't accepted" if signer else f"the keyring has no signer {id}"
            raise QuorateError("ENVELOPE_UNTRUSTED_SIGNER", text, metadata={"signer_id": id})
        if not _crypto.is_signed(signer.public_key, data[:-_SIGNATURE_BYTES], data[-_SIGNATURE_BYTES:]):
            raise _invalid(f"the signature isn't that of {id}")
        return signer.name

    def _decrypt(self, parts: _Parts) -> bytes:
        if not (key := _ask(self.keyring.key, parts.key_id)):
            text = f"the keyring has no key {parts.key_id}"
            raise QuorateError("ENVELOPE_KEY_MISSING", text, metadata={"key_id": parts.key_id})
        if (body := _crypto.decrypt(key.secret, parts.header, parts.body)) is None:
            raise _invalid(f"it was changed, or sealed with another key named {parts.key_id}")
        return body


@dataclass(frozen=True)
class _Parts:
    key_id: str
    signer_id: str
    topic: str
    is_compressed: bool
    header: bytes
    body: bytes


def _parse(data: bytes) -> _Parts:
    at, texts = 5, []
    for _ in range(3):
        if at >= len(data):
            raise _invalid("it is truncated")
        texts.append(data[at + 1 : at + 1 + data[at]].decode("latin-1"))
        at += 1 + data[at]
    (key_id, signer_id, topic), version, flags = texts, data[3], data[4]
    if version != _VERSION:
        raise _invalid(f"its version is {version}; this client knows {_VERSION}")
    if not (key_id or signer_id) or flags & ~_COMPRESSED != (_SEALED if key_id else 0) | (_SIGNED if signer_id else 0):
        raise _invalid(f"its flags are {flags}, which are unknown or don't match its ids")
    if not _TOPIC.fullmatch(topic) or any(id and not ID.fullmatch(id) for id in (key_id, signer_id)):
        raise _invalid("an id or the topic has an invalid character or length")
    start = at + (_SALT_BYTES + _COMMITMENT_BYTES if key_id else 0)
    end = len(data) - (_SIGNATURE_BYTES if signer_id else 0)
    if end - start < (_TAG_BYTES if key_id else 0):
        raise _invalid("it is truncated")
    return _Parts(key_id, signer_id, topic, bool(flags & _COMPRESSED), data[:start], data[start:end])


def _inflate(body: bytes) -> bytes:
    if (size := int.from_bytes(body[:4])) > _COMPRESSED_BYTES_MAX:
        raise _invalid(f"it claims {size} bytes after decompression; the limit is {_COMPRESSED_BYTES_MAX}")
    stream = zlib.decompressobj(_RAW_DEFLATE)
    try:
        data = stream.decompress(body[4:], size + 1)
    except zlib.error as error:
        raise _invalid(f"it can't be decompressed: {error}") from None
    if len(data) != size or not stream.eof or stream.unused_data:
        raise _invalid(f"its compressed data isn't one stream of {size} bytes")
    return data


def _invalid(why: str) -> QuorateError:
    return QuorateError("ENVELOPE_INVALID", f"the envelope is invalid: {why}")


def _unavailable(text: str) -> QuorateError:
    return QuorateError("KEYRING_UNAVAILABLE", text)


def _check_keyring(keyring: object) -> None:
    _crypto.require()
    if not isinstance(keyring, KeyService):
        raise TypeError(f"the keyring is a {type(keyring).__name__}; it must be a Keyring or a KeyService")


def _ask[**P, T](method: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    try:
        return method(*args, **kwargs)
    except Exception as error:
        raise _unavailable(f"the key service failed: {describe(error, 256)}") from error


async def with_keys[**P, T](keyring: KeyService, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Runs work that uses a keyring. A key service may block, so it gets a thread."""
    if type(keyring) is Keyring:
        return work(*args, **kwargs)
    try:
        return await asyncio.wait_for(to_thread(work, *args, **kwargs), _SERVICE_SECONDS)
    except TimeoutError:
        raise _unavailable(f"the key service didn't answer within {_SERVICE_SECONDS} s") from None


def as_sealer(keyring: KeyService | Sealer | None) -> Sealer | None:
    return keyring if keyring is None or isinstance(keyring, Sealer) else Sealer(keyring)


def as_opener(keyring: KeyService | Opener | None) -> Opener | None:
    return keyring if keyring is None or isinstance(keyring, Opener) else Opener(keyring)
