"""The keys that seal and open messages. docs/reference/envelope.md defines the keyring file."""

import os
from dataclasses import dataclass, field
lazy import re

from . import _core
from ._credentials import FilePath

_KEY_BYTES = 32


@dataclass(frozen=True)
class SealingKey:
    """An encryption key: an id of 1 to 64 characters of `A-Z a-z 0-9 . _ -`, and 32 random bytes."""

    id: str
    secret: bytes = field(repr=False)

    def __post_init__(self) -> None:
        _check_id("id", self.id)
        _check_key("secret", self.secret)


@dataclass(frozen=True)
class Signer:
    """An Ed25519 key. `Opener.signed_by` matches its `name`. Only a writer needs the 32-byte seed `private_key`."""

    id: str
    name: str
    public_key: bytes
    private_key: bytes | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        _check_id("id", self.id)
        _check_id("name", self.name)
        _check_key("public_key", self.public_key)
        if self.private_key is not None:
            _check_key("private_key", self.private_key)
            if _core.public_key(self.id, self.private_key) != self.public_key:
                raise ValueError("private_key doesn't belong to public_key")


class KeyService:
    """A source of keys, such as a vault. Override the methods that you need. `None` means that there is no such key.

    The client calls them in threads, for every message, so cache the answers. The ids come from messages that aren't
    verified yet, so limit the lookups of unknown ones. An exception, or no answer in 30 s, is `KEYRING_UNAVAILABLE`.
    """

    def current_key(self) -> SealingKey | None:
        """Returns the key that writers encrypt with."""
        return None

    def key(self, id: str) -> SealingKey | None:
        """Returns the encryption key with this id."""
        return None

    def current_signer(self) -> Signer | None:
        """Returns the signer that writers sign with. It must have a `private_key`."""
        return None

    def signer(self, id: str) -> Signer | None:
        """Returns the trusted signer with this id."""
        return None


class Keyring(KeyService):
    """The keys in a file of `quorate keyring`.

    Changes to the file take effect within a second, and new keys at once. If the file becomes unreadable or invalid,
    the keyring logs a warning and keeps its keys. At first, that raises `KEYRING_UNAVAILABLE`.
    """

    def __init__(self, file: FilePath) -> None:
        self._file = os.path.abspath(file)
        self._core = _core.Keyring.open(self._file)

    def current_key(self) -> SealingKey | None:
        return SealingKey(*found) if (found := self._core.key(None)) else None

    def key(self, id: str) -> SealingKey | None:
        return SealingKey(*found) if (found := self._core.key(id)) else None

    def current_signer(self) -> Signer | None:
        return Signer(*found) if (found := self._core.signer(None)) else None

    def signer(self, id: str) -> Signer | None:
        return Signer(*found) if (found := self._core.signer(id)) else None

    def __getstate__(self) -> dict[str, object]:
        """Leaves out the keys, so that another process reads the file itself."""
        return {name: value for name, value in vars(self).items() if name != "_core"}

    def __setstate__(self, state: dict[str, object]) -> None:
        vars(self).update(state)
        self._core = _core.Keyring.open(self._file)


def check_keyring(keyring: object) -> None:
    if not isinstance(keyring, KeyService):
        raise TypeError(f"the keyring is a {type(keyring).__name__}; it must be a Keyring or a KeyService")


def core_keyring(keyring: KeyService) -> _core.Keyring:
    # A subclass of `Keyring` may override its methods.
    return keyring._core if type(keyring) is Keyring else _core.Keyring.of_service(keyring)


def _check_id(name: str, value: object) -> None:
    if not isinstance(value, str) or not re.fullmatch(r"[A-Za-z0-9._-]{1,64}", value):
        raise ValueError(f"{name} must be 1 to 64 characters of A-Z a-z 0-9 . _ -")


def _check_key(name: str, value: object) -> None:
    if not isinstance(value, bytes) or len(value) != _KEY_BYTES:
        raise ValueError(f"{name} must be {_KEY_BYTES} bytes")
