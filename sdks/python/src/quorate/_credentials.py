"""TLS settings."""

import os
from dataclasses import dataclass

FilePath = str | os.PathLike[str]


@dataclass(frozen=True)
class Tls:
    """TLS settings. All files are in PEM format, and are reread for new connections.

    Attributes:
        ca_file: The certificate authorities to trust. By default, those of the operating system.
        server_name: The name to expect in certificates, if it isn't the host of the address.
        cert_file: A client certificate, for a cluster that accepts certificates.
        cert_key_file: The private key of `cert_file`.
    """

    ca_file: FilePath | None = None
    server_name: str | None = None
    cert_file: FilePath | None = None
    cert_key_file: FilePath | None = None


def check_files(tls: Tls) -> None:
    """Reports a missing file at once, because the core reads the files only when it connects."""
    if (tls.cert_file is None) != (tls.cert_key_file is None):
        raise ValueError("cert_file and cert_key_file must be given together")
    for file in (tls.ca_file, tls.cert_file, tls.cert_key_file):
        if file is not None:
            os.stat(file)
