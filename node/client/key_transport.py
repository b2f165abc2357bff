"""Encrypts the keys of sealed versions for transport with HPKE (RFC 9180), and defines the requests for those keys.

See docs/spec/sealing.md.
"""

from __future__ import annotations

import importlib
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

import msgspec

from comity.protocol.errors import ConfigError
from comity.protocol.exchange.sealing import SealedFileHeader

KeysByHeader: TypeAlias = dict[SealedFileHeader, bytes]
"""The decryption key for each header that a sealed file may have."""

_HPKE_INFO: Final = b"comity keys v1"
_Pairs: TypeAlias = list[tuple[SealedFileHeader, bytes]]


@dataclass(frozen=True, slots=True)
class Recipient:
    """A step's ephemeral X25519 public key, with which keys are encrypted for it."""

    key: bytes
    signature: bytes = b""
    """The attested process's signature over the key. Required at tier 2 and above."""


@dataclass(frozen=True, slots=True)
class KeysRequest:
    """A request for the keys to a permitted step's inputs, or to one of your own versions that a check reads."""

    recipient: Recipient
    intent: str = ""
    assets: list[str] = field(default_factory=list[str])
    """The inputs, by name or fully qualified ID."""
    to_check: str = ""
    """The ID of a version, instead of an intent."""
    own: bool = False
    """Whether the step needs its own key for values passed between its processes. That key cannot decrypt any version.
    """
    permit: str = ""
    """The permit that the step has. If the intent now has a different permit, the step must fetch that one first."""
    same_bytes_in: str | None = None
    """A partition whose file could not be decrypted with any key. The step then gets the keys of other files with the
    same plaintext.
    """


@dataclass(frozen=True, slots=True)
class KeysResponse:
    """The keys that were provided. The writer's node has recorded each key release on disk."""

    wrapped: list[bytes] = field(default_factory=list[bytes], repr=False)
    waits_for: list[str] = field(default_factory=list[str])
    """The writers that have not responded. Retry the request."""


@dataclass(frozen=True, slots=True)
class SealedVersions:
    """Version IDs. The response lists your organization's versions that a policy seals."""

    versions: list[str]
    unknown: list[str] = field(default_factory=list[str])
    """In the response, the versions that the node has no record of."""


def import_crypto_module(module: str = "cobblestone") -> Any:
    """Import a submodule of `cryptography` that is needed only for sealed assets.

    Raises:
        `ConfigError`: if the installed version of `cryptography` does not have the module.
    """
    try:
        return importlib.import_module(f"cryptography.{module}")
    except ImportError:
        raise ConfigError(
            "Sealed assets require a newer version of `cryptography`. To upgrade it, run:",
            command="pip install 'cryptography>=50'",
        ) from None


def _create_hpke_suite() -> Any:
    hpke = import_crypto_module("hazmat.primitives.hpke")
    return hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)


def wrap_keys(keys: KeysByHeader, recipient: bytes) -> bytes:
    """Encrypt `keys` to the X25519 public key `recipient`, so that only the holder of its private key can read them.

    Raises:
        `ConfigError`: if `cryptography` is too old, or if `recipient` is not a valid key.
    """
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey

    try:
        public = X25519PublicKey.from_public_bytes(recipient)
        return bytes(
            _create_hpke_suite().encrypt(msgspec.msgpack.encode(list(keys.items())), public, info=_HPKE_INFO)
        )
    except ValueError:
        raise ConfigError("The recipient key is not a valid X25519 key.") from None


class KeyUnwrapper:
    """An ephemeral X25519 key pair for receiving wrapped keys. The private key never leaves the process.

    Raises:
        `ConfigError`: if `cryptography` is too old.
    """

    def __init__(self) -> None:
        from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

        import_crypto_module()
        self._private = X25519PrivateKey.generate()
        self.public = self._private.public_key().public_bytes_raw()

    def unwrap(self, wrapped: bytes) -> KeysByHeader:
        """Decrypt keys that `wrap_keys` encrypted to this object's public key.

        Raises:
            `ConfigError`: if the keys were encrypted for another process or have been modified.
        """
        from cryptography.exceptions import InvalidTag

        try:
            pairs = _create_hpke_suite().decrypt(wrapped, self._private, info=_HPKE_INFO)
            return dict(msgspec.msgpack.decode(pairs, type=_Pairs))
        except (InvalidTag, ValueError, msgspec.DecodeError):
            raise ConfigError("Cannot decrypt the keys received from the asset's writer.") from None
