"""TLS settings, API keys and tokens."""

import asyncio
import codecs
import ipaddress
import logging
import os
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from ._threads import to_thread

log = logging.getLogger("quorate")
FilePath = str | os.PathLike[str]
# The contents of the CA file, the private key and the certificate, in the order that gRPC takes them.
Pem = tuple[bytes | None, ...]

_RELOAD_SECONDS = 5
_TLS_RELOAD_SECONDS = 0.5


@dataclass(frozen=True)
class Tls:
    """TLS settings. All files are in PEM format, and are reread for new connections.

    Attributes:
        ca_file: The certificate authorities to trust. By default, gRPC's own list of public ones.
        server_name: The name to expect in certificates, if it isn't the host of the address.
        cert_file: A client certificate, for a cluster that accepts certificates.
        cert_key_file: The private key of `cert_file`.
    """

    ca_file: FilePath | None = None
    server_name: str | None = None
    cert_file: FilePath | None = None
    cert_key_file: FilePath | None = None


class TlsFiles:
    """The current contents of the TLS files, or their last readable ones."""

    def __init__(self, tls: Tls) -> None:
        if (tls.cert_file is None) != (tls.cert_key_file is None):
            raise ValueError("cert_file and cert_key_file must be given together")
        files = (tls.ca_file, tls.cert_key_file, tls.cert_file)
        self._files = [None if file is None else Path(file).absolute() for file in files]
        self._pem, self._read_at, self._problem = self._read(), time.monotonic(), ""

    def current(self) -> Pem:
        if time.monotonic() - self._read_at >= _TLS_RELOAD_SECONDS:
            self._read_at = time.monotonic()
            try:
                self._pem, self._problem = self._reread(), ""
            except (OSError, ValueError) as error:
                if self._problem != str(error):
                    log.warning("can't reread the TLS files; using their previous contents: %s", error)
                self._problem = str(error)
        return self._pem

    def _reread(self) -> Pem:
        for file in filter(None, self._files):
            # Reading a pipe again would block.
            if not file.is_file() or "-----END " not in read_text(file):
                raise ValueError(f"{file} isn't a complete PEM file")
        return self._read()

    def _read(self) -> Pem:
        return tuple(None if file is None else read_text(file).encode() for file in self._files)


def read_text(file: FilePath) -> str:
    """Reads a file in UTF-8 or in UTF-16, which PowerShell's redirection writes."""
    data = Path(file).read_bytes()
    return data.decode("utf-16" if data[:2] in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE) else "utf-8-sig")


def is_loopback(address: str) -> bool:
    host = address.rpartition(":")[0].strip("[]")
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _header(key: str) -> str:
    # The error must not contain the key.
    if not re.fullmatch(r"[!-~]+", key.strip()):
        raise ValueError("the API key must be one word, such as `quorate access key create` writes it")
    return f"Bearer {key.strip()}"


class Authorization:
    """The `authorization` header. It is reloaded every few seconds, because a token expires and is replaced."""

    def __init__(self, key: str | Callable[[], str]) -> None:
        self._load = None if isinstance(key, str) else key
        self.header = _header(key) if isinstance(key, str) else ""
        self._loaded_at = 0.0
        self._loading: asyncio.Task[Exception | None] | None = None

    def is_due(self, refused: str | None) -> bool:
        """Returns true if the header should be reloaded: it is old, or it is the `refused` one."""
        if self._load is None:
            return False
        return self.header in ("", refused) or time.monotonic() - self._loaded_at >= _RELOAD_SECONDS

    async def reload(self) -> None:
        """Concurrent callers share one load, which continues if they time out."""
        if self._loading is None or self._loading.done():
            self._loading = asyncio.create_task(self._try_load())
        if error := await asyncio.shield(self._loading):
            raise error

    async def _try_load(self) -> Exception | None:
        assert self._load
        try:
            self.header = _header(await to_thread(self._load))
        except Exception as error:
            if not self.header:
                return error
            log.warning("can't reload the key; using the previous one", exc_info=True)
        self._loaded_at = time.monotonic()
        return None
