"""The cryptography of envelopes. It needs the optional package `cryptography`."""

import functools
import hmac

try:
    from cryptography.exceptions import InvalidSignature, InvalidTag
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    _INSTALLED = True
except ImportError:
    _INSTALLED = False

# Each message has a key of its own, so the nonce can be constant.
_NONCE = bytes(12)


def require() -> None:
    if not _INSTALLED:
        raise ImportError("encryption and signatures need the package `cryptography`, or the extra `quorate[envelope]`")


def _derive(secret: bytes, salt: bytes) -> tuple[AESGCM, bytes]:
    """Returns the message's cipher, and the commitment to its key."""
    derived = HKDF(SHA256(), 64, salt, b"quorate envelope 1").derive(secret)
    return AESGCM(derived[:32]), derived[32:]


def encrypt(secret: bytes, salt: bytes, start: bytes, body: bytes) -> bytes:
    """Returns `start` with the salt and the commitment, which complete the header, and the encrypted body."""
    cipher, commitment = _derive(secret, salt)
    header = start + salt + commitment
    return header + cipher.encrypt(_NONCE, body, header)


def decrypt(secret: bytes, header: bytes, encrypted: bytes) -> bytes | None:
    cipher, commitment = _derive(secret, header[-64:-32])
    try:
        return cipher.decrypt(_NONCE, encrypted, header) if hmac.compare_digest(commitment, header[-32:]) else None
    except InvalidTag:
        return None


@functools.lru_cache(8)
def _private_key(seed: bytes) -> Ed25519PrivateKey:
    require()
    return Ed25519PrivateKey.from_private_bytes(seed)


def public_key(seed: bytes) -> bytes:
    return _private_key(seed).public_key().public_bytes_raw()


def sign(seed: bytes, data: bytes) -> bytes:
    return _private_key(seed).sign(data)


def is_signed(key: bytes, data: bytes, signature: bytes) -> bool:
    try:
        Ed25519PublicKey.from_public_bytes(key).verify(signature, data)
    except InvalidSignature:
        return False
    return True
