"""The keys that seal and open messages. docs/reference/envelope.md defines the keyring file."""

import base64
import json
import os
import re
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from . import _crypto
from ._credentials import FilePath, log
from ._errors import QuorateError

ID = re.compile(r"[A-Za-z0-9._-]{1,64}")

_FILE_BYTES_MAX = 1 << 20
_KEY_BYTES = 32
_RELOAD_SECONDS = 1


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
            if _crypto.public_key(self.private_key) != self.public_key:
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


@dataclass(frozen=True)
class _Contents:
    keys: dict[str, SealingKey]
    signers: dict[str, Signer]
    current_key: SealingKey | None
    current_signer: Signer | None


class Keyring(KeyService):
    """The keys in a file of `quorate keyring`. Needs the extra `quorate[envelope]`.

    Changes to the file take effect within a second, and new keys at once. If the file becomes unreadable or invalid,
    the keyring logs a warning and keeps its keys. At first, that raises `KEYRING_UNAVAILABLE`.
    """

    def __init__(self, file: FilePath) -> None:
        _crypto.require()
        self._file = os.path.abspath(file)
        self._checked, self._stamp = time.monotonic(), self._read_stamp()
        self._contents = self._read()

    def current_key(self) -> SealingKey | None:
        return self._latest().current_key

    def key(self, id: str) -> SealingKey | None:
        return self._latest().keys.get(id) or self._latest(at_once=True).keys.get(id)

    def current_signer(self) -> Signer | None:
        return self._latest().current_signer

    def signer(self, id: str) -> Signer | None:
        return self._latest().signers.get(id) or self._latest(at_once=True).signers.get(id)

    def _latest(self, *, at_once: bool = False) -> _Contents:
        if at_once or time.monotonic() - self._checked >= _RELOAD_SECONDS:
            self._checked = time.monotonic()
            if (stamp := self._read_stamp()) != self._stamp:
                try:
                    self._contents = self._read()
                except QuorateError as error:
                    log.warning("keeping the previous keys: %s", error)
                self._stamp = stamp
        return self._contents

    def _read_stamp(self) -> tuple[int, ...]:
        try:
            status = os.stat(self._file)
        except OSError:
            return ()
        return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns

    def _read(self) -> _Contents:
        try:
            with open(self._file, "rb") as file:
                return _parse(file.read(_FILE_BYTES_MAX + 1))
        except (OSError, ValueError, RecursionError) as error:
            fault = str(error)
        # Raised outside the handler, because the original exception may hold the file's text.
        raise QuorateError("KEYRING_UNAVAILABLE", f"keyring {self._file}: {fault}")


def _parse(data: bytes) -> _Contents:
    if len(data) > _FILE_BYTES_MAX:
        raise ValueError(f"the file has more than {_FILE_BYTES_MAX} bytes")
    file = json.loads(data.decode("utf-8-sig"))
    _check_fields("the file", file, {"version"}, {"keys", "signers", "current_key", "current_signer"})
    if file["version"] != 1:
        raise ValueError("version must be 1")
    keys = _entries(file, "keys", SealingKey, {"id", "secret"}, set())
    signers = _entries(file, "signers", Signer, {"id", "name", "public_key"}, {"private_key"})
    contents = _Contents(keys, signers, _current(file, "current_key", keys), _current(file, "current_signer", signers))
    if contents.current_signer and not contents.current_signer.private_key:
        raise ValueError("current_signer has no private_key")
    return contents


def _entries[K: (SealingKey, Signer)](
    file: Any, name: str, kind: Callable[..., K], required: set[str], optional: set[str]
) -> dict[str, K]:
    if not isinstance(listed := file.get(name, []), list):
        raise ValueError(f"{name} must be a list")  # noqa: TRY004 - the file is wrong, not the caller
    entries: dict[str, K] = {}
    for index, fields in enumerate(listed):
        _check_fields(f"{name}[{index}]", fields, required, optional | {"created"})
        try:
            entry = kind(**{key: _decode(key, value) for key, value in fields.items() if key != "created"})
        except ValueError as error:
            raise ValueError(f"{name}[{index}].{error}") from None
        if entries.setdefault(entry.id, entry) is not entry:
            raise ValueError(f"{name} has the id {entry.id} twice")
    return entries


def _current[K: (SealingKey, Signer)](file: Any, name: str, entries: dict[str, K]) -> K | None:
    if (id := file.get(name)) is None:
        return None
    if not isinstance(id, str) or id not in entries:
        raise ValueError(f"{name} isn't the id of an entry")
    return entries[id]


def _decode(name: str, value: Any) -> object:
    if name in ("id", "name") or value is None:
        return value
    try:
        return base64.b64decode(value, validate=True)
    except TypeError, ValueError:
        raise ValueError(f"{name} must be base64") from None


def _check_fields(where: str, value: object, required: set[str], optional: set[str]) -> None:
    if not isinstance(value, dict):
        raise ValueError(f"{where} must be a JSON object")  # noqa: TRY004 - the file is wrong, not the caller
    if unknown := value.keys() - required - optional:
        raise ValueError(f"{where} has the unknown field {min(unknown)!r:.24}")
    if missing := required - value.keys():
        raise ValueError(f"{where} lacks the field {min(missing)}")


def _check_id(name: str, value: object) -> None:
    if not isinstance(value, str) or not ID.fullmatch(value):
        raise ValueError(f"{name} must be 1 to 64 characters of A-Z a-z 0-9 . _ -")


def _check_key(name: str, value: object) -> None:
    if not isinstance(value, bytes) or len(value) != _KEY_BYTES:
        raise ValueError(f"{name} must be {_KEY_BYTES} bytes")
