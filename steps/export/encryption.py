"""Checks an export's OpenPGP key before the source is read, and encrypts the finished file to it."""

from __future__ import annotations

import posixpath
import time
from collections.abc import Iterable
from typing import BinaryIO

from comity.libraries.openpgp import PublicKey, encrypt, parse_public_key
from comity.node.client import CodedReason
from comity.protocol.errors import ConfigError
from comity.steps.lifecycle.errors import StepRefused


def load_recipient_key(text: str) -> PublicKey | None:
    """Return the key that `text` contains in ASCII armor, or `None` if `text` is empty.

    Raises:
        `StepRefused`: if `gpg` is missing, or can't encrypt to the key now.
    """
    if not text:
        return None
    try:
        key = parse_public_key(text.encode())
    except ConfigError as exc:
        raise _build_error(str(exc)) from None
    if problem := key.details.describe_expiry(time.time()):
        raise _build_error(
            f"{problem} Ask the recipient for its current public key, and replace the key's file. If the key is in"
            " recipients.toml, then run `comity policy publish`."
        )
    return key


def encrypt_chunks(key: PublicKey, chunks: Iterable[bytes], output: BinaryIO, name: str) -> None:
    """Encrypt a stream into the empty file `output`, which will be sent as `name`, or raise `StepRefused`."""
    try:
        encrypt(key, chunks, output, posixpath.basename(name))
    except ConfigError as exc:
        raise _build_error(f"The file could not be encrypted. {exc}") from None


def _build_error(text: str) -> StepRefused:
    return StepRefused(text, [CodedReason("export_not_sendable", message=text)])
