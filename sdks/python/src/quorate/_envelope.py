"""Seals and opens envelopes, which docs/reference/envelope.md defines."""

from collections.abc import Collection
from dataclasses import KW_ONLY, dataclass

from . import _core
from ._keyring import KeyService, check_keyring, core_keyring
from ._payload import to_bytes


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
        check_keyring(self.keyring)

    def seal(self, topic: str, data: object) -> bytes:
        """Returns an envelope for readers of `topic`, for a transaction or request. A publisher calls this itself."""
        return self._bind().seal(topic, to_bytes(data))

    def _bind(self) -> _core.Sealer:
        return _core.Sealer(core_keyring(self.keyring), self.sign_only, self.compress)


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
        check_keyring(self.keyring)
        # Each character would count as a name.
        if isinstance(self.signed_by, str) or isinstance(self.from_topics, str):
            raise TypeError("signed_by and from_topics must be lists of names, not strings")

    def open(self, topic: str, data: bytes) -> bytes:
        """Returns the original data of an envelope that was read from `topic`. Readers call this themselves."""
        return self._bind().open(topic, data)

    def _bind(self) -> _core.Opener:
        signed_by = None if self.signed_by is None else list(self.signed_by)
        from_topics = None if self.from_topics is None else list(self.from_topics)
        return _core.Opener(core_keyring(self.keyring), self, signed_by, from_topics)


def as_sealer(keyring: KeyService | Sealer | None) -> _core.Sealer | None:
    return None if keyring is None else (keyring if isinstance(keyring, Sealer) else Sealer(keyring))._bind()


def as_opener(keyring: KeyService | Opener | None) -> _core.Opener | None:
    return None if keyring is None else (keyring if isinstance(keyring, Opener) else Opener(keyring))._bind()
